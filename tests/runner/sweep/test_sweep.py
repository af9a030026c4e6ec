"""A sweep's runs equal plain runs, resume bit-exactly, and are never trained twice."""

import collections
import contextlib
import dataclasses
import functools
import io
import itertools
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import jax
import numpy as np
import pytest
from rich.console import Console

from gossip_jax.protocols import SPECS
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.recovery import nonfinite as faults
from gossip_jax.runner.sweep import backlog, claims, command, sweep, table_file
from gossip_jax.runner.sweep.claims import Claims
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.outlook import Failed
from gossip_jax.runner.sweep.planned_run import PlannedRun, distinct
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.trainer import evaluation, loop
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.trainer.progress.results import EpochMetrics, Result
from gossip_jax.runner.trainer.progress.state import Epoch, Progress
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.trainer.steps.compiled import Compiled
from tests.support.commands import wait_for
from tests.support.fabricated import write_run
from tests.support.table_text import parse_table
from tests.support.trainer import set_up

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("saved_at_every_epoch", "shallow_mlp")]

SETTINGS = 'dataset = "digits"\nwidth = 16\nepochs = 3'
GOSSIP = 'A = { protocol = "elastic_gossip", p = 0.25 }'
ROWS = {
    "no_communication": 'A = { protocol = "no_communication" }',
    "elastic_averaging": 'A = { protocol = "elastic_averaging", period = 4 }',
    "halved": 'A = { protocol = "elastic_gossip", p = 0.25, halve_after = [1, 2] }',
}


def run_missing(runs, results, console, runs_at_once=1, tables=(), **options):
    """Returns the outlook of a sweep in this process."""
    settings = SweepOptions(out=results, runs_at_once=runs_at_once)
    return command.train_here(
        settings, sweep.Agenda(lambda: [runs], lambda: runs, tables), console, **options
    )


def table(*lines: str, settings: str = SETTINGS) -> Table:
    head = ['title = "Tiny"', 'group = "tiny"', "[settings]", settings, "[rows]"]
    return parse_table("tiny", "\n".join([*head, *lines]))


def runs(
    *lines: str,
    seeds: Sequence[int] = (0,),
    settings: str = SETTINGS,
    backend: Any = "vmap",
    on_nan: Any = None,
) -> list[PlannedRun]:
    tiny = table(*lines, settings=settings)
    return SweepOptions(backend=backend, on_nan=on_nan).runs(tiny, tiny.rows, seeds)


def finish(wanted: Sequence[PlannedRun], results: Path, together: int = 1) -> str:
    """Trains the missing runs, and returns the console's output."""
    shown = io.StringIO()
    outlook = run_missing(wanted, results, Console(file=shown, width=200), together)
    assert (outlook.has_missing_runs, outlook.failures) == (False, [])
    return shown.getvalue()


def read(run: PlannedRun, results: Path) -> Record:
    record = run.record(results)
    assert record is not None
    return record


def outcome(result: Result, metrics: Sequence[EpochMetrics]) -> str:
    """Returns a run's exact results without its timings, as text so that NaN equals NaN."""
    return repr(
        (
            result._replace(updates_per_second=0.0),
            [one._replace(seconds=0.0, speed=None) for one in metrics],
        )
    )


def outcome_of(run: PlannedRun, results: Path) -> str:
    record = read(run, results)
    return outcome(record.result, record.metrics)


@pytest.fixture(scope="module")
def digits():
    return datasets.load("digits")


@pytest.fixture(scope="module")
def programs(digits) -> Programs:
    class Kept(Programs):
        def drop(self, config: Any) -> None:
            """Later tests need them too."""

    return Kept(digits)


@pytest.fixture(autouse=True)
def compile_once(programs, monkeypatch) -> None:
    """All sweeps share programs."""
    monkeypatch.setattr(backlog, "Programs", lambda _: programs)


@pytest.fixture(scope="module")
def plain_outcome(digits, programs) -> Callable[[PlannedRun], str]:
    """Returns the outcome of a plain run, without records and checkpoints."""

    @functools.cache
    def finish_plainly(run: PlannedRun) -> str:
        setup = set_up(run.config, digits, programs)
        after = list(loop.epochs_of_one(setup, initial_progress(setup)))
        return outcome(
            evaluation.result(setup, after[-1][0]), [metrics for _, metrics in after if metrics]
        )

    return finish_plainly


