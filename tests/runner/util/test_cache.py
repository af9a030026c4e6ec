"""The user's cache of decoded datasets."""

import json
import os
import shutil
import threading

import numpy as np
import pytest

from gossip_jax.runner.tasks.images import datasets, prepared
from gossip_jax.runner.util import cache
from tests.support.prepared import write_tfds
from tests.support.skips import import_if_built


@pytest.fixture
def kept(monkeypatch, tmp_path):
    """An enabled cache, private to this test."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(cache, "_place", None)
    cache.use()
    return tmp_path / "cache" / "gossip_jax"


def counted():
    calls = []

    def make():
        calls.append(1)
        return {"x": np.arange(5), "y": np.ones((2, 3), np.uint8)}

    return calls, make


def test_arrays_are_computed_once_and_memory_mapped_afterwards(kept):
    calls, make = counted()
    found = {}
    for _ in range(3):
        found = cache.arrays("numbers", {"file": [1, 2]}, make)
        np.testing.assert_array_equal(found["x"], np.arange(5))
        assert found["y"].shape == (2, 3)
    assert len(calls) == 1
    assert isinstance(found["x"], np.memmap)
    with pytest.raises(ValueError, match="read-only"):
        found["x"][0] = 7


def test_arrays_are_recomputed_for_another_source(kept):
    calls, make = counted()
    for size in (1, 1, 2, 1):
        cache.arrays("numbers", {"file": size}, make)
    assert len(calls) == 3


@pytest.mark.parametrize("damage", ["cut", "empty", "missing", "no source", "not JSON"])
def test_damaged_arrays_are_recomputed_and_cached_again(kept, damage):
    calls, make = counted()
    cache.arrays("numbers", 1, make)
    folder = kept / "arrays" / "numbers"
    file = folder / ("x.npy" if damage in ("cut", "empty", "missing") else "source.json")
    content = file.read_bytes()
    file.unlink()
    if damage in ("cut", "empty", "not JSON"):
        file.write_bytes({"cut": content[:-8], "empty": b"", "not JSON": b"[1"}[damage])
    for _ in range(2):
        np.testing.assert_array_equal(cache.arrays("numbers", 1, make)["x"], np.arange(5))
    assert len(calls) == 2


def test_an_unwritable_cache_is_skipped(monkeypatch, tmp_path):
    (tmp_path / "file").write_text("in the way")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    monkeypatch.setattr(cache, "_place", None)
    cache.use()
    calls, make = counted()
    for _ in range(2):
        cache.arrays("numbers", 1, make)
    assert len(calls) == 2


@pytest.mark.parametrize("history", ["new", "of an earlier release", "deleted while in use"])
def test_only_its_owner_can_enter_the_cache(history, kept):
    if history == "of an earlier release":
        kept.chmod(0o755)
        cache.use()
    elif history == "deleted while in use":
        shutil.rmtree(kept)
    cache.arrays("numbers", 1, counted()[1])
    assert (kept / "arrays" / "numbers").exists()
    assert kept.stat().st_mode & 0o077 == 0


def test_the_cache_of_another_user_is_not_used(kept, monkeypatch):
    monkeypatch.setattr(cache, "_place", None)
    monkeypatch.setattr(os, "geteuid", lambda: kept.stat().st_uid + 1)
    cache.use()
    assert cache.directory("tokens") is None


def test_concurrent_writers_leave_one_complete_copy(kept):
    _, make = counted()
    threads = [threading.Thread(target=cache.arrays, args=("numbers", i % 3, make)) for i in range(12)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [path.name for path in (kept / "arrays").iterdir()] == ["numbers"]
    calls, make = counted()
    last = json.loads((kept / "arrays" / "numbers" / "source.json").read_text())["source"]
    cache.arrays("numbers", last, make)
    assert not calls


def test_a_dataset_is_decoded_again_only_if_its_files_changed(kept, monkeypatch, tmp_path, rng):
    tfds = import_if_built("tensorflow_datasets")
    pixels = rng.integers(0, 256, (40, 4, 4, 3), np.uint8)
    examples = [{"image": image, "label": n % 2} for n, image in enumerate(pixels)]
    features = {
        "image": tfds.features.Image(shape=(4, 4, 3)),
        "label": tfds.features.ClassLabel(num_classes=2),
    }
    folder = write_tfds(tmp_path / "tfds", "mine", features, {"train": examples, "test": examples[:4]})
    decode, calls = prepared._decode, []

    def counting(*arguments):
        calls.append(arguments)
        return decode(*arguments)

    monkeypatch.setattr(prepared, "_decode", counting)
    for _ in range(2):
        np.testing.assert_array_equal(
            datasets.load_user_dataset("mine", tmp_path / "tfds").train.image, pixels
        )
    assert len(calls) == 1
    os.utime(next(folder.glob("mine-train*")), ns=(1, 1))
    datasets.load_user_dataset("mine", tmp_path / "tfds")
    assert len(calls) == 2
