"""An export that is stopped leaves no weights behind for good."""

import os
import signal
from pathlib import Path

import pytest

from gossip_jax.runner.storage import export


def write(path):
    with export.staged_beside(path) as staged:
        staged.write_text("weights")


def write_and_get_a_signal(arguments):
    path, number = arguments
    with export.staged_beside(Path(path)) as staged:
        staged.write_text("half")
        signal.raise_signal(int(number))


def stopped(fork, path, number):
    return fork(write_and_get_a_signal, [str(path), str(int(number))]).wait()


@pytest.mark.slow
def test_a_terminated_export_deletes_its_files(fork, tmp_path):
    assert stopped(fork, tmp_path / "disk" / "model", signal.SIGTERM) == 128 + signal.SIGTERM
    assert not os.listdir(tmp_path / "disk")


@pytest.mark.slow
def test_what_a_killed_export_left_is_named_by_another_and_deleted_by_the_same(fork, tmp_path, capsys):
    stopped(fork, (disk := tmp_path / "disk") / "model", signal.SIGKILL)
    (left,) = os.listdir(disk)
    write(disk / "other")
    assert left in capsys.readouterr().err
    write(disk / "model")
    assert sorted(os.listdir(disk)) == ["model", "other"]


def test_a_running_export_is_left_alone(tmp_path, capsys):
    handler = signal.getsignal(signal.SIGTERM)
    with export.staged_beside(tmp_path / "model") as staged:
        staged.write_text("slow")
        write(tmp_path / "model")
    assert (tmp_path / "model").read_text() == "slow"
    assert (capsys.readouterr().err, signal.getsignal(signal.SIGTERM)) == ("", handler)
