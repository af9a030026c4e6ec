"""The order of runs within a time budget, and the input that the command refuses."""

import functools

import pytest

from experiments import reproduce
from experiments import tables as named_tables
from gossip_jax.runner.sweep.planned_run import PlannedRun
from tests.support.fabricated import write_choices, write_run

MNIST = ("mnist_protocols", "mnist_alpha", "mnist_pairing", "mnist_period")


def planned(tmp_path, *tables: str, **options) -> list[list[PlannedRun]]:
    """The stages before anything has been run."""
    wanted = [named_tables.load(name) for name in tables]
    wanted = wanted or [table for table in named_tables.load_all() if table.is_from_thesis]
    chosen = reproduce.Options(minutes=1.0, out=tmp_path, **options)
    return list(reproduce.stages(chosen, wanted))


@pytest.mark.slow
def test_one_seed_of_each_table_comes_first_and_then_the_rows_of_claims(tmp_path):
    one_seed, first, undecided, all_seeds = planned(tmp_path, *MNIST)
    assert [run.label for run in one_seed[:20]] == [
        row.label for row in named_tables.load(MNIST[0]).rows
    ]
    seeds = [run.config.training.seed for run in first]
    assert seeds == sorted(seeds)
    assert {*seeds} == {0, 1, 2}
    labels = [run.label for run in first if run.config.training.seed == 0]
    assert labels[:7] == [
        *("AR-4", "EG-4-0.125", "EG-4-0.031", "GS-4-0.031", "EG-4-0.002", "GS-4-0.002", "EG-8-0.031")
    ]
    # The rows that vary α (one with 0.5 is also in the main table), and the pairings.
    assert labels[7:] == [
        *("EG-4-0.0312-0.05", "EG-4-0.0312-0.95", "EG-4-0.0005-0.05", "EG-4-0.0005-0.50"),
        *("EG-4-0.0005-0.95", "EG-8-0.0005-0.05", "EG-8-0.0005-0.50"),
        *("EG-4-0.031-pairing", "EG-4-0.002-pairing"),
    ]
    assert {run.config.training.seed for run in undecided} == {0, 1, 2, 3, 4}
    assert {run.label for run in undecided} == {*labels}  # as nothing is decided yet
    assert {run.config.training.seed for run in one_seed} == {0}
    names = [(run.group, run.name) for run in one_seed]
    assert len(set(names)) == len(names) == 36  # the distinct rows of these tables
    assert len(all_seeds) == 5 * 36


@pytest.mark.slow
def test_a_grid_is_tried_before_the_other_seeds(tmp_path):
    table = named_tables.load("topologies")
    one_seed, *_, all_seeds = planned(tmp_path, table.name)
    assert one_seed == all_seeds
    tried = [
        (run.label, run.config.optimization.learning_rate, run.config.training.seed) for run in one_seed
    ]
    assert tried == [(row.label, rate, 0) for row in table.rows for (rate,) in row.choices]
    for row in table.rows:
        write_choices(tmp_path, table, row)
    *_, all_seeds = planned(tmp_path, table.name)
    best = {row.label: max(row.choices) for row in table.rows}
    assert {run.label: (run.config.optimization.learning_rate,) for run in all_seeds} == best
    assert len(all_seeds) == sum(len(row.choices) + 4 for row in table.rows)  # with five seeds


def test_a_claim_that_is_decided_asks_for_no_more_seeds(tmp_path):
    table = named_tables.load("mnist_protocols")
    for row in table.select(["EG-4-0.125", "EG-4-0.002", "EG-4-0.031", "EG-8-0.031"]):
        for seed in range(3):
            accuracy = 0.98 - (0.01 if "0.002" in row.label or "EG-8" in row.label else 0)
            write_run(tmp_path, table, row, accuracy + 1e-4 * seed, seed)
    *_, undecided, _ = planned(tmp_path, "mnist_protocols")
    # Claim 4 holds, so that EG-8-0.031 and EG-4-0.125 are not asked for.
    assert {run.label for run in undecided} == {
        *("AR-4", "EG-4-0.031", "GS-4-0.031", "EG-4-0.002", "GS-4-0.002")
    }


@pytest.mark.slow
def test_cifar10_comes_after_mnist_within_each_seed_and_before_the_next_seed(tmp_path):
    stages = planned(tmp_path)
    for stage in stages:
        order = [(run.seed, ["mnist", "cifar10_thesis"].index(run.group)) for run in stage]
        assert order == sorted(order)
        assert {group for _, group in order} == {0, 1}
    assert len({run.seed for run in stages[-1]}) == 5


@pytest.mark.slow
def test_no_run_is_planned_twice(tmp_path):
    *_, runs = planned(tmp_path, seeds=2)
    assert len(runs) == 2 * (34 + 9)  # the distinct rows of the MNIST tables, and CIFAR-10's
    assert len({(run.group, run.name, run.config.training.seed) for run in runs}) == len(runs)


@pytest.fixture
def run_command(called, tmp_path):
    """Runs the command in this process, with results in tmp_path: (exit code, stdout, stderr)."""
    return functools.partial(called, reproduce.main, "--out", tmp_path / "results")


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--minutes", "0"], "--minutes must be positive"),
        (["--minutes", "nan"], "--minutes must be positive"),
        (["--minutes", "1", "--tables", "nowhere"], "no table 'nowhere'"),
        (["--minutes", "1", "--seeds", "0"], "--seeds must be a whole number"),
        (["--minutes", "1", "--seeds", "1000000000"], "--seeds must be 1000 or less"),
        (["--minutes", "1", "--epochs", "0"], "--epochs must be a whole number"),
        (["--minutes", "1", "--train-examples", "2564"], "a multiple of that; got 2564"),
        (["--minutes", "1", "--tables", "mnist_alpha", "--data-dir", "/nowhere"], "/nowhere"),
    ],
)
def test_bad_input_gets_a_message(arguments, message, run_command):
    code, _, errors = run_command(*arguments)
    assert code == 2
    (line,) = errors.splitlines()
    assert line.startswith("error: ")
    assert message in line


@pytest.mark.slow
def test_the_command_runs_missing_rows_and_ends_with_a_table(run_command, monkeypatch, tmp_path):
    (tmp_path / "tables").mkdir()
    (tmp_path / "tables" / "tiny.toml").write_text(
        'title = "Tiny"\ngroup = "tiny"\n'
        '[settings]\ndataset = "digits"\nwidth = 8\nepochs = 1\n[rows]\n'
        'A = { protocol = "all_reduce", published = { rank0 = 0.5 } }\n'
    )
    monkeypatch.setattr(named_tables, "DIRECTORY", tmp_path / "tables")
    minutes = ["--minutes", "10", "--backend", "vmap"]
    code, shown, _ = run_command(*minutes, "--seeds", "2")
    assert code == 0
    assert "Tiny" in shown
    assert "50.00" in shown  # the published accuracy, in percent
    assert shown.splitlines()[-1].startswith("2 of 2 runs are done")
    code, shown, _ = run_command(*minutes, "--seeds", "3")
    assert "2 of 3 runs are there already" in shown
    assert shown.splitlines()[-1].startswith("3 of 3 runs are done")