@pytest.fixture
def stop_after_each_epoch(monkeypatch):
    """Sends Ctrl-C between epochs, and restarts. The function returns the epochs that were trained."""
    epochs = []

    def update(_: Any, after: Sequence[Epoch]) -> None:
        epochs.append(after[0].progress.epoch)
        if epochs[-1] < 3:  # the last epoch gets a record in place of a checkpoint
            raise KeyboardInterrupt

    def finish_in_pieces(wanted: Sequence[PlannedRun], results: Path, together: int = 1) -> list[int]:
        epochs.clear()
        with monkeypatch.context() as patched:
            patched.setattr(sweep.EpochProgress, "update", update)
            while any(run.record(results) is None for run in wanted):
                with contextlib.suppress(KeyboardInterrupt):
                    finish(wanted, results, together)
        return list(epochs)

    return finish_in_pieces


def contents(directory: Path) -> dict[Path, tuple[bytes, int]]:
    """Returns the content and modification time of each file but the lock."""
    return {
        path: (path.read_bytes(), path.stat().st_mtime_ns)
        for path in directory.rglob("*")
        if path.is_file() and path.name != ".lock"
    }


def forbid_training(monkeypatch) -> None:
    def train(*_: Any) -> None:
        raise AssertionError("trained")

    monkeypatch.setattr(loop, "epochs", train)


def kill(*_: Any) -> None:
    raise KeyboardInterrupt


def leave_checkpoints(run: PlannedRun, results: Path, monkeypatch) -> None:
    """Kills the run when it is to write its record."""
    with monkeypatch.context() as patched:
        patched.setattr(records, "write", kill)
        with pytest.raises(KeyboardInterrupt):
            finish([run], results)
    assert run.checkpoints(results).epochs() == [1, 2]


def damage(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-50])


@pytest.mark.parametrize(
    ("row", "backend"),
    [
        # These have extra state: a learning-rate schedule, and a centre.
        *((ROWS[name], "vmap") for name in ("halved", "elastic_averaging")),
        (GOSSIP, "pmap"),
    ],
)
def test_a_run_interrupted_after_every_epoch_equals_an_uninterrupted_one(
    row, backend, stop_after_each_epoch, plain_outcome, tmp_path
):
    (run,) = runs(row, backend=backend)
    # Not "strict": optax's schedule of learning rates compares a float with an integer.
    with jax.numpy_dtype_promotion("standard"):
        assert stop_after_each_epoch([run], tmp_path) == [1, 2, 3]
        assert outcome_of(run, tmp_path) == plain_outcome(run)
    assert not run.checkpoints(tmp_path).path.exists()


def test_a_deadline_stops_a_run_and_the_next_start_resumes(plain_outcome, monkeypatch, tmp_path):
    (run,) = runs(GOSSIP)
    now = [0.0]

    def update(*_: Any) -> None:
        now[0] += 10  # that an epoch takes

    monkeypatch.setattr(sweep.EpochProgress, "update", update)
    monkeypatch.setattr(sweep, "time", SimpleNamespace(monotonic=lambda: now[0]))
    console = Console(file=io.StringIO())
    assert run_missing([run], tmp_path, console, deadline=0).has_missing_runs
    assert run.checkpoints(tmp_path).epochs() == []
    assert run_missing([run], tmp_path, console, deadline=5).has_missing_runs
    assert run.checkpoints(tmp_path).epochs() == [1, 2]
    # If the deadline passes during the last epoch, the run still finishes.
    assert not run_missing([run], tmp_path, console, deadline=25).has_missing_runs
    assert now == [30]
    assert outcome_of(run, tmp_path) == plain_outcome(run)


def test_provenance_has_each_start_and_totals_accumulate(stop_after_each_epoch, tmp_path):
    (run,) = runs(GOSSIP)
    stop_after_each_epoch([run], tmp_path)
    provenance = read(run, tmp_path).provenance
    assert [start["from_epoch"] for start in provenance] == [0, 1, 2]
    for start in provenance:
        assert start["placement"] == "vmap"
        assert start["devices"]
        assert {"began", "platform", "commit"} <= set(start)
        assert start["cores"] >= 1
        assert (len(start["devices"]), start["local_devices"]) == (1, 8)  # idle ones have threads, too
        assert {"python", "jax", "gossip_jax"} <= set(start["versions"])
    record = read(run, tmp_path)
    seconds = [metrics.seconds for metrics in record.metrics]
    assert seconds == sorted(set(seconds))
    assert record.result.updates_per_second == record.result.updates / seconds[-1]
    assert record.result.exchanges == record.metrics[-1].exchanges > record.metrics[0].exchanges > 0


