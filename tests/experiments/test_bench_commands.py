"""The benchmark of whole commands."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from experiments.bench import commands, finetuning_speed, tables, thesis


@pytest.mark.slow
def test_the_benchmark_reports_the_overhead_of_a_command_over_training(monkeypatch):
    monkeypatch.setitem(commands.CASES, "tiny", "--dataset quadratic --steps 20 --backend vmap")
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


@pytest.mark.slow
def test_a_row_of_the_thesis_is_timed():
    row = thesis.measure("mnist", width=8, steps=4, repeats=1)
    assert row.first_start > row.step > 0
    assert "mnist" in str(tables.thesis([row]))


@pytest.mark.slow
def test_peak_memory_is_that_of_the_command_and_not_of_its_parent(tmp_path):
    peak, held = tmp_path / "peak", bytearray(200_000_000)
    command = [sys.executable, "-c", commands._WITH_PEAK, str(peak), "true"]
    subprocess.run(command, check=True)
    assert len(held) > int(peak.read_text()) > 0


def test_only_a_command_that_reaches_the_loss_of_trl_is_compared_in_speed():
    rows = ("worse", 10, 2.7), ("TRL", 90, 2.6), ("equal", 30, 2.6)
    said = finetuning_speed.at_equal_loss(
        [finetuning_speed.Outcome(name, SimpleNamespace(seconds=s), loss) for name, s, loss in rows]
    )
    assert "3.0 times" in said
    assert "9.0 times" not in said
