"""All forms of CIFAR-10 give equal arrays, damage is named, and a pickle runs no code."""

import hashlib
import io
import os
import pickle
import runpy
import struct
import tarfile
from pathlib import Path

import numpy as np
import pytest

from gossip_jax.runner.tasks import tfds
from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.tasks.images import datasets, standard
from tests.runner.tasks.test_idx import in_order_of_tfds

NAMES = [*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"]
IMAGES = np.random.default_rng(0).integers(0, 256, (24, 32, 32, 3), np.uint8)
LABELS = np.arange(24) % 10


def binary(rows: np.ndarray, labels: np.ndarray) -> bytes:
    return np.column_stack([labels.astype(np.uint8), rows]).tobytes()


def python_2(rows: np.ndarray, labels: np.ndarray) -> bytes:
    """A dict as Python 2 pickled the published batches, with `str` for bytes."""
    return b"".join(
        [
            b"\x80\x02}q\x01(U\x04datacnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\n",
            b"K\x00\x85U\x01b\x87R(K\x01M" + struct.pack("<H", len(rows)) + b"M\x00\x0c\x86",
            b"cnumpy\ndtype\nU\x02u1K\x00K\x01\x87R(K\x03U\x01|NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xff",
            b"K\x00tb\x89T" + struct.pack("<I", rows.size) + rows.tobytes() + b"tb",
            b"U\x06labels](" + b"".join(b"K%c" % label for label in labels.tolist()) + b"eu.",
        ]
    )


def batches(encode=binary, images=IMAGES, labels=LABELS) -> dict[str, bytes]:
    rows = images.transpose(0, 3, 1, 2).reshape(len(images), -1)
    return {
        name + ".bin" * (encode is binary): encode(*batch)
        for name, *batch in zip(NAMES, np.split(rows, 6), np.split(labels, 6), strict=True)
    }


def unpacked(folder: Path, files: dict[str, bytes]) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (folder / name).write_bytes(content)
    return folder


def packed(file: Path, files: dict[str, bytes]) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(file, "w" if file.suffix == ".tar" else "w:gz") as archive:
        for name, content in [("readme.html", b"<html>"), *reversed(files.items())]:
            member = tarfile.TarInfo(f"cifar-10-batches/{name}")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return file


def assert_is_whole(data_dir: Path | None) -> None:
    found = datasets.load("cifar10", data_dir)
    for split, part in (("train", slice(20)), ("test", slice(20, None))):
        wanted = in_order_of_tfds(split, Examples(IMAGES[part], LABELS[part].astype(np.int32)))
        for array, expected in zip(getattr(found, split), wanted, strict=True):
            np.testing.assert_array_equal(array, expected, strict=True)


@pytest.mark.parametrize(
    ("place", "store", "encode"),
    [
        ("cifar-10-binary.tar.gz", packed, binary),
        ("cifar-10-binary.tar", packed, binary),
        ("cifar10/cifar-10-binary.tar.gz", packed, binary),
        ("cifar-10-batches-bin", unpacked, binary),
        ("cifar-10-python.tar.gz", packed, python_2),
        ("cifar-10-batches-py", unpacked, python_2),
        ("cifar-10-batches-py.tar.gz", packed, python_2),
        ("cifar-10-batches-py-target_archive", packed, python_2),
        ("cifar-10-batches-py-target/cifar-10-batches-py", unpacked, python_2),
    ],
)
def test_all_forms_give_equal_arrays(place, store, encode, tmp_path):
    itself = store(tmp_path / place, batches(encode))
    assert_is_whole(tmp_path)
    assert_is_whole(itself)


def test_the_order_is_that_of_the_copy_that_tensorflow_datasets_builds():
    assert tfds.order("train", 50_000)[:4] == [16_399, 1_680, 47_917, 17_307]  # its first IDs


def test_the_pickle_of_python_2_is_one_that_numpy_reads():
    batch = pickle.loads(
        batches(python_2)["test_batch"].replace(b"numpy.core", b"numpy._core"), encoding="bytes"
    )
    np.testing.assert_array_equal(batch[b"data"][0, :1024], IMAGES[20, ..., 0].ravel())


@pytest.mark.parametrize("protocol", [2, 3, 4, 5])
def test_batches_that_python_3_saved_again_give_equal_arrays(protocol, tmp_path):
    def encode(rows, labels):
        batch = {b"data": np.asfortranarray(rows), b"labels": labels, b"filenames": [b"a.png"]}
        return pickle.dumps(batch, protocol)

    assert_is_whole(unpacked(tmp_path, batches(encode)))


def test_the_copy_of_keras_is_found_only_without_a_data_dir(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("KERAS_HOME", "TFDS_DATA_DIR"):
        monkeypatch.delenv(name, raising=False)
    packed(tmp_path / ".keras/datasets/cifar-10-batches-py.tar.gz", batches(python_2))
    assert_is_whole(None)
    with pytest.raises(ValueError, match="cifar10 is not in"):
        datasets.load("cifar10", tmp_path / "elsewhere")


def test_a_whole_archive_is_preferred_to_a_partly_unpacked_one(tmp_path):
    packed(tmp_path / "cifar-10-binary.tar.gz", batches())
    (unpacked(tmp_path / "cifar-10-batches-bin", batches()) / "test_batch.bin").unlink()
    assert_is_whole(tmp_path)


def test_a_pickle_runs_no_code(tmp_path):
    class Folder:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    unpacked(tmp_path, batches(python_2) | {"test_batch": pickle.dumps({"data": Folder()})})
    with pytest.raises(ValueError, match=r"test_batch .*mkdir.*only plain values and arrays"):
        datasets.load("cifar10", tmp_path)
    assert not (tmp_path / "made").exists()


ROW = np.zeros((1, 3072), np.uint8)


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("test_batch.bin", b"", "has 0 bytes"),
        ("test_batch.bin", bytes(4000), "has 4,000 bytes"),
        ("test_batch.bin", b"\x0a" * 3073, "labels from 0 to 9"),
        ("test_batch", python_2(ROW, LABELS[:1])[:-20], "cannot be unpickled"),
        ("test_batch", python_2(ROW, LABELS[:2]), r"labels \[2\]"),
        ("test_batch", pickle.dumps([1]), "key 'data'"),
        ("test_batch", pickle.dumps({"data": ROW.astype(object), "labels": [0]}), "key 'data'"),
        ("test_batch", pickle.dumps({"data": ROW, "fine_labels": [0]}), "key 'labels'"),
        ("test_batch", pickle.dumps({"data": ROW, "labels": [-1]}), "labels from 0 to 9"),
        ("test_batch", pickle.dumps({"data": ROW[:, :9], "labels": [0]}), r"uint8 \[1, 9\]"),
    ],
    ids=lambda value: "content" if isinstance(value, bytes) else None,
)
def test_a_bad_batch_is_named_with_the_cause(name, content, says, tmp_path):
    unpacked(tmp_path, batches(binary if name.endswith(".bin") else python_2) | {name: content})
    with pytest.raises(ValueError, match=f"cifar10 in {tmp_path} cannot be read: {name} .*{says}"):
        datasets.load("cifar10", tmp_path)


