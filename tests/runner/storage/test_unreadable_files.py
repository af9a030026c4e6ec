"""Unreadable files are not treated as damaged: the command stops, says why, and changes nothing.

The cases are missing permissions, I/O errors, and file systems that are unmounted or full.
"""

import contextlib
import ctypes
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.planned_run import PlannedRun
from gossip_jax.runner.tasks.images import datasets
from tests.support.skips import import_if_built
from tests.support.table_text import parse_table

FLAGS = ["--width", "8", "--epochs", "3", "--p", "0.5", "--backend", "vmap"]
FLAGS += ["--checkpoint-every", "1"]
CAPABILITY_VERSION_3, CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH = 0x20080522, 1, 2
DENIED, BROKEN = "Permission denied", "Input/output error"


@contextlib.contextmanager
def unprivileged() -> Iterator[None]:
    """Drops the capabilities with which root ignores permissions, in this thread and new ones.

    Another user could not read a clone in a private directory, such as root's home.
    """
    if os.geteuid():
        yield
        return
    libc = ctypes.CDLL(None)
    header = (ctypes.c_uint32 * 2)(CAPABILITY_VERSION_3, 0)
    sets = (ctypes.c_uint32 * 6)()  # see capget(2)
    assert libc.capget(header, sets) == 0
    effective = sets[0]
    sets[0] &= ~(1 << CAP_DAC_OVERRIDE | 1 << CAP_DAC_READ_SEARCH)
    assert libc.capset(header, sets) == 0
    try:
        yield
    finally:
        sets[0] = effective
        assert libc.capset(header, sets) == 0


@pytest.fixture
def stopped(tmp_path, trained) -> Path:
    """A run that stopped between its last epoch and its result."""
    out = trained(tmp_path / "run", *FLAGS)
    (out / "result.json").unlink()
    return out


def contents(directory: Path) -> dict[str, Any]:
    """The bytes of every file except the lock, and the name of every directory and link."""
    return {
        str(path.relative_to(directory)): path.read_bytes()
        if path.is_file() and not path.is_symlink()
        else None
        for path in directory.rglob("*")
        if path.name != ".lock"
    }


def forbid(path: Path) -> Callable[[], None]:
    mode = path.stat().st_mode
    path.chmod(0)
    return lambda: path.chmod(mode)


def first_file(out: Path) -> Path:
    return max((out / "checkpoints" / "3").rglob("*"), key=lambda p: p.is_file() * p.stat().st_size)


@pytest.mark.parametrize(
    "of",
    [
        lambda out: out / "checkpoints",
        lambda out: out / "checkpoints" / "3",
        lambda out: out / "checkpoints" / "3" / "xxh128.json",
        first_file,
        lambda out: out / "config.json",
    ],
    ids=["all", "checkpoint", "checksums", "arrays", "config"],
)
@pytest.mark.slow
def test_an_unreadable_file_stops_resuming_and_changes_nothing(of, stopped, train_cli):
    before, path = contents(stopped), of(stopped)
    allow = forbid(path)
    with unprivileged():
        code, shown, message = train_cli("--resume", str(stopped))
    allow()
    assert code == 2
    assert f"{path}: {DENIED}" in message
    assert "cannot be read" in message
    assert "damaged" not in shown + message
    assert contents(stopped) == before
    with unprivileged():
        assert train_cli("--resume", str(stopped))[0] == 0
    assert (stopped / "result.json").exists()


@pytest.mark.slow
def test_an_io_error_is_not_damage(stopped, train_cli):
    file = first_file(stopped)
    shutil.move(file, stopped.parent / "moved")
    file.symlink_to("/proc/self/mem")  # of which no byte can be read
    before = contents(stopped)
    code, shown, message = train_cli("--resume", str(stopped))
    assert code == 2
    assert f"{file}: {BROKEN}; nothing was changed" in message
    assert "damaged" not in shown + message
    assert contents(stopped) == before


@pytest.mark.slow
def test_an_unreadable_checkpoint_is_not_skipped(stopped, train_cli):
    """A damaged checkpoint also stays in place if the previous one is unreadable."""
    first_file(stopped).write_bytes(b"")
    before = contents(stopped)
    allow = forbid(stopped / "checkpoints" / "2" / "xxh128.json")
    with unprivileged():
        code, _, message = train_cli("--resume", str(stopped))
    allow()
    assert code == 2
    assert f"2/xxh128.json: {DENIED}" in message
    assert contents(stopped) == before


