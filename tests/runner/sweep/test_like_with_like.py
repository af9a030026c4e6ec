"""A table's rows get one default optimizer, and its tuning seed counts only if it is named."""

import dataclasses

import pytest

from gossip_jax.runner.report import lines
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.sweep import defaults, table_file
from gossip_jax.runner.sweep.options import SweepOptions
from tests.support.fabricated import pages_of, write_choices, write_run
from tests.support.scalar import run_table
from tests.support.table_text import parse_table


def require_equal_defaults(table, out):
    return defaults.require_equal_defaults(table, SweepOptions(out=out), lambda config: config["steps"])


def beside_local_sgd(row, settings=""):
    rows = f'A = {{ protocol = "local_sgd" }}\nB = {{ {row} }}'
    return parse_table("t", f"[settings]\nepochs = 1\nperiod = 4\n{settings}\n[rows]\n{rows}")


@pytest.mark.parametrize(
    ("row", "settings", "named"),
    [
        ('protocol = "slowmo"', "", "learning_rate"),
        ('protocol = "diloco"', "learning_rate = [0.1, 0.2]", "momentum"),
        ('protocol = "noloco"', "momentum = 0.9", "learning_rate"),
        ('protocol = "slowmo"', 'optimizer = ["rmsprop", "sgd"]', "learning_rate"),
        ('protocol = "quasi_global_momentum"', "", "learning_rate"),
    ],
)
def test_rows_with_different_default_optimizers_are_refused(row, settings, named, tmp_path):
    with pytest.raises(ValueError, match=f"different optimizers by default: {named} is"):
        require_equal_defaults(beside_local_sgd(row, settings), tmp_path)


@pytest.mark.parametrize(
    ("row", "settings"),
    [
        ('protocol = "slowmo"', "learning_rate = 0.1\nmomentum = 0.5"),
        ('protocol = "slowmo", learning_rate = 0.1, momentum = 0.5', ""),
        ('protocol = "diloco"', 'optimizer = "rmsprop"'),
        ('protocol = "quasi_global_momentum"', "learning_rate = 0.1"),
        ('protocol = "diloco", dataset = "text"', "dataset = 'text'"),
    ],
)
def test_named_or_equal_optimizers_are_accepted(row, settings, tmp_path):
    assert require_equal_defaults(beside_local_sgd(row, settings), tmp_path) == []


def test_the_refusal_comes_before_anything_is_stored(tmp_path):
    with pytest.raises(ValueError, match="different optimizers"):
        run_table(tmp_path, {name: {"protocol": name, "period": 5} for name in ("local_sgd", "slowmo")})
    assert not [*tmp_path.iterdir()]


def test_a_table_that_began_with_different_defaults_continues_and_says_so(tmp_path):
    table = beside_local_sgd('protocol = "slowmo"')
    for row in table.rows:
        write_run(tmp_path, table, row, 0.5)
    table_file.save_copy(table, tmp_path)
    assert len(require_equal_defaults(table, tmp_path)) == 1
    assert "Warning: the rows get different optimizers" in pages_of(tmp_path, table)


@pytest.mark.parametrize("seeds", [(5, 6), (0, 5, 6)])
def test_the_tuning_seed_counts_only_if_it_is_named(seeds, tmp_path):
    table = parse_table("t", "[settings]\nepochs = 1\n[rows]\nA = { learning_rate = [0.1, 1.0] }")
    table_file.save_copy(dataclasses.replace(table, seeds=seeds), tmp_path)
    write_choices(tmp_path, table, *table.rows)
    for seed in (5, 6):
        write_run(tmp_path, table, table.rows[0].at((1.0,)), 0.25, seed)
    results = Results.of_folder(tmp_path)
    assert tuple(line["seed"] for line in lines.runs(results)) == seeds
    assert [line["seed"] for line in lines.trials(results)] == [0, 0, 5, 6]