def test_a_finished_run_never_runs_again(monkeypatch, tmp_path):
    wanted = runs(GOSSIP, seeds=(0, 1))
    finish(wanted, tmp_path)
    before = contents(tmp_path)
    forbid_training(monkeypatch)
    assert "2 of 2 runs are there already" in finish(wanted, tmp_path)
    assert contents(tmp_path) == before


def test_a_run_that_two_tables_share_trains_once(monkeypatch, tmp_path):
    first = runs(GOSSIP, ROWS["no_communication"].replace("A", "B"))
    second = runs('other_label = { protocol = "elastic_gossip", p = 0.25, alpha = 0.5 }')
    finish([*first, *second], tmp_path)
    assert len(contents(tmp_path)) == 2
    before = contents(tmp_path)
    forbid_training(monkeypatch)
    assert "1 of 1 runs are there already" in finish(second, tmp_path)
    assert contents(tmp_path) == before


def test_a_run_wanted_twice_trains_once(monkeypatch, tmp_path):
    trained = collections.Counter()
    epochs = loop.epochs

    def counted(group: RunGroup, *arguments: Any) -> Any:
        trained.update(setup.config.training.seed for setup in group.members)
        return epochs(group, *arguments)

    monkeypatch.setattr(loop, "epochs", counted)
    (run,) = runs(ROWS["no_communication"])
    finish([run, run._replace(label="B")], tmp_path, together=2)
    assert trained == {0: 1}


def test_tables_with_different_on_nan_share_runs():
    first, second = runs(GOSSIP), runs(GOSSIP, on_nan="continue")
    assert distinct([*first, *second]) == first


def test_rows_of_one_name_and_other_settings_are_refused(monkeypatch, tmp_path):
    forbid_training(monkeypatch)
    fast = runs(GOSSIP.replace("A", "B"), settings=SETTINGS + "\nlearning_rate = 0.1")
    with pytest.raises(ValueError, match="the rows A and B of tiny are both called elastic_gossip-W4"):
        finish([*runs(GOSSIP), *fast], tmp_path)


def test_rows_that_differ_in_p_alpha_tau_peers_and_seed_share_a_program(digits):
    programs = Programs(digits)
    config = runs(GOSSIP)[0].config
    program = programs(config, 9)
    for free in (
        {"p": 0.5},
        {"alpha": 0.9},
        {"period": 4},
        {"peers": "pairing"},
        {"seed": 3},
        {"learning_rate": 0.1},
        {"epochs": 9},
        {"drop_rate": 0.5},
        {"momentum": 0.5},
    ):
        assert programs(dataclasses.replace(config, **free), 9) is program, free
    for fixed in (
        {"protocol": "gossiping_sgd"},
        {"workers": 2},
        {"width": 8},
        {"batch_size": 64},
        {"halve_after": (1,)},
        {"momentum": 0},
        {"augment": True},
        {"backend": "pmap"},
    ):
        assert programs(dataclasses.replace(config, **fixed), 9) is not program, fixed
    assert programs(config, 10) is not program
    easgd = dataclasses.replace(config, protocol="elastic_averaging")
    assert programs(easgd, 9) is programs(dataclasses.replace(easgd, period=2), 9)


def test_one_compilation_serves_all_rows_that_share_a_program(plain_outcome, monkeypatch, tmp_path):
    """Their results equal those of separately compiled programs.

    Rounds of pairs are compiled for themselves, since they are known to use fewer routes.
    """
    monkeypatch.setattr(backlog, "Programs", Programs)
    traced = []
    compile_steps = Compiled.__init__

    def counted(*arguments: Any, **options: Any) -> Any:
        traced.append(arguments)
        return compile_steps(*arguments, **options)

    monkeypatch.setattr(Compiled, "__init__", counted)
    gossip = 'protocol = "elastic_gossip"'
    alike = [
        f"A = {{ {gossip}, p = 0.25 }}",
        f"B = {{ {gossip}, p = 0.5, alpha = 0.9 }}",
        f"C = {{ {gossip}, p = 1, period = 4 }}",
        f'D = {{ {gossip}, p = 0.5, peers = "pairing" }}',
        f"E = {{ {gossip}, p = 0.25, learning_rate = 0.1 }}",
    ]
    wanted = runs(*alike) + runs(alike[0], seeds=(1,)) + runs(alike[3], seeds=(1,))
    finish(wanted, tmp_path / "together")
    assert len(traced) == 2
    for run in wanted[2:5]:
        assert outcome_of(run, tmp_path / "together") == plain_outcome(run)


