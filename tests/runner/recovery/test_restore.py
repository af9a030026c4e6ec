"""Which parts make up the checkpoint that a run resumes from."""

from pathlib import Path

import jax
import numpy as np
import pytest

from gossip_jax.finetune.settings import TASK
from gossip_jax.runner.config import Config, moved_task_args, portable
from gossip_jax.runner.storage import leaves, parts, states
from gossip_jax.runner.storage.checkpoints import Checkpoints, DamagedCheckpointError
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.recovery import restore
from gossip_jax.runner.trainer.progress.exchange_state import InFlight
from gossip_jax.runner.trainer.progress.state import EpochLoss, Shares
from gossip_jax.runner.util.messages import log, redirected
from gossip_jax.runner.util.position import Position
from tests.support.trainer import set_up


@pytest.fixture(scope="module")
def setup():
    config = Config(dataset="quadratic", workers=2, backend="vmap")
    return set_up(config)


@pytest.fixture
def journal(setup, tmp_path):
    return Journal(setup, Checkpoints(tmp_path))


def write(journal, epoch, worker, origin="a", lost=(), spared=None):
    """Saves a part whose values are 10 times the epoch, plus the worker."""
    progress = journal.start()
    state = states.to_host(journal.setup.engine, progress.state)[worker]
    state = jax.tree.map(lambda leaf: np.full_like(leaf, 10 * epoch + worker), state)
    notes = journal.notes(progress) | {"lost": {str(one): 1 for one in lost}}
    notes["provenance"][0] |= {parts.START_ID: origin, parts.RUN_ID: "run"}
    part = {parts.of_worker(worker): leaves.to_host(state)}
    journal.checkpoints.start_save_parts(epoch, part, notes, spared)
    journal.checkpoints.finish()


def resumed(journal):
    """Returns the value in each worker's parameters, and the warnings."""
    with redirected(log, (said := []).append):
        (progress,) = restore.latest([journal])
    return [int(row.flat[0]) for row in np.asarray(jax.tree.leaves(progress.state.params)[0])], said


@pytest.mark.slow
def test_a_run_resumes_from_the_newest_epoch_with_all_parts_of_one_origin(journal):
    for epoch, worker, origin in ((2, 0, "a"), (2, 1, "a"), (3, 0, "a"), (3, 1, "b"), (4, 0, "a")):
        write(journal, epoch, worker, origin)
    values, (warning,) = resumed(journal)
    assert values == [20, 21]
    assert "epoch 4" in warning
    assert "lacks worker 1" in warning


@pytest.mark.parametrize("epoch", [0, 2])
def test_a_run_resumes_within_an_epoch_with_the_state_of_its_loop(epoch, journal):
    loop = {
        "loss": EpochLoss(("0.1", "inf"), 3),
        "exchange": InFlight(99),
        "shares": Shares(((0, (2, 1)),)),
    }
    journal.start_save(journal.start()._replace(epoch=epoch, offset=7, **loop))
    with redirected(log, pytest.fail):
        (progress,) = restore.latest([journal])
    assert (progress.position, {name: getattr(progress, name) for name in loop}) == ((epoch, 7), loop)
    assert restore.before(journal, Position(epoch, 8)).offset == 7
    assert not restore.before(journal, Position(epoch, 7)).position


def test_a_worker_that_was_lost_copies_another_and_not_its_abandoned_part(journal):
    write(journal, 3, 0, origin="a")
    write(journal, 3, 1, origin="b", lost=[0])
    assert resumed(journal) == ([31, 31], [])


@pytest.mark.parametrize("part", ["worker-0", "worker-7", "mean"])
def test_a_run_does_not_begin_again_over_parts_that_it_cannot_use(part, journal):
    write(journal, 1, 0)
    (journal.checkpoints.path / "1.worker-0").rename(journal.checkpoints.path / f"1.{part}")
    with pytest.raises(ValueError, match=r"(?s)epoch 1 .* lacks worker.* 1\..*--abandon a@0"):
        restore.latest([journal])


def test_a_damaged_part_that_its_process_has_written_anew_is_not_set_aside(journal, setup, tmp_path):
    guest = Journal(setup, Checkpoints(tmp_path, is_owner=False))
    write(guest, 3, 1)
    (tmp_path / "3.worker-1" / "arrays.bin").write_text("torn")
    for one in (journal, guest):
        with pytest.raises(DamagedCheckpointError):
            one.checkpoints.open(3, "worker-1")
    write(guest, 3, 1)
    write(journal, 3, 0, spared=())
    assert resumed(journal) == ([30, 31], [])
    assert (tmp_path / "3.worker-1.damaged").exists()


def test_only_the_owner_of_a_disk_deletes_parts_and_it_deletes_whole_epochs(journal, setup, tmp_path):
    guest = Journal(setup, Checkpoints(tmp_path, is_owner=False))
    for epoch in (1, 2, 3, 4):
        write(guest, epoch, 1, spared=())
    assert journal.checkpoints.epochs() == [1, 2, 3, 4]
    (being_written := tmp_path / "5.worker-1.unfinished").mkdir()
    write(journal, 5, 0, spared=[Position(2)])
    assert journal.checkpoints.epochs() == [2, 4, 5]
    assert being_written.exists()


def test_paths_of_models_and_datasets_may_differ_between_machines(tmp_path):
    def settings(home, *arguments):
        own = {"task": TASK, "task_args": (f"model={home}/llama", *arguments)}
        return portable(own | {"dataset": f"{home}/digits.npz", "text_file": f"{home}/a.txt"})

    assert settings("/home/a") == settings("/home/b")
    assert settings("/home/a", "revision=1") != settings("/home/a", "revision=2")
    assert settings("/home/a", "prompt=/a") != settings("/home/a", "prompt=/b")
    (tmp_path / "llama").mkdir()
    given = ("model=/old/llama", "eval_file=/old/gone.txt", "prompt=/old/llama")
    moved = moved_task_args(TASK, given, Path("/old"), tmp_path)
    assert moved == (f"model={tmp_path}/llama", *given[1:])
