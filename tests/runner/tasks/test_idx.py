"""MNIST is read from IDX files as from tensorflow-datasets, and damage is named."""

import gzip
import json
import struct
from pathlib import Path

import numpy as np
import pytest

from gossip_jax.runner.storage import provenance
from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.tasks.images import datasets, standard
from tests.support.skips import import_if_built

SIZES = {"train": 60, "test": 20}


def header(*shape: int) -> bytes:
    return struct.pack(f">BBBB{len(shape)}I", 0, 0, 8, len(shape), *shape)


def write(directory: Path, arrays: dict[str, Examples], ending: str = "") -> None:
    """Writes the four files."""
    for split, examples in arrays.items():
        image = np.asarray(examples.image)[..., 0]
        label = np.asarray(examples.label, np.uint8)
        for name, array in zip(standard.IDX[split], (image, label), strict=True):
            content = header(*array.shape) + array.tobytes()
            content = gzip.compress(content, compresslevel=1) if ending == ".gz" else content
            (directory / f"{name}{ending}").write_bytes(content)


@pytest.fixture
def arrays(rng) -> dict[str, Examples]:
    """Examples that can be told apart by their first pixel."""
    found = {}
    for split, size in SIZES.items():
        image = rng.integers(0, 256, (size, 28, 28, 1), np.uint8)
        image[:, 0, 0, 0] = np.arange(size)
        found[split] = Examples(image, rng.integers(0, 10, size))
    return found


@pytest.fixture
def files(arrays, tmp_path) -> Path:
    write(tmp_path, arrays)
    return tmp_path


def in_order_of_tfds(split: str, examples: Examples) -> Examples:
    hashing = import_if_built("tensorflow_datasets.core.hashing")
    hasher = hashing.Hasher(split)
    order = sorted(range(len(examples.label)), key=hasher.hash_key)
    return Examples(examples.image[order], examples.label[order])


@pytest.mark.parametrize("name", ["mnist", "fashion_mnist"])
def test_the_files_hold_what_was_written_in_the_order_of_tensorflow_datasets(name, arrays, files):
    images = datasets.load(name, files)
    for split in SIZES:
        found, wanted = getattr(images, split), in_order_of_tfds(split, arrays[split])
        np.testing.assert_array_equal(found.image, wanted.image)
        np.testing.assert_array_equal(found.label, wanted.label)
        assert (found.image.dtype, found.label.dtype) == (np.uint8, np.int32)


@pytest.mark.slow
def test_mnist_is_the_same_from_either_source(mnist, tmp_path):
    hashing = import_if_built("tensorflow_datasets.core.hashing")
    published = {}
    for split in SIZES:
        examples = getattr(mnist, split)
        hasher = hashing.Hasher(split)
        back = np.argsort(sorted(range(len(examples.label)), key=hasher.hash_key))
        published[split] = Examples(examples.image[back], examples.label[back])
    # Known values of the original dataset.
    assert published["train"].label[:10].tolist() == [5, 0, 4, 1, 9, 2, 1, 3, 1, 4]
    assert published["test"].label[:10].tolist() == [7, 2, 1, 0, 4, 1, 4, 9, 5, 9]
    write(tmp_path, published, ".gz")
    found = datasets.load("mnist", tmp_path)
    for split in SIZES:
        np.testing.assert_array_equal(getattr(found, split).image, getattr(mnist, split).image)
        np.testing.assert_array_equal(getattr(found, split).label, getattr(mnist, split).label)
    assert (found.mean, found.std, found.white) == (mnist.mean, mnist.std, mnist.white)
    assert found.about == mnist.about
    assert (found.num_classes, found.num_validation) == (10, mnist.num_validation)


def test_gzipped_files_and_dotted_names_give_the_same_data(arrays, files, tmp_path):
    plain = datasets.load("mnist", files)
    for ending, rename in ((".gz", str), ("", lambda name: name.replace("-idx", ".idx"))):
        directory = tmp_path / f"as{ending}"
        directory.mkdir()
        write(directory, arrays, ending)
        for file in list(directory.iterdir()):
            file.rename(directory / rename(file.name))
        again = datasets.load("mnist", directory)
        np.testing.assert_array_equal(again.train.image, plain.train.image)
        np.testing.assert_array_equal(again.test.label, plain.test.label)


def test_a_folder_with_the_name_of_a_file_is_ignored(files):
    """As in the archive from Kaggle."""
    for file in list(files.iterdir()):
        file.rename(files / file.name.replace("-idx", ".idx"))
        file.mkdir()
    assert len(datasets.load("mnist", files).train.label) == SIZES["train"]


def test_an_unpacked_file_that_is_still_named_gz_is_read(files):
    for file in list(files.iterdir()):
        file.rename(f"{file}.gz")
    assert len(datasets.load("mnist", files).train.label) == SIZES["train"]