def require_alike(first: Record, second: Record) -> None:
    """Equal to rounding: the programs of one run and of several are not the same."""
    assert first.result.exchanges == second.result.exchanges
    assert first.result.bytes_sent_per_worker == second.result.bytes_sent_per_worker
    # Of 360 test images, an accuracy may then differ by one.
    np.testing.assert_allclose(
        first.result.scores["worker_accuracy"], second.result.scores["worker_accuracy"], atol=1.5 / 360
    )
    np.testing.assert_allclose(
        first.result.consensus_distance, second.result.consensus_distance, rtol=1e-3
    )
    losses = [[metrics.training_loss for metrics in record.metrics] for record in (first, second)]
    np.testing.assert_allclose(*losses, rtol=1e-4)


@pytest.fixture(scope="module")
def alone(tmp_path_factory) -> Path:
    """A folder for seeds trained one by one, shared so that each is trained once."""
    return tmp_path_factory.mktemp("alone")


@pytest.fixture(scope="module")
def whole(tmp_path_factory) -> Path:
    """A folder for seeds trained together without an interrupt."""
    return tmp_path_factory.mktemp("whole")


@pytest.mark.parametrize("backend", ["vmap", "pmap"])
def test_seeds_trained_together_match_seeds_trained_alone(backend, alone, tmp_path):
    wanted = runs(GOSSIP, seeds=(0, 1, 2), backend=backend)
    shown = finish(wanted, tmp_path / "together", together=2)
    assert "group of 2 runs (A seed 0, ...)" in shown
    assert "seed 2," in shown
    if backend == "pmap":  # whose records have the same names
        alone = tmp_path / "alone"
    finish(wanted, alone)
    for run in wanted:
        require_alike(read(run, tmp_path / "together"), read(run, alone))
    losses = {read(run, tmp_path / "together").metrics[0].training_loss for run in wanted}
    assert len(losses) == 3


def test_seeds_trained_together_resume_bit_exactly(stop_after_each_epoch, whole, tmp_path):
    wanted = runs(GOSSIP, seeds=(0, 1))
    finish(wanted, whole, together=2)
    assert stop_after_each_epoch(wanted, tmp_path / "pieces", together=2) == [1, 2, 3]
    for run in wanted:
        assert outcome_of(run, tmp_path / "pieces") == outcome_of(run, whole)


def test_seeds_killed_between_their_checkpoints_lose_no_progress(whole, monkeypatch, tmp_path):
    wanted = runs(GOSSIP, seeds=(0, 1))
    finish(wanted, whole, together=2)

    results, calls = tmp_path / "killed", itertools.count(1)
    save = Checkpoints.start_save_parts

    def killed(*arguments: Any, **options: Any) -> None:
        if next(calls) == 4:  # of epoch 2, the second seed's
            raise KeyboardInterrupt
        save(*arguments, **options)

    with monkeypatch.context() as patched:
        patched.setattr(Checkpoints, "start_save_parts", killed)
        with pytest.raises(KeyboardInterrupt):
            finish(wanted, results, together=2)
    assert [run.checkpoints(results).epochs() for run in wanted] == [[1, 2], [1]]
    finish(wanted, results, together=2)
    for run, epoch in zip(wanted, (2, 1), strict=True):
        require_alike(read(run, results), read(run, whole))
        assert [start["from_epoch"] for start in read(run, results).provenance] == [0, epoch]


def test_seeds_killed_between_their_records_finish(alone, monkeypatch, tmp_path):
    wanted = runs(GOSSIP, seeds=(0, 1))
    write = records.write

    def killed(path: Path, record: Record) -> None:
        if record.settings["seed"] == 1:
            raise KeyboardInterrupt
        write(path, record)

    with monkeypatch.context() as patched:
        patched.setattr(records, "write", killed)
        with pytest.raises(KeyboardInterrupt):
            finish(wanted, tmp_path / "killed", together=2)
    before = contents(tmp_path / "killed" / "runs")
    assert len(before) == 1
    finish(wanted, tmp_path / "killed", together=2)
    assert contents(tmp_path / "killed" / "runs").items() > before.items()
    assert [start["from_epoch"] for start in read(wanted[1], tmp_path / "killed").provenance] == [0, 2]
    finish(wanted, alone)
    require_alike(read(wanted[1], tmp_path / "killed"), read(wanted[1], alone))


