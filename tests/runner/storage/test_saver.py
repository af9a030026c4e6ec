"""When checkpoints are due, and that they are written in the background."""

import threading
from types import SimpleNamespace

import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.runner.config import Config, Resolved
from gossip_jax.runner.storage import saver
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.saver import Saver
from gossip_jax.runner.trainer.devices.process_group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.trainer.engine import SharedSettings
from gossip_jax.runner.trainer.loop import Loop
from gossip_jax.runner.util.position import Position
from tests.support.commands import PATIENCE


def engine_of(config: Config, processes: ProcessGroup, local_bytes: float = 0):
    settings = SharedSettings.of(Resolved.unchecked(config))
    return SimpleNamespace(settings=settings, processes=processes, local_bytes=local_bytes)


class Clock:
    """Epochs that take a second each, of a run whose checkpoints take `cost` seconds."""

    def __init__(self, monkeypatch, cost: float, size: float = 0, **settings):
        self.now, self.cost, self.saved = 0.0, cost, []
        monkeypatch.setattr(saver.time, "monotonic", lambda: self.now)
        config = {"epochs": 200, "checkpoint_every": None, "checkpoint_seconds": None} | settings
        self.epoch, self.faults, self.metrics, self.until = 0, [], [], 0.0
        engine = engine_of(Config(**config), SINGLE_PROCESS, size)
        self.checkpoints = self
        self.ranking = SimpleNamespace(worth_keeping=lambda epochs: set())
        self.seconds = 0.0
        self.saver = Saver(engine, [self])  # type: ignore[list-item]
        while self.epoch < config["epochs"]:
            self.now += 1
            self.epoch += 1
            self.saver(
                [
                    SimpleNamespace(
                        **Position(self.epoch)._asdict(), position=Position(self.epoch), state=()
                    )
                ]
            )  # type: ignore[arg-type]

    is_unsaved = False
    epochs = list

    def is_kept(self, position) -> bool:
        return False

    def start_save(self, progress) -> None:
        self.saved.append(progress.epoch)
        self.until = self.now + self.cost
        self.seconds = self.cost

    @property
    def is_writing(self) -> bool:
        return self.now < self.until

    def finish(self) -> None:
        pass

    confirm = finish

    def when_saved(self, action) -> None:
        pass


def test_checkpoints_take_five_percent_of_the_time(monkeypatch):
    clock = Clock(monkeypatch, cost=0.5)
    assert clock.saved == [1, *range(11, 200, 10), 200]
    assert len(clock.saved) * clock.cost < 0.06 * clock.now


def test_checkpoints_come_as_often_as_asked(monkeypatch):
    assert Clock(monkeypatch, 0.5, checkpoint_seconds=50.0).saved == [1, 51, 101, 151, 200]
    assert Clock(monkeypatch, 0.5, checkpoint_every=80).saved == [80, 160, 200]
    assert Clock(monkeypatch, 0.5, checkpoint_every=0).saved == []
    # The next one is not begun while one is being written.
    assert Clock(monkeypatch, 30.0, checkpoint_seconds=1.0).saved[:3] == [1, 31, 61]


@pytest.mark.parametrize(
    ("cost", "settings", "second"),
    [
        (0.1, {}, 20),
        (3.0, {}, 60),
        (3.0, {"checkpoint_seconds": 5.0}, 5),
        (0.1, {"checkpoint_every": 1}, None),
    ],
)
def test_a_long_epoch_is_paused_for_a_checkpoint(monkeypatch, cost, settings, second):
    clock, due = Clock(monkeypatch, cost, epochs=1, **settings), []
    for seconds in range(100):
        due += [seconds] if clock.saver.pause_request() else []
        clock.now += 1
    assert min(due, default=None) == second


def test_the_first_pause_for_a_checkpoint_comes_later_if_the_state_is_large(monkeypatch):
    clock = Clock(monkeypatch, 3.0, size=3e9, epochs=0)
    while not clock.saver.pause_request():
        clock.now += 1
    assert clock.now == 60


