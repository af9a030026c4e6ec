"""The plain MNIST script learns through gossip, from either source of data, and refuses wrong data."""

import gzip
import re
import struct
import sys
from pathlib import Path

import numpy as np
import pytest

ROOT = Path(__file__).parents[2]
SCRIPT = (ROOT / "examples" / "thesis_mnist.py").read_text(encoding="utf-8")
TUTORIAL = (ROOT / "docs" / "tutorial.md").read_text(encoding="utf-8")
FLAGS = "--epochs", "2", "--workers", "2", "--p", "0.5"
PLAIN, OPTAX, *_ = re.findall(r"```python\n(.*?)```", TUTORIAL, re.DOTALL)


def digits(labels):
    """Images in which three bright rows give the label."""
    labels = labels.astype(np.uint8)
    rows = np.arange(28)[None] // 3 == labels[:, None]
    return np.repeat(rows[..., None], 28, axis=2).astype(np.uint8) * 255, labels


# The script's shuffle gives worker 0 the classes 0 to 3, and worker 1 the classes 4 to 7.
POSITIONS = np.argsort(np.random.default_rng(0).permutation(1280))
SPLITS = {"train": digits(POSITIONS // 160), "test": digits(np.arange(80) % 8)}


def write_idx(folder, splits=SPLITS):
    """The training set is gzipped, and the test set is not."""
    folder.mkdir(parents=True, exist_ok=True)
    for prefix, arrays in zip(("train", "t10k"), splits.values(), strict=True):
        for kind, array in zip(("images", "labels"), arrays, strict=True):
            data = (
                struct.pack(f">{array.ndim + 1}I", 0x800 + array.ndim, *array.shape) + array.tobytes()
            )
            ending, data = (".gz", gzip.compress(data)) if prefix == "train" else ("", data)
            (folder / f"{prefix}-{kind}-idx{array.ndim}-ubyte{ending}").write_bytes(data)


def as_main(script, *flags):
    sys.argv = ["thesis_mnist.py", *flags]
    exec(script, {"__name__": "__main__"})


@pytest.fixture
def run(fork):
    """Runs a script in a process that has imported JAX already. Returns its exit code and output."""

    def run(script, data_dir):
        process = fork(as_main, script, "--data-dir", str(data_dir), *FLAGS)
        return process.wait(), process.output

    return run


def accuracies(done):
    assert done[0] == 0, done[1]
    return np.array(re.findall(r"worker 0 (\d\.\d{4}), mean replica (\d\.\d{4})\n", done[1]), float)


def test_the_tutorial_quotes_the_step_of_the_script():
    signature, body = PLAIN[PLAIN.index("def train_step") :].split("\n", 1)
    assert signature in SCRIPT
    assert body in SCRIPT


@pytest.mark.slow
def test_the_script_reads_the_same_from_idx_files_and_from_a_prepared_folder(run, tmp_path):
    import tensorflow_datasets as tfds

    from tests.support.prepared import write_tfds

    write_idx(tmp_path / "idx" / "MNIST" / "raw")
    features = {"image": tfds.features.Tensor(shape=(784,), dtype=np.uint8), "label": np.int64}
    splits = {
        split: [
            {"image": image.ravel(), "label": int(label)} for image, label in zip(*arrays, strict=True)
        ]
        for split, arrays in SPLITS.items()
    }
    write_tfds(tmp_path / "tfds", "mnist", features, splits)
    saving = "np.savez(args.data_dir / 'read.npz', images, labels, *test)"
    for name in ("idx", "tfds"):
        code, output = run(SCRIPT.partition("all_workers = ")[0] + saving, tmp_path / name)
        assert code == 0, output
        with np.load(tmp_path / name / "read.npz") as read:
            for found, right in zip(read.values(), (*SPLITS["train"], *SPLITS["test"]), strict=True):
                np.testing.assert_array_equal(found.reshape(right.shape), right)


@pytest.mark.slow
def test_the_script_learns_also_with_the_optax_form_of_the_tutorial(run, tmp_path):
    write_idx(tmp_path)
    changed = SCRIPT.replace("def accuracy(", f"{OPTAX}\ndef accuracy(")
    assert changed != SCRIPT
    for script in (SCRIPT, changed):
        found = accuracies(run(script, tmp_path))
        assert found.shape == (2, 2)
        assert found[-1].min() > 0.9


@pytest.mark.slow
def test_without_the_exchange_a_worker_learns_only_its_own_classes(run, tmp_path):
    write_idx(tmp_path)
    changed, count = re.subn(r"    params = elastic_exchange\(.*\n", "", SCRIPT)
    assert count == 1
    assert accuracies(run(changed, tmp_path))[-1, 0] <= 0.5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("split", "labels", "message"),
    [
        ("train", np.arange(128) % 11, "labels must be the digits 0 to 9, and the train set has 10"),
        ("test", np.array([26]), "labels must be the digits 0 to 9, and the test set has 26"),
        ("train", np.zeros(127), "the train set has 127 images, and needs at least 128"),
        ("test", np.zeros(0), "the test set has 0 images, and needs at least 1"),
    ],
)
def test_wrong_labels_and_too_few_images_are_refused_in_one_line(split, labels, message, run, tmp_path):
    write_idx(tmp_path, SPLITS | {split: digits(labels)})
    assert run(SCRIPT, tmp_path) == (1, f"cannot read MNIST from {tmp_path}: {message}\n")


@pytest.mark.slow
def test_a_missing_file_is_named_in_one_line(run, tmp_path):
    write_idx(tmp_path)
    (tmp_path / "t10k-labels-idx1-ubyte").unlink()
    code, output = run(SCRIPT, tmp_path)
    assert code == 1
    assert re.fullmatch(r"cannot read MNIST from .* t10k-labels\n", output)
