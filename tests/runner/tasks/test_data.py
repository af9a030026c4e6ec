"""Datasets are complete and split without loss or overlap, and damage is detected."""

import shutil
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

from gossip_jax._base import keys
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.tasks.images import datasets


@pytest.fixture(scope="module")
def digits():
    return datasets.load("digits")


def numbered(num_examples: int) -> Examples:
    """Examples that can be told apart by their label."""
    label = np.arange(num_examples, dtype=np.int32)
    return Examples((label % 251).astype(np.uint8)[:, None, None, None], label)


def test_digits_are_1797_images_with_the_stated_statistics(digits):
    assert (len(digits.train.label), len(digits.test.label)) == (1437, 360)
    assert digits.train.image.shape[1:] == (8, 8, 1)
    every_pixel = np.concatenate([digits.train.image, digits.test.image]) / digits.white
    assert every_pixel.min() == 0
    assert every_pixel.max() == 1
    np.testing.assert_allclose(every_pixel.mean(), digits.mean[0], atol=1e-3)
    np.testing.assert_allclose(every_pixel.std(), digits.std[0], atol=1e-3)


def test_the_digits_test_set_is_the_same_every_time(digits):
    np.testing.assert_array_equal(datasets.load("digits").test.image, digits.test.image)
    with jax.threefry_partitionable(False):
        np.testing.assert_array_equal(datasets.load("digits").test.image, digits.test.image)


def test_held_out_and_kept_examples_are_the_whole_set():
    kept, held_out = data.hold_out(numbered(100), 30, keys.run_key(0))
    assert len(held_out.label) == 30
    assert sorted([*kept.label, *held_out.label]) == list(range(100))
    np.testing.assert_array_equal(kept.image[:, 0, 0, 0], kept.label)


def test_another_seed_holds_out_others():
    first, second = (data.hold_out(numbered(100), 30, keys.run_key(seed))[1] for seed in (0, 1))
    assert set(first.label) != set(second.label)


@pytest.mark.parametrize("num_workers", [1, 2, 3, 4, 5, 6])
def test_shards_are_disjoint_equal_and_the_whole_set(num_workers):
    shards = data.shard(numbered(60), num_workers)
    assert shards.image.shape == (num_workers, 60 // num_workers, 1, 1, 1)
    assert sorted(shards.label.ravel()) == list(range(60))


@pytest.mark.slow
def test_mnist_is_read_whole_and_has_the_statistics_of_the_thesis(mnist):
    assert mnist.train.image.shape == (60_000, 28, 28, 1)
    assert mnist.test.image.shape == (10_000, 28, 28, 1)
    # Of the original: 5,923 zeros and 6,742 ones among the training images (yann.lecun.com).
    assert np.bincount(mnist.train.label)[:2].tolist() == [5923, 6742]
    assert mnist.about["is_standard"] is True
    pixels = mnist.train.image.astype(np.float32) / mnist.white
    np.testing.assert_allclose([pixels.mean(), pixels.std()], [0.1307, 0.3081], atol=1e-4)


def cut_short(dataset: Path) -> None:
    (records,) = dataset.glob("mnist-train*")
    records.write_bytes(records.read_bytes()[:100_000])


def overwrite_a_block(dataset: Path) -> None:
    (records,) = dataset.glob("mnist-train*")
    content = bytearray(records.read_bytes())
    content[200_000:200_100] = bytes(100)
    records.write_bytes(content)


def remove_the_records(dataset: Path) -> None:
    (records,) = dataset.glob("mnist-train*")
    records.unlink()


def spoil_the_description(dataset: Path) -> None:
    (dataset / "dataset_info.json").write_text("{", encoding="utf-8")


@pytest.fixture
def copy_of_mnist(shared, tmp_path) -> Path:
    copy = tmp_path / "mnist" / "3.0.1"
    shutil.copytree(shared / "data" / "tfds" / "mnist" / "3.0.1", copy, copy_function=shutil.copyfile)
    copy.chmod(0o755)
    return copy


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        cut_short,
        overwrite_a_block,
        remove_the_records,
        spoil_the_description,
    ],
)
def test_a_damaged_dataset_is_named(damage, copy_of_mnist):
    damage(copy_of_mnist)
    data_dir = copy_of_mnist.parents[1]
    with pytest.raises(
        ValueError,
        match=f"mnist in {copy_of_mnist} cannot be read",
    ) as error:
        datasets.load("mnist", data_dir)
    assert "--data-dir" in str(error.value)


@pytest.mark.parametrize("name", ["mnist", "fashion_mnist", "cifar10"])
def test_a_dataset_that_is_missing_says_how_to_get_it(name, tmp_path):
    with pytest.raises(ValueError, match=f"{name} is not in {tmp_path}.*--download.*--data-dir"):
        datasets.load(name, tmp_path)


@pytest.mark.parametrize(
    ("dataset", "message"),
    [
        ("imagenet", "built in .digits, mnist, .*tfds build imagenet"),
        ("mnsit", "Did you mean mnist"),
        ("nowhere/a.npz", "no such file or folder$"),
    ],
)
def test_an_unknown_dataset_is_refused_when_it_is_loaded(dataset, message):
    config = resolve(Config(dataset=dataset))
    with pytest.raises(ValueError, match=f"{dataset}.*{message}"):
        config.load()


@pytest.mark.parametrize(
    ("dataset", "without_effect"),
    [
        *((name, ["data_dir", "image_size"]) for name in ("digits", "quadratic", "text", "a.npz")),
        *((name, ["image_size"]) for name in ("mnist", "tiny_shakespeare")),
        ("./photos", ["data_dir"]),
        ("kmnist", []),
    ],
)
def test_data_settings_that_a_dataset_ignores_are_reported(dataset, without_effect):
    given = Config(dataset=dataset, data_dir="somewhere", image_size=8)
    assert resolve(given).without_effect(given) == without_effect


@pytest.mark.slow
def test_training_on_digits_and_text_imports_no_optional_package():
    program = (
        "import sys, gossip_jax.cli.train, gossip_jax.cli.demo; from gossip_jax.runner import Config\n"
        "from gossip_jax.runner.config import resolve\n"
        "resolve(Config()).load(), resolve(Config(dataset='text')).load()\n"
        "assert 'flax' not in sys.modules  # until a built-in model is made\n"
        "assert not {'tensorflow_datasets', 'sklearn'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("num_validation", [0, -1, 100, 101])
def test_training_and_validation_sets_must_not_be_empty(num_validation):
    with pytest.raises(ValueError, match="1 to 99"):
        data.hold_out(numbered(100), num_validation, jax.random.key(0))


def test_a_set_that_cannot_be_divided_equally_is_refused():
    with pytest.raises(ValueError, match=r"100 training examples .* 3 workers"):
        data.shard(numbered(100), 3)
