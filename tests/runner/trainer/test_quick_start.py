"""What later commands find in the user's cache, and what of a run is done beside its training."""

import json
import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from experiments.bench import commands
from gossip_jax.runner.storage import saving
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.saving import Saving
from gossip_jax.runner.tasks.images import datasets, prepared
from gossip_jax.runner.trainer.loop import Epoch
from gossip_jax.runner.util import cache, stopwatch
from gossip_jax.runner.util.stopwatch import Stopwatch

ROOT = Path(__file__).parents[3]


@pytest.fixture
def kept(monkeypatch, tmp_path):
    """A cache that is used, of this test alone."""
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


def test_arrays_are_made_once_and_mapped_afterwards(kept):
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


def test_arrays_of_another_source_are_made_anew(kept):
    calls, make = counted()
    for size in (1, 1, 2, 1):
        cache.arrays("numbers", {"file": size}, make)
    assert len(calls) == 3


@pytest.mark.parametrize("damage", ["cut", "empty", "missing", "no source", "not JSON"])
def test_damaged_arrays_are_made_anew_and_kept_again(kept, damage):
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


def test_where_the_cache_cannot_be_written_nothing_is_kept_and_all_works(monkeypatch, tmp_path):
    (tmp_path / "file").write_text("in the way")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    monkeypatch.setattr(cache, "_place", None)
    cache.use()
    calls, make = counted()
    for _ in range(2):
        cache.arrays("numbers", 1, make)
    assert len(calls) == 2


def test_several_at_once_leave_one_whole_copy(kept):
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


@pytest.mark.slow
def test_a_dataset_is_decoded_once_and_anew_where_its_files_changed(
    kept, monkeypatch, tmp_path, shared
):
    shutil.copytree(shared / "data" / "tfds" / "mnist", tmp_path / "tfds" / "mnist")
    decode, calls = prepared._decode, []

    def counting(name: str, where: Path, *_):
        calls.append(where)
        return {name: array[:100] if array.ndim else array for name, array in few.items()}

    few = decode("mnist", tmp_path / "tfds", tmp_path / "tfds" / "mnist" / "3.0.1", None)
    monkeypatch.setattr(prepared, "_decode", counting)
    for _ in range(2):
        images = datasets.load("mnist", tmp_path / "tfds")
        assert images.num_classes == 10
        np.testing.assert_array_equal(images.train.image, few["train_image"][:100])
    assert len(calls) == 1
    file = max((tmp_path / "tfds").rglob("*"), key=lambda path: path.stat().st_size)
    os.utime(file, ns=(1, 1))
    datasets.load("mnist", tmp_path / "tfds")
    assert len(calls) == 2


@pytest.mark.slow
def test_the_bench_says_what_a_command_takes_beside_the_training(monkeypatch):
    monkeypatch.setitem(commands.CASES, "tiny", "--epochs 2 --width 8 --backend vmap")
    first, second = commands.measure("tiny", 1)
    assert (first.start, second.start) == ("first", "second")
    for row in (first, second):
        assert row.seconds > row.training_seconds > 0
        assert row.over_training == pytest.approx(row.seconds / row.training_seconds)
        assert row.peak_bytes > 1e8
        assert row.took.startswith("took ")
    monkeypatch.setitem(commands.CASES, "wrong", "--epochs 0")
    with pytest.raises(OSError, match="--epochs must be a whole number of 1"):
        commands.measure("wrong", 1)


def test_the_peak_of_memory_is_that_of_the_command_and_not_of_who_starts_it(tmp_path):
    peak, held = tmp_path / "peak", bytearray(200_000_000)
    command = [sys.executable, "-c", commands._WITH_PEAK, str(peak), "true"]
    subprocess.run(command, check=True)
    assert len(held) > int(peak.read_text()) > 0


