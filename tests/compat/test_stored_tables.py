"""Results folders of earlier releases, which have no copy of their table, are read and extended."""

import shutil
from pathlib import Path

import pytest

from experiments import tables
from gossip_jax.cli import table
from gossip_jax.runner.report.results import Results


@pytest.mark.slow
def test_every_record_of_this_project_belongs_to_a_row():
    results = Results.of_folder(Path(__file__).parents[2] / "results", tables.load_all())
    assert results.unused == []
    (mnist,) = (one for one in results.tables if one.name == "mnist_protocols")
    full, *_ = results.runs(mnist, *mnist.select(["EG-4-0.031"]))
    assert full.scores("rank0").mean() == pytest.approx(0.9861, abs=5e-5)


@pytest.mark.parametrize(
    ("folder", "file", "row"),
    [
        ("stored_dd224de/table", "stored_dd224de/stored.toml", "Elastic"),
        ("stored_066dd9d/shared_0.1.0", "stored_066dd9d/tables/period.toml", "AR"),
    ],
)
def test_a_stored_record_is_reported_and_not_trained_again(folder, file, row, shared, called, tmp_path):
    out = shutil.copytree(shared / "compat" / folder, tmp_path / "out")
    without_table = Results.of_folder(out)
    assert len(without_table.of(*without_table.tables)) == len(without_table.records) > 1
    code, shown, _ = called(table.main, shared / "compat" / file, "--out", out, "--rows", row)
    assert (code, "1 of 1 runs are there already" in shown) == (0, True)
    with_copy = Results.of_folder(out)
    assert row in [runs.row.label for runs in with_copy.of(with_copy.tables[0])]
