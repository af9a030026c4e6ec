"""The benchmark of whole commands."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from experiments.bench import commands, finetuning_speed, tables, thesis


def test_a_command_that_fails_is_reported_with_its_cause():
    with pytest.raises(OSError, match="the cause"):
        commands.run(["sh", "-c", "echo the cause; false"], os.environ)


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