def test_a_stopwatch_says_where_the_time_went(monkeypatch):
    now = [10.0]
    monkeypatch.setattr(stopwatch.time, "monotonic", lambda: now[0])
    watch = Stopwatch("reading", seconds_before=2.0)
    for seconds, phase in ((1.0, "training"), (4.0, "scoring"), (0.5, "training"), (2.0, "saving")):
        now[0] += seconds
        watch.enter(phase)
    assert str(watch) == "9.5 s: starting 2.0, reading 1.0, training 6.0, scoring 0.5, saving 0.0"


def test_a_process_knows_how_old_it_is():
    code = "import time; time.sleep(0.3); from experiments.common import stopwatch as s; "
    code += "print(s.seconds_of_process())"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert 0.29 < float(done.stdout) < 60


class Clock:
    """Epochs that take a second each, of a run whose checkpoints take `cost` seconds."""

    def __init__(self, monkeypatch, cost: float, **settings):
        self.now, self.cost, self.saved = 0.0, cost, []
        monkeypatch.setattr(saving.time, "monotonic", lambda: self.now)
        config = {"epochs": 200, "checkpoint_every": None, "checkpoint_seconds": None} | settings
        self.epoch, self.faults, self.metrics, self.until = 0, [], [], 0.0
        self.setup = SimpleNamespace(config=SimpleNamespace(**config))
        self.checkpoints = self
        self.seconds = 0.0
        self.saving = Saving([self])  # type: ignore[list-item]
        while self.epoch < config["epochs"]:
            self.now += 1
            self.epoch += 1
            self.saving([Epoch(SimpleNamespace(epoch=self.epoch), None)])  # type: ignore[arg-type]

    def prepare(self) -> None:
        pass

    def note(self, metrics) -> None:
        pass

    def begin_to_save(self, progress) -> None:
        self.saved.append(progress.epoch)
        self.until = self.now + self.cost
        self.seconds = self.cost

    @property
    def is_writing(self) -> bool:
        return self.now < self.until

    def finish(self) -> None:
        pass


def test_checkpoints_take_a_twentieth_of_the_time(monkeypatch):
    clock = Clock(monkeypatch, cost=0.5)
    assert clock.saved == [1, *range(11, 200, 10), 200]
    assert len(clock.saved) * clock.cost < 0.06 * clock.now


def test_checkpoints_come_as_often_as_asked(monkeypatch):
    assert Clock(monkeypatch, 0.5, checkpoint_seconds=50.0).saved == [1, 51, 101, 151, 200]
    assert Clock(monkeypatch, 0.5, checkpoint_every=80).saved == [80, 160, 200]
    assert Clock(monkeypatch, 0.5, checkpoint_every=0).saved == []
    # The next one is not begun while one is being written.
    assert Clock(monkeypatch, 30.0, checkpoint_seconds=1.0).saved[:3] == [1, 31, 61]


def test_a_state_that_is_trained_on_while_it_is_saved_is_saved_as_it_was(tmp_path, monkeypatch):
    checkpoints, begun = Checkpoints(tmp_path), threading.Event()
    write = Checkpoints._write

    def slowly(*arguments) -> None:
        begun.wait(30)
        write(*arguments)

    monkeypatch.setattr(Checkpoints, "_write", slowly)
    state = np.zeros(1_000)
    checkpoints.begin_to_save(1, {"x": state[:]}, {})
    assert checkpoints.is_writing
    state += 1
    begun.set()
    assert checkpoints.epochs() == [1]  # waits
    np.testing.assert_array_equal(checkpoints.restore(1, {"x": state})[0]["x"], np.zeros(1_000))


def test_what_cannot_be_written_beside_is_said_at_the_next_step(tmp_path):
    (tmp_path / "file").write_text("in the way")
    checkpoints = Checkpoints(tmp_path / "file" / "below")
    checkpoints.begin_to_save(1, {"x": np.zeros(3)}, {})
    with pytest.raises(OSError, match="below/1 cannot be written"):
        checkpoints.begin_to_save(2, {"x": np.zeros(3)}, {})