def test_a_seed_that_is_further_ahead_resumes_alone(alone, monkeypatch, tmp_path):
    wanted, results = runs(GOSSIP, seeds=(0, 1)), tmp_path / "killed"
    leave_checkpoints(wanted[0], results, monkeypatch)
    finish(wanted, results, together=2)
    finish(wanted, alone)
    for run, starts in zip(wanted, ([0, 2], [0]), strict=True):
        assert outcome_of(run, results) == outcome_of(run, alone)
        assert [start["from_epoch"] for start in read(run, results).provenance] == starts


def test_a_damaged_record_stops_before_anything_is_trained(monkeypatch, tmp_path):
    wanted = runs(ROWS["no_communication"], GOSSIP.replace("A", "B"))
    finish(wanted[1:], tmp_path)
    damage(wanted[1].record_path(tmp_path))
    before = contents(tmp_path)
    forbid_training(monkeypatch)
    with pytest.raises(ValueError, match=r"elastic_gossip.*seed-0\.json is damaged.*; move it"):
        finish(wanted, tmp_path)
    assert contents(tmp_path) == before


@pytest.mark.parametrize(("damaged", "from_epoch"), [((2,), 1), ((1, 2), 0)])
def test_a_damaged_checkpoint_is_named_and_the_previous_one_used(
    damaged, from_epoch, plain_outcome, monkeypatch, tmp_path
):
    (run,) = runs(GOSSIP)
    leave_checkpoints(run, tmp_path, monkeypatch)
    paths = [run.checkpoints(tmp_path).path / str(epoch) for epoch in damaged]
    for path in paths:
        damage(max(path.rglob("*"), key=lambda file: file.stat().st_size * file.is_file()))
    shown = finish([run], tmp_path)
    for path in paths:
        assert f"warning: the checkpoint {path} is damaged" in shown.replace("\n", "")
    assert outcome_of(run, tmp_path) == plain_outcome(run)
    assert [start["from_epoch"] for start in read(run, tmp_path).provenance] == [0, from_epoch][
        from_epoch == 0 :
    ]


def test_a_record_of_other_settings_is_refused_and_left_alone(monkeypatch, tmp_path):
    finish(runs(GOSSIP), tmp_path)
    before = contents(tmp_path)
    forbid_training(monkeypatch)
    with pytest.raises(ValueError, match=r"learning_rate 0\.001 there, 0\.1 here"):
        finish(runs(GOSSIP, settings=SETTINGS + "\nlearning_rate = 0.1"), tmp_path)
    assert contents(tmp_path) == before


def test_a_checkpoint_of_other_settings_is_refused_before_anything_is_trained(monkeypatch, tmp_path):
    lines = ROWS["no_communication"], GOSSIP.replace("A", "B")
    leave_checkpoints(runs(*lines)[1], tmp_path, monkeypatch)
    before = contents(tmp_path)
    forbid_training(monkeypatch)
    with pytest.raises(
        ValueError, match=r"seed-0/2 .* other settings: learning_rate 0\.001 there, 0\.1 here"
    ):
        finish(runs(*lines, settings=SETTINGS + "\nlearning_rate = 0.1"), tmp_path)
    assert contents(tmp_path) == before


def test_a_row_that_never_communicates_gets_one_warning_for_all_seeds(tmp_path):
    seldom = 'A = { protocol = "elastic_gossip", period = 28 }'
    often = 'B = { protocol = "elastic_gossip", period = 27 }'
    wanted, shown = runs(seldom, often, seeds=(0, 1)), io.StringIO()
    run_missing(wanted, tmp_path, Console(file=shown, width=200), should_stop=lambda: True)
    (warning,) = (line for line in shown.getvalue().splitlines() if line.startswith("warning: "))
    assert warning.startswith("warning: A: --period 28 ")


