"""A signal ends the reading of a source within a batch, and the run then resumes bit-exactly."""

import functools
import signal

import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.cli import train as train_command
from gossip_jax.runner.storage.recovery.nonfinite import Diverged
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.devices.process_group import PauseRequest
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.util.address import free_port
from tests.runner.test_sources import SETTINGS, Rows, assert_equal_runs, task_of
from tests.support.regression import set_up

BATCH = 4  # of a step, and of a validation


class Signalling(Rows):
    """Sends a signal at a given reading after it is armed, and counts the later readings."""

    left = None

    def __getitem__(self, index):
        if self.left is not None:
            self.left -= 1
            if not self.left:
                signal.raise_signal(signal.SIGINT)
        return super().__getitem__(index)


def train(out, split=None, after=0, reading=1, **settings):
    """Trains, and arms a split after a validation or at once. Returns None if it stops the run."""
    splits = {name: Signalling() for name in ("train", "test", "validation")}
    if split and not after:
        splits[split].left = reading

    def arm(metrics):
        if split and metrics.epoch == after:
            splits[split].left = reading

    config = runner.Config(out=out, if_exists="resume", epochs=3, **SETTINGS | settings)
    try:
        return runner.train(task_of(**splits), config, quiet=True, callback=arm)
    except KeyboardInterrupt:
        assert -splits[split].left < BATCH


@pytest.fixture(scope="module")
def unstopped(tmp_path_factory):
    return functools.cache(lambda **settings: train(tmp_path_factory.mktemp("run"), **settings))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("split", "after", "reading", "settings"),
    [
        ("train", 0, 250, {"checkpoint_every": 0}),
        ("train", 0, 250, {"steps_per_launch": 8}),
        ("validation", 1, 5, {}),
        ("validation", 2, 5, {"overlap": 1, "period": 4, "protocol": "local_sgd"}),
        ("test", 3, 40, {"checkpoint_every": 0}),
    ],
    ids=str,
)
def test_a_signal_waits_for_one_batch_at_most(split, after, reading, settings, unstopped, tmp_path):
    assert train(tmp_path, split, after, reading, **settings) is None
    assert RunDirectory(tmp_path).checkpoints.positions()[-1] >= (after, 0)
    found, expected = train(tmp_path, **settings), unstopped(**settings)
    assert found.scores == expected.scores
    if "checkpoint_every" not in settings:
        assert_equal_runs(found, expected)
    losses = ([one.training_loss for one in run.record.metrics] for run in (found, expected))
    np.testing.assert_array_equal(*losses)


@pytest.mark.slow
def test_a_stop_does_not_wait_for_a_long_block():
    source = Rows(size=10**4)
    setup = set_up(task_of(source, validation=Rows()), **SETTINGS)
    hooks = loop.Hooks(
        pause_request=lambda: PauseRequest.STOP if len(source.read) >= 600 else PauseRequest.NONE
    )
    (paused,) = next(loop.epochs(RunGroup([setup]), [initial_progress(setup)], hooks=hooks))
    assert paused.progress.offset
    assert len(source.read) <= 600 + BATCH


@pytest.mark.slow
def test_steps_that_cannot_end_without_their_next_block_have_short_blocks():
    setup = set_up(task_of(Rows(size=10**4), validation=Rows()), **SETTINGS, shares=(1, 1))
    trainer = loop.Loop(RunGroup([setup]))
    _, carry, _ = trainer.prepare([initial_progress(setup)])
    assert len(trainer.feed.next(carry._replace(step=128)).steps) == 8


@pytest.mark.slow
def test_a_signal_before_the_first_step_leaves_the_run_as_it_is(tmp_path):
    source = Signalling()
    source.left = 33 + 3  # the source is opened first
    task = task_of(source, validation=Rows(), about={"version": 1})
    with pytest.raises(KeyboardInterrupt, match="interrupted; "):
        runner.train(task, runner.Config(out=tmp_path, **SETTINGS), quiet=True)
    assert -source.left < BATCH
    assert not RunDirectory(tmp_path).checkpoints.positions()


@pytest.mark.slow
def test_a_replay_crosses_a_stopped_validation(tmp_path):
    """The only checkpoint is that of the stop, from which the search for a NaN must start."""

    def diverging(params, batch):
        return jnp.where(params[0] > 8.95, jnp.nan, -1.0) * params[0] + 0 * batch["x"].sum()

    def run(validation):
        task = task_of(Rows(), loss=diverging, validation=validation)
        settings = SETTINGS | {"momentum": 0.0, "checkpoint_every": 100, "if_exists": "resume"}

        def arm(metrics):
            validation.left = 1 if metrics.epoch == 1 else None

        runner.train(task, runner.Config(out=tmp_path, epochs=3, **settings), quiet=True, callback=arm)

    with pytest.raises(KeyboardInterrupt):
        run(Signalling())
    with pytest.raises(Diverged, match="at step 91, in epoch 3"):
        run(Signalling())


TASK = """
import os, signal
import numpy as np
from gossip_jax.runner import Dataset, Task

class Validation:
    def __len__(self):
        return 64

    def __getitem__(self, index):
        if index == 30 and os.path.exists(marker := f"{__file__}.stop"):
            try:
                os.remove(marker)  # so only one process gets the signal
                signal.raise_signal(signal.SIGTERM)
            except FileNotFoundError:
                pass
        return np.float32(index)

x = np.arange(16, dtype=np.float32)
task = Task(
    data=Dataset(x, x, validation=Validation(), about={"version": 1}),
    init=lambda key: np.float32(0),
    loss=lambda w, batch: ((w - batch) ** 2).mean(),
    eval_batch_size=1,
)
"""


@pytest.mark.slow
def test_all_processes_leave_a_validation_that_one_of_them_stops(fork, tmp_path):
    (tmp_path / "task.py").write_text(TASK)
    (tmp_path / "task.py.stop").touch()
    flags = ["--task", f"{tmp_path}/task.py:task", "--workers", "2", "--protocol", "all_reduce"]
    flags += ["--batch-size", "4", "--epochs", "2", "--out", str(tmp_path / "run")]
    flags += ["--coordinator", f"localhost:{free_port()}", "--num-processes", "2", "--process-id"]
    processes = [fork(train_command.main, [*flags, number]) for number in "01"]
    assert [one.wait() for one in processes] == [128 + signal.SIGTERM] * 2, processes[0].output
    assert RunDirectory(tmp_path / "run").checkpoints.positions() == [(0, 4)]