@pytest.mark.parametrize(
    "damage",
    [
        lambda content: content[: len(content) // 2],
        lambda content: content[:-8] + bytes(8),
        lambda content: b"<html>Not found</html>",
    ],
    ids=["cut", "checksum", "page"],
)
def test_a_damaged_archive_is_named(damage, tmp_path):
    file = packed(tmp_path / "cifar-10-binary.tar.gz", batches())
    file.write_bytes(damage(file.read_bytes()))
    with pytest.raises(ValueError, match=f"{file} cannot be read: it is damaged"):
        datasets.load("cifar10", tmp_path)


@pytest.mark.parametrize("store", [packed, unpacked])
def test_a_batch_that_is_missing_or_too_large_is_named(store, tmp_path, monkeypatch):
    files = batches()
    del files["data_batch_3.bin"]
    place = store(tmp_path / "copy", files)
    with pytest.raises(ValueError, match="data_batch_3 is missing"):
        datasets.load("cifar10", place)
    monkeypatch.setattr(standard, "MAX_BYTES", 100)
    with pytest.raises(ValueError, match="which is the limit"):
        datasets.load("cifar10", place)


@pytest.mark.slow
def test_the_published_images_are_standard_in_any_order_and_no_others(shared, tmp_path):
    images, labels = runpy.run_path(shared / "data/cifar10_lossless/prepare.py")["load"]()
    files = batches(binary, images, labels)
    # Of the files in cifar-10-binary.tar.gz.
    assert hashlib.md5(files["data_batch_1.bin"]).hexdigest() == "5dd7e06a14cb22eb9f671a540d1b7c25"
    assert hashlib.md5(files["test_batch.bin"]).hexdigest() == "803d5f7f4d78ea53de84dbe85f74fb6d"
    found = datasets.load("cifar10", unpacked(tmp_path / "binary", files))
    assert found.about["is_standard"] is True
    np.testing.assert_allclose(found.train.image.mean((0, 1, 2)) / 255, found.mean, atol=1e-4)
    files = batches(python_2, images, labels)
    assert datasets.load("cifar10", unpacked(tmp_path, files)).about["is_standard"] is True
    files["data_batch_1"], files["data_batch_2"] = files["data_batch_2"], files["data_batch_1"]
    reordered = datasets.load("cifar10", unpacked(tmp_path, files)).about
    assert reordered["is_standard"] is True
    assert reordered["sha256"] != found.about["sha256"]
    files["data_batch_1"], files["test_batch"] = files["test_batch"], files["data_batch_1"]
    assert datasets.load("cifar10", unpacked(tmp_path, files)).about["is_standard"] is False