def test_a_deadline_stops_a_run_within_an_epoch(plain_outcome, monkeypatch, tmp_path):
    (run,) = runs(GOSSIP, settings='dataset = "digits"\nwidth = 16\nepochs = 1\nbatch_size = 4')
    now = [0.0]

    def enter(_: Any, phase: str) -> None:
        now[0] += 10 * (phase == "training")

    monkeypatch.setattr(sweep.EpochProgress, "enter", enter)
    monkeypatch.setattr(sweep, "time", SimpleNamespace(monotonic=lambda: now[0]))
    assert run_missing([run], tmp_path, Console(quiet=True), deadline=5).has_missing_runs
    ((epoch, steps),) = run.checkpoints(tmp_path).positions()
    assert (epoch, steps > 0) == (0, True)
    finish([run], tmp_path)
    assert outcome_of(run, tmp_path) == plain_outcome(run)


def test_a_claimed_run_is_left_to_its_process_until_that_gives_it_up(monkeypatch, tmp_path):
    first, second = runs(ROWS["no_communication"], seeds=(0, 1))
    claim, finished = Claims("other").take(first.claims(tmp_path)), []

    def sleep(_: float) -> None:
        finished.append([run.record(tmp_path) is not None for run in (first, second)])
        claim.release()

    monkeypatch.setattr(sweep, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=sleep))
    assert "waiting for 1 run of other processes" in finish([first, second], tmp_path)
    assert finished == [[False, True]]
    assert first.record(tmp_path) is not None


@pytest.mark.parametrize("epoch", [1, 2], ids=["before a checkpoint", "before the record"])
def test_a_process_that_was_taken_for_dead_writes_nothing_more(
    epoch, plain_outcome, monkeypatch, tmp_path
):
    (run,) = runs(GOSSIP)
    other, taken = Claims("other"), []

    def update(_: Any, after: Sequence[Epoch]) -> None:
        if after[0].progress.epoch == epoch and not taken:
            wait_for(lambda: run.checkpoints(tmp_path).epochs()[-1:] == [epoch])
            with monkeypatch.context() as patched:
                patched.setattr(claims, "_TIMEOUT", 0.0)
                taken.append(other.take(run.claims(tmp_path)))

    def sleep(_: float) -> None:
        assert (run.checkpoints(tmp_path).epochs()[-1], run.record(tmp_path)) == (epoch, None)
        taken[0].release()

    monkeypatch.setattr(sweep.EpochProgress, "update", update)
    monkeypatch.setattr(sweep, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=sleep))
    assert "another process has taken it over" in finish([run], tmp_path)
    assert [start["from_epoch"] for start in read(run, tmp_path).provenance] == [0, epoch]
    assert outcome_of(run, tmp_path) == plain_outcome(run)


DIVERGING = 'A = { protocol = "no_communication", learning_rate = 1e30 }'
HEALTHY = 'B = { protocol = "no_communication" }'


def test_a_run_that_diverged_has_no_record_and_the_others_finish(tmp_path):
    wanted, shown = runs(DIVERGING, HEALTHY, seeds=(0, 1)), io.StringIO()
    outlook = run_missing(wanted, tmp_path, Console(file=shown, width=200), runs_at_once=2)
    with pytest.raises(Failed, match="A seed 0, A seed 1: diverged, and has no record") as failed:
        outlook.require_success()
    assert failed.value.exit_code == 1
    assert "A seed 0: diverged" in shown.getvalue()  # at once: time may be up before the others end
    assert [run.label for run in wanted if run.record(tmp_path) is None] == ["A", "A"]


def test_a_run_that_continued_after_diverging_records_that(tmp_path):
    (run,) = runs(DIVERGING, on_nan="continue")
    assert finish([run], tmp_path).count("NaN or infinite since epoch 1") == 1  # for all workers
    assert "nan" in outcome_of(run, tmp_path)
    assert read(run, tmp_path).settings["on_nan"] == "continue"
    (stopped,) = runs(DIVERGING)  # which the report marks
    assert read(stopped, tmp_path).settings["on_nan"] == "continue"


@pytest.mark.parametrize(
    ("action", "on_nan"), [("isolated", "isolate"), ("restarted from worker 1", "restart")]
)
def test_a_record_holds_the_on_nan_action_that_was_taken(action, on_nan, digits, programs):
    (run,) = runs(HEALTHY, on_nan="stop")
    journal = Journal(set_up(run.config, digits, programs), checkpoints=None)
    progress = journal.start()
    journal.faults.append({"action": action})
    assert journal.record(progress, result=None).settings["on_nan"] == on_nan


