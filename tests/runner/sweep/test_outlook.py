"""The time left for a table, and the display of its running rows."""

import io
import itertools
from types import SimpleNamespace

from rich.console import Console

from gossip_jax.runner.run import display
from gossip_jax.runner.run.display import RunsProgress, Status
from gossip_jax.runner.sweep.outlook import Ended, Entry, Expected, Failure, Outlook, Training


def training(run, whole, left):
    return Training(run.row, [run], Status("epoch", 1, 2, "", (whole, left)))


def test_a_run_is_timed_by_its_row_or_else_by_its_group(tmp_path):
    rows = [("mnist", "A"), ("mnist", "B"), ("mnist", "A"), ("mnist", "C"), ("cifar10", "A")]
    runs = [Entry(tmp_path / str(number), *row) for number, row in enumerate(rows)]
    outlook = Outlook(processes=2)
    outlook.add(Expected(runs))
    assert outlook.summary() == "0 of 5 runs are done"
    outlook.add(training(runs[0], 100, 60), 0)
    outlook.add(training(runs[1], 200, 170), 1)
    untimed = ", without the runs that are not timed yet: 1 of cifar10"
    # (60 + 170 + 100 + 150) / 2
    assert outlook.summary() == f"0 of 5 runs are done; the rest takes about 0:04:00{untimed}"
    for run in (runs[0], *runs[2:]):
        run.record.touch()
    outlook.add(Ended(), 0)
    assert outlook.summary() == "4 of 5 runs are done; the rest takes about 0:02:50"  # by one process


def test_a_failure_stands_until_its_run_trains_elsewhere(tmp_path):
    run, outlook = Entry(tmp_path / "0", "mnist", "A"), Outlook()
    first, second = (Failure("A", [run], cause, 1) for cause in ("a full GPU", "a bug"))
    for event, standing in ((first, [first]), (training(run, 9, 8), []), (second, [second])):
        outlook.add(event)
        assert outlook.failures == standing


def test_a_terminal_shows_each_run_and_the_summary(monkeypatch):
    monkeypatch.setattr(display, "time", SimpleNamespace(monotonic=itertools.count().__next__))
    screen = io.StringIO()
    console = Console(file=screen, force_terminal=True, width=80, _environ={"TERM": "xterm"})
    with RunsProgress(console) as shown:
        runs = [("[bold]A seed 0", Status("epoch", 3.5, 20, "loss 0.5", None)), ("B seed 1", None)]
        shown.show(runs, lambda: "1 of 9 runs are done")
    for text in ("[bold]A seed 0", "epoch 3/20", "loss 0.5", "B seed 1", "1 of 9 runs are done"):
        assert text in screen.getvalue()