IMAGES, LABELS = standard.IDX["train"]


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        (IMAGES, header(60)[:4] + b"\0\0\0\x3c", "begins with 00000801 instead of 00000803"),
        (LABELS, b"\x89PNG", "begins with 89504e47 instead of 00000801"),
        (IMAGES, b"", "begins with nothing"),
        (IMAGES, header(60, 28, 28)[:11], "has 11 bytes, less than its header of 16"),
        (IMAGES, header(60, 28, 28) + bytes(100), "has 100 bytes after its header.* 60 × 28 × 28"),
        (LABELS, header(60) + bytes(61), "has 61 bytes after its header.* 60"),
        (IMAGES, header(2**32 - 1, 28, 28), "has 0 bytes after its header.* 4294967295 × 28"),
        (IMAGES, header(60, 32, 32) + bytes(60 * 32**2), "32 × 32 pixels instead of 28 × 28"),
        (LABELS, header(59) + bytes(59), "60 images, and train-labels-idx1-ubyte 59 labels"),
        (LABELS, header(60) + bytes([10] * 60), "labels up to 10 instead of 9"),
        (IMAGES, gzip.compress(header(60, 28, 28))[:-9], "is damaged: Compressed file ended"),
        (LABELS, b"\x1f\x8bno gzip at all", "is damaged: "),
    ],
    # Not the content: a gzipped one has the time in it, and xdist's workers must name tests alike.
    ids=lambda value: "content" if isinstance(value, bytes) else None,
)
def test_a_bad_file_is_named_with_the_cause(name, content, says, files):
    (files / name).write_bytes(content)
    wanted = f"the dataset mnist in {files} cannot be read: .*{says}"
    with pytest.raises(ValueError, match=wanted) as error:
        datasets.load("mnist", files)
    assert name in str(error.value)


def test_no_examples_at_all_are_refused(files):
    (files / IMAGES).write_bytes(header(0, 28, 28))
    (files / LABELS).write_bytes(header(0))
    with pytest.raises(ValueError, match="equal and not zero"):
        datasets.load("mnist", files)


@pytest.mark.parametrize("name", [name for names in standard.IDX.values() for name in names])
def test_a_file_that_is_missing_is_named(name, files):
    (files / name).unlink()
    with pytest.raises(ValueError, match=f"{name} is missing"):
        datasets.load("mnist", files)


def test_a_file_that_cannot_be_read_is_not_called_damaged(files):
    (files / LABELS).unlink()
    (files / LABELS).symlink_to("/proc/self/mem")
    with pytest.raises(OSError, match=r"Input/output error.*; nothing was changed"):
        datasets.load("mnist", files)


def test_files_of_mnist_are_not_taken_where_another_dataset_is_asked_for(files):
    with pytest.raises(ValueError, match="cifar10 is not in"):
        datasets.load("cifar10", files)
    with pytest.raises(ValueError, match="holds the IDX files"):
        datasets.load("mnist", files / "elsewhere")


@pytest.mark.slow
def test_the_command_trains_on_idx_files(files, train_cli):
    run = ("--width", "8", "--epochs", "1", "--batch-size", "8", "--validation-examples", "12")
    code, _, message = train_cli(
        "--dataset", "mnist", "--data-dir", str(files), *run, "--backend", "vmap", "--out", "run"
    )
    assert code == 0, message
    assert "does not hold the standard images" in message
    record = json.loads(Path("run", "result.json").read_text())
    assert record["result"]["updates"] == 6
    assert record["provenance"][0]["data"]["is_standard"] is False


def test_the_same_examples_in_another_order_are_comparable_but_other_data(arrays, files):
    def about(**changed: Examples) -> dict:
        write(files, arrays | changed)
        return {"data": datasets.load("mnist", files).about}

    image, label = arrays["train"]
    first, reordered = about(), about(train=Examples(image[::-1], label[::-1]))
    assert provenance.identity(first["data"]) != provenance.identity(reordered["data"])
    assert not provenance.different_data("mnist", [first, reordered])
    brighter = image.copy()
    brighter[-1, -1, -1] ^= 1
    for other in (
        about(train=Examples(brighter, label)),
        about(train=Examples(image, label[::-1])),
        about(train=arrays["test"], test=arrays["train"]),
    ):
        assert provenance.different_data("mnist", [first, other])


def test_mnist_is_not_taken_for_fashion_mnist(files, monkeypatch):
    checksum = datasets.load("mnist", files).about["unordered_sha256"]
    monkeypatch.setitem(datasets._UNORDERED_SHA256, "mnist", checksum)
    with pytest.raises(ValueError, match="hold mnist, not fashion_mnist"):
        datasets.load("fashion_mnist", files)


@pytest.mark.parametrize(
    ("name", "folder"),
    [
        *(("mnist", folder) for folder in ("MNIST/raw", "mnist", "raw")),
        *(("fashion_mnist", folder) for folder in ("FashionMNIST/raw", "fashion_mnist")),
    ],
)
def test_files_are_found_in_the_usual_subfolders(name, folder, arrays, tmp_path):
    (tmp_path / folder).mkdir(parents=True)
    write(tmp_path / folder, arrays)
    assert len(datasets.load(name, tmp_path).train.label) == SIZES["train"]


def test_fashion_mnist_is_not_read_from_the_folder_of_mnist(arrays, tmp_path):
    (tmp_path / "MNIST" / "raw").mkdir(parents=True)
    write(tmp_path / "MNIST" / "raw", arrays)
    with pytest.raises(ValueError, match="fashion_mnist is not in"):
        datasets.load("fashion_mnist", tmp_path)


def test_a_file_that_expands_past_the_limit_is_refused(files, monkeypatch):
    monkeypatch.setattr(standard, "MAX_BYTES", 2**20)
    (files / IMAGES).write_bytes(gzip.compress(bytes(2**21)))
    with pytest.raises(ValueError, match=f"{IMAGES} holds more than 1 MiB"):
        datasets.load("mnist", files)