def test_an_unsupported_on_nan_falls_back_to_that_of_the_row():
    both = runs(HEALTHY, 'C = { protocol = "all_reduce" }', on_nan="isolate")
    assert [run.config.faults.on_nan for run in both] == ["isolate", "stop"]


def test_the_copy_of_a_table_continues_its_runs(tmp_path, monkeypatch):
    table_file.save_copy(table(GOSSIP), tmp_path)
    leave_checkpoints(runs(GOSSIP)[0], tmp_path, monkeypatch)
    copy = tmp_path / "runs" / "tiny" / "tiny.toml"
    earlier = table_file.read(copy)
    (run,) = SweepOptions(backend="vmap").runs(earlier, earlier.rows, [0])
    finish([run], tmp_path)
    assert [start["from_epoch"] for start in read(run, tmp_path).provenance] == [0, 2]


def test_an_invalid_row_is_reported_before_the_first_run(tmp_path, monkeypatch):
    forbid_training(monkeypatch)
    with pytest.raises(ValueError, match=r"^B: --batch-size 7000 takes 1000 examples"):
        finish(runs(GOSSIP, "B = { workers = 7, batch_size = 7000 }"), tmp_path)


def test_finished_runs_are_counted_among_all_while_a_row_is_tuned(tmp_path):
    tiny, shown = table("A = { learning_rate = [0.1, 0.2] }"), io.StringIO()
    write_run(tmp_path, tiny, tiny.rows[0].at((0.1,)), 0.5)
    wanted = functools.partial(SweepOptions(out=tmp_path, backend="vmap").runs, tiny, tiny.rows, [0, 1])
    agenda = sweep.Agenda(lambda: [wanted()], lambda: wanted(guess=True))
    command.train_here(
        SweepOptions(out=tmp_path), agenda, Console(file=shown), should_stop=lambda: True
    )
    assert "1 of 3 runs are there already" in shown.getvalue()


def test_no_run_starts_after_a_stop(tmp_path, monkeypatch):
    forbid_training(monkeypatch)
    outlook = run_missing(runs(GOSSIP), tmp_path, Console(quiet=True), should_stop=lambda: True)
    assert (outlook.has_missing_runs, outlook.failures) == (True, [])


def test_the_record_of_a_healthy_run_serves_every_on_nan(monkeypatch, tmp_path):
    (run,) = runs(HEALTHY, on_nan="isolate")
    finish([run], tmp_path)
    assert read(run, tmp_path).settings["on_nan"] == "stop"
    forbid_training(monkeypatch)
    assert "1 of 1 runs are there already" in finish(runs(HEALTHY), tmp_path)


def test_a_diverged_worker_is_isolated_in_its_own_seed_only(monkeypatch, tmp_path):
    """The other seed matches its own run up to rounding."""
    wanted = runs(HEALTHY, seeds=(0, 1), on_nan="isolate")
    find = faults._nonfinite_workers

    def diverged(setup: Any, progress: Progress) -> list[int]:
        return [2] if (setup.config.training.seed, progress.epoch) == (1, 2) else find(setup, progress)

    watched = faults.watched_epoch

    def nonfinite_once(setup: Any, progress: Progress, *silent: Any) -> Any:
        after, sick_from = watched(setup, progress, *silent)
        return after, sick_from if progress.isolated else np.array([0, 0, 12, 0])

    monkeypatch.setattr(faults, "_nonfinite_workers", diverged)
    monkeypatch.setattr(faults, "watched_epoch", nonfinite_once)
    shown = finish(wanted, tmp_path / "together", together=2)
    assert "worker 2 became NaN or infinite at step 12, in epoch 2: isolated" in shown
    healthy, isolated = (read(run, tmp_path / "together") for run in wanted)
    assert (healthy.settings["on_nan"], isolated.settings["on_nan"]) == ("stop", "isolate")
    finish(wanted[:1], tmp_path / "alone")
    require_alike(healthy, read(wanted[0], tmp_path / "alone"))


def test_a_run_does_not_resume_under_a_new_protocol_revision(tmp_path, monkeypatch):
    (run,) = runs(GOSSIP)
    leave_checkpoints(run, tmp_path, monkeypatch)
    monkeypatch.setitem(vars(SPECS["elastic_gossip"]), "revision", 2)
    with pytest.raises(ValueError, match="the built-in task or protocol has changed"):
        finish([run], tmp_path)