def test_a_process_that_lacks_the_best_checkpoint_does_not_save_alone():
    class Joined(ProcessGroup):
        def gather(self, value, kind, name):
            return [[1], value]  # the other process's disk holds epoch 1, which is the best

    config, saved = Config(epochs=9, checkpoint_every=9), []
    journal = SimpleNamespace(
        checkpoints=SimpleNamespace(epochs=list, when_saved=id),
        ranking=SimpleNamespace(worth_keeping=lambda epochs: {min(epochs)}),
        hold=lambda progress: False,
        start_save=saved.append,
        faults=[],
        is_unsaved=False,
        is_kept=lambda position: False,
    )
    Saver(engine_of(config, Joined()), [journal])(
        [SimpleNamespace(epoch=4, offset=0, position=Position(4), state=())]
    )
    assert not saved


def test_an_epoch_that_only_another_process_finds_best_is_saved_by_all():
    def saves(best, votes_of_other):
        class Pair(ProcessGroup):
            size = 2

            def gather(self, value, kind, name):
                return [value] * 2

            def all_gather(self, value, name):
                votes.append(value)
                return [value, *votes_of_other]

        config, saved, votes = Config(epochs=9, checkpoint_every=9), [], []
        journal = SimpleNamespace(
            checkpoints=SimpleNamespace(epochs=list, when_saved=id),
            ranking=SimpleNamespace(worth_keeping=lambda epochs: {best}),
            hold=lambda progress: False,
            start_save=saved.append,
            faults=[],
            is_unsaved=False,
            is_kept=lambda position: False,
        )
        Saver(engine_of(config, Pair()), [journal])(
            [SimpleNamespace(epoch=4, offset=0, position=Position(4), state=())]
        )
        return bool(saved), votes

    has_saved, votes = saves(4, [])
    assert has_saved
    assert saves(1, votes)[0]
    assert not saves(1, [])[0]


@pytest.mark.slow
def test_training_continues_during_the_first_save_and_does_not_change_it(tmp_path, monkeypatch):
    write, train, has_trained, waits = Checkpoints._write, Loop.train, threading.Event(), []

    def write_late(*arguments):
        waits.append(has_trained.wait(PATIENCE))
        write(*arguments)

    def train_and_tell(loop, runs, until):
        after = train(loop, runs, until)
        if after[0].epoch == 2:
            has_trained.set()
        return after

    def first_checkpoint(epochs):
        out = tmp_path / str(epochs)
        config = Config(dataset="quadratic", backend="vmap", epochs=epochs, cache=False, out=out)
        runner.train(config=config, quiet=True)
        return Checkpoints(out / "checkpoints").open(1).arrays("")

    expected = first_checkpoint(1)
    monkeypatch.setattr(Checkpoints, "_write", write_late)
    monkeypatch.setattr(Loop, "train", train_and_tell)
    np.testing.assert_equal(first_checkpoint(2), expected)
    assert waits == [True, True]


def test_the_arrays_may_change_while_a_save_is_flushed(tmp_path, monkeypatch):
    checkpoints, flushed, state = Checkpoints(tmp_path), threading.Event(), np.zeros(1_000)
    monkeypatch.setattr("os.fsync", lambda file: flushed.wait(PATIENCE))
    checkpoints.start_save_parts(1, {"worker-0": {"x": state}, "mean": {"x": state}}, {})
    checkpoints.wait_until_read()
    assert checkpoints.is_writing
    state += 1
    flushed.set()
    assert [checkpoints.open(1, part).arrays("")["x"].max() for part in ("worker-0", "mean")] == [0, 0]


def test_a_failed_background_save_raises_at_the_next_save(tmp_path):
    (tmp_path / "file").write_text("in the way")
    checkpoints = Checkpoints(tmp_path / "file" / "below")
    checkpoints.start_save_parts(1, {"": {"x": np.zeros(3)}}, {})
    with pytest.raises(OSError, match="below/1 cannot be written"):
        checkpoints.start_save_parts(2, {"": {"x": np.zeros(3)}}, {})
