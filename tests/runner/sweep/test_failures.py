"""In one process, a run or a dataset that fails spares the others, and a download holds up no run."""

import io
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from rich.console import Console

from gossip_jax.runner.sweep import command, sweep
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.outlook import Failed
from gossip_jax.runner.tasks.images import published
from tests.support.commands import PATIENCE, wait_for
from tests.support.mirror import Handler, serving
from tests.support.table_text import parse_table

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shallow_mlp")]

SETTINGS = """
[settings]
protocol = "no_communication"
workers = 1
width = 8
epochs = 3
batch_size = 8
validation_examples = 4
[rows]
"""
BOTH = 'A = { dataset = "mnist" }\nB = { dataset = "fashion_mnist" }'


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    with serving(tmp_path / "mirror", monkeypatch) as server:
        yield server


@pytest.fixture
def train(tmp_path):
    """Trains rows in a thread, as a notebook may. Returns the outlook and the finished rows."""

    def train(rows=BOTH, deadline=float("inf"), **flags):
        table = parse_table("t", SETTINGS + rows)
        flags = {"download": True, "data_dir": tmp_path / "data"} | flags
        options = SweepOptions(out=tmp_path, backend="vmap", **flags)
        runs = options.runs(table, table.rows, range(options.seeds))
        agenda = sweep.Agenda(lambda: [runs], lambda: runs, is_by_priority=True)
        with ThreadPoolExecutor(1) as thread:
            console = Console(file=io.StringIO())
            outlook = thread.submit(command.train_here, options, agenda, console, deadline).result()
        return outlook, [f"{run.label}{run.seed}" for run in runs if run.has_record(tmp_path)]

    return train


def error_of(outlook):
    with pytest.raises(Failed) as failed:
        outlook.require_success()
    return failed.value.exit_code, str(failed.value)


@pytest.mark.parametrize(
    ("error", "code", "together"), [(TypeError("a bug"), 1, 1), (MemoryError("full"), 2, 2)]
)
def test_a_run_that_fails_spares_the_others(error, code, together, train, mirror, monkeypatch):
    of_table = sweep.Run.of_table

    def fail_seed_0(setups, *rest):
        if setups[0].config["seed"] == 0:
            raise error
        return of_table(setups, *rest)

    monkeypatch.setattr(sweep.Run, "of_table", fail_seed_0)
    outlook, done = train('A = { dataset = "mnist" }', seeds=2, runs_at_once=together)
    found, message = error_of(outlook)
    assert (done, found, message[:10], str(error) in message) == (["A1"], code, "A seed 0: ", True)


def test_a_run_that_another_host_has_just_finished_is_not_trained_again(train, mirror, monkeypatch):
    def cached(path, *rest, stat=os.stat, **options):
        if str(path).endswith("seed-0.json"):
            raise FileNotFoundError(path)
        return stat(path, *rest, **options)

    train(row := 'A = { dataset = "mnist" }')
    monkeypatch.setattr(os, "stat", cached)
    monkeypatch.delattr(sweep.Run, "of_table")
    outlook, _ = train(row)
    assert (outlook.has_missing_runs, outlook.failures) == (False, [])


def test_a_dataset_that_is_missing_stops_only_its_rows(train, mirror, tmp_path):
    with pytest.raises(ValueError, match="--download"):  # if no row has data, nothing begins
        train(download=False)
    published.download("fashion_mnist", tmp_path / "data")
    outlook, done = train(download=False)
    code, message = error_of(outlook)
    assert (done, code, message[:19]) == (["B0"], 2, "the runs on mnist: ")


def test_a_failed_download_stops_only_its_rows_and_none_is_made_for_finished_ones(train, mirror):
    mirror.answer = lambda to, content: to.send_error(503) if "/mnist" in to.path else to.send(content)
    outlook, done = train()
    code, message = error_of(outlook)
    assert (done, code, "HTTP 503" in message) == (["B0"], 2, True)
    mirror.answer, mirror.requested = Handler.send, []
    outlook, done = train(data_dir=mirror.root.with_name("other"))
    assert (done, outlook.failures) == (["A0", "B0"], [])
    assert {path.split("/")[1] for path in mirror.requested} == {"mnist"}


def test_a_row_that_does_not_fit_its_downloaded_data_spares_the_others(train, mirror):
    outlook, done = train('A = { dataset = "mnist", batch_size = 800 }\nB = { dataset = "mnist" }')
    assert (done, error_of(outlook)[1][:26]) == (["B0"], "A seed 0: --batch-size 800")


def test_a_later_row_trains_during_a_download_and_gives_way_after_it(train, mirror, monkeypatch):
    has_begun, epochs, threads = threading.Event(), [], []

    def answer(to, content):
        if "/mnist" in to.path:
            has_begun.wait(PATIENCE)
        to.send(content)

    def download(*arguments, download=published.download):
        threads.append(threading.current_thread())
        return download(*arguments)

    def update(shown, _):
        epochs.append(shown._label[0])
        has_begun.set()
        wait_for(lambda: [thread.is_alive() for thread in threads] == [False, False])

    mirror.answer = answer
    monkeypatch.setattr(published, "download", download)
    monkeypatch.setattr(sweep.EpochProgress, "update", update)
    assert train()[1] == ["A0", "B0"]
    order = "".join(epochs)  # B may end its second epoch before it looks
    assert order in ("BAAABB", "BBAAAB")


def test_a_stalled_download_ends_at_the_deadline_as_a_failure(train, mirror, monkeypatch):
    now, has_asked = [0.0], threading.Event()

    def sleep(_):
        assert has_asked.wait(PATIENCE)
        now[0] = 10.0

    mirror.answer = lambda to, _: (has_asked.set(), is_over.wait(PATIENCE))
    is_over = threading.Event()
    monkeypatch.setattr(sweep, "time", SimpleNamespace(monotonic=lambda: now[0], sleep=sleep))
    try:
        outlook, done = train('A = { dataset = "mnist" }', deadline=5.0)
    finally:
        is_over.set()
    code, message = error_of(outlook)
    assert (done, code, "the time ended before the download" in message) == ([], 2, True)