def mount(*arguments: str) -> None:
    try:
        subprocess.run(["mount", *arguments], check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("needs the right to mount a file system")


@pytest.mark.slow
@pytest.mark.parametrize(
    "how",
    [
        "unmounted",
        "dangling",
        "gone",
    ],
)
def test_unmounted_checkpoints_stop_resuming_until_they_are_back(how, stopped, train_cli):
    checkpoints, store = stopped / "checkpoints", stopped.parent / "store"
    metrics = (stopped / "metrics.jsonl").read_bytes()
    checkpoints.rename(store)
    if how == "unmounted":
        checkpoints.mkdir()
        mount("--bind", str(store), str(checkpoints))
        subprocess.run(["umount", str(checkpoints)], check=True)
    elif how == "dangling":
        checkpoints.symlink_to(stopped.parent / "mnt")
    before, kept = contents(stopped), contents(store)
    code, _, message = train_cli("--resume", str(stopped))
    assert code == 2
    assert str(checkpoints) in message
    assert "othing was changed" in message
    assert (contents(stopped), contents(store)) == (before, kept)
    if how == "unmounted":
        mount("--bind", str(store), str(checkpoints))
    elif how == "dangling":
        store.rename(stopped.parent / "mnt")
    else:
        store.rename(checkpoints)
    try:
        assert train_cli("--resume", str(stopped))[0] == 0
    finally:
        if how == "unmounted":
            subprocess.run(["umount", str(checkpoints)], check=True)
    assert (stopped / "metrics.jsonl").read_bytes() == metrics


@pytest.mark.slow
def test_a_damaged_checkpoint_is_renamed_after_the_next_save(stopped, train_cli):
    first_file(stopped).write_bytes(b"torn")
    before = contents(stopped)
    assert train_cli("--resume", str(stopped))[0] == 0
    after = contents(stopped)
    for name, content in before.items():
        kept = name.replace("checkpoints/3", "checkpoints/3.damaged")
        assert kept in after
        if kept != name:
            assert after[kept] == content
    assert Checkpoints(stopped / "checkpoints").epochs()[-2:] == [2, 3]


@pytest.mark.slow
def test_resuming_changes_no_file_until_a_new_checkpoint_is_saved(stopped, train_cli, monkeypatch):
    for epoch in (2, 3):
        (stopped / "checkpoints" / str(epoch) / "arrays.bin").write_bytes(b"torn")
    (stopped / "result.json").write_text("{}")
    before = contents(stopped)
    full = OSError(28, "No space left on device")

    def fail(*_: Any, **__: Any) -> None:
        raise full

    monkeypatch.setattr("gossip_jax.runner.storage.checkpoint_files._require_space", fail)
    code, _, message = train_cli("--resume", str(stopped), "--epochs", "4")
    assert code == 2
    assert "cannot be written" in message
    assert contents(stopped) == before


def planned(settings: str = "") -> PlannedRun:

    text = f'title = "T"\ngroup = "t"\n[settings]\nwidth = 8\nepochs = 2\n{settings}[rows]\nA = {{}}\n'
    table = parse_table("t", text)
    (only,) = SweepOptions(backend="vmap").runs(table, table.rows, [0])
    return only


@pytest.mark.parametrize("what", ["file", "directory"])
def test_an_unreadable_record_is_not_run_again(what, tmp_path):
    path = planned().record_path(tmp_path)
    path.parent.mkdir(parents=True)
    path.write_text("{}")
    allow = forbid(path if what == "file" else path.parent)
    with unprivileged(), pytest.raises(OSError, match=rf"{DENIED}: '{path}'"):
        planned().record(tmp_path)
    allow()


@pytest.fixture
def mnist(shared, tmp_path) -> Path:
    import_if_built("tensorflow_datasets")
    """A copy for --data-dir; only the requested examples are read."""
    copy = tmp_path / "mnist" / "3.0.1"
    shutil.copytree(shared / "data" / "tfds" / "mnist" / "3.0.1", copy, copy_function=shutil.copyfile)
    copy.chmod(0o755)  # the original may be read-only
    return copy


@pytest.mark.parametrize("what", ["mnist", "mnist/3.0.1", "mnist/3.0.1/features.json", "records"])
def test_a_dataset_without_read_permission_is_not_reported_as_damaged(what, mnist, tmp_path):
    (test_records,) = mnist.glob("mnist-test*")
    path = test_records if what == "records" else tmp_path / what
    allow = forbid(path)
    with unprivileged(), pytest.raises(OSError, match=rf"{path}.*: {DENIED}; nothing was changed"):
        datasets.load("mnist", tmp_path)
    allow()


def test_an_io_error_of_a_dataset_is_not_called_damage(mnist, tmp_path):
    (records,) = mnist.glob("mnist-train*")
    records.unlink()
    records.symlink_to("/proc/self/mem")
    with pytest.raises(OSError, match=rf"{records}: {BROKEN}; nothing was changed"):
        datasets.load("mnist", tmp_path)


def test_a_dataset_in_another_format_is_reported_as_such(mnist, tmp_path):
    info = mnist / "dataset_info.json"
    info.write_text(info.read_text().replace('"array_record"', '"riegeli"'))
    for path in mnist.glob("mnist-*"):
        path.rename(path.with_name(path.name.replace("array_record", "riegeli")))
    with pytest.raises(ValueError, match=r"is prepared as riegeli") as error:
        datasets.load("mnist", tmp_path)
    assert not re.search("damaged|delete", str(error.value), re.IGNORECASE)
    assert "--file_format=array_record" in str(error.value)
