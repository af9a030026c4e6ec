"""What a checkpoint needs of its file system, and what survives a loss of power."""

import errno
import os
import shutil
from pathlib import Path

import numpy as np
import pytest

from gossip_jax.runner.storage.checkpoints import Checkpoints
from tests.support.stored import save

RUN = ["--dataset", "quadratic", "--backend", "vmap", "--epochs", "2", "--checkpoint-every", "1"]


def test_a_checkpoint_is_flushed_then_renamed_and_only_then_is_an_older_one_deleted(
    tmp_path, monkeypatch
):
    checkpoints, events = Checkpoints(tmp_path / "checkpoints"), []
    for epoch in (1, 2):
        save(checkpoints, epoch, {"x": np.ones(3)}, {})

    def record(module, name):
        original = getattr(module, name)

        def call(path, *others, **keywords):
            events.append((name, Path(path).name))
            return original(path, *others, **keywords)

        monkeypatch.setattr(module, name, call)

    def content(status):
        return status.st_ino, status.st_size

    for module, name in ((os, "replace"), (os, "rename"), (shutil, "rmtree")):
        record(module, name)
    monkeypatch.setattr(os, "fsync", lambda file: events.append(content(os.fstat(file))))
    save(checkpoints, 3, {"x": np.ones(3)}, {})
    commit, folder = events.index(("replace", "3.unfinished")), checkpoints.path / "3"
    assert {*events[:commit]} == {content(path.stat()) for path in [folder, *folder.iterdir()]}
    parents = [path.stat().st_ino for path in (checkpoints.path, tmp_path)]
    assert [inode for inode, _ in events[commit + 1 : -2]] == parents
    assert events[-2:] == [("rename", "1"), ("rmtree", "1.old.unfinished")]


def test_a_failed_flush_commits_and_deletes_nothing(tmp_path, monkeypatch):
    checkpoints = Checkpoints(tmp_path)
    for epoch in (1, 2):
        save(checkpoints, epoch, {"x": np.ones(3)}, {})

    def fail(file):
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match=r"3 cannot be written: .*quota"):
        save(checkpoints, 3, {"x": np.ones(3)}, {})
    assert sorted(os.listdir(tmp_path)) == ["1", "2"]


def test_a_mount_that_cannot_rename_folders_is_refused_before_training(
    train_cli, tmp_path, monkeypatch
):
    replace = os.replace

    def files_only(source, target):
        if os.path.isdir(source):
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        replace(source, target)

    with monkeypatch.context() as mounted:
        mounted.setattr(os, "replace", files_only)
        code, _, message = train_cli(*RUN, "--out", tmp_path / "run")
    assert code == 2
    assert "--rename-dir-limit" in message
    assert os.listdir(tmp_path / "run") == [".lock"]


def test_a_mount_that_reports_no_free_space_is_written(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((512, 512, *[0] * 7, 255)))
    save(Checkpoints(tmp_path), 1, {"x": np.ones(3)}, {})
    assert Checkpoints(tmp_path).epochs() == [1]


@pytest.mark.slow
def test_the_checkpoints_may_be_a_link_to_another_disk(train_cli, tmp_path, monkeypatch):
    run, other = tmp_path / "run", tmp_path / "other"
    run.mkdir()
    other.mkdir()
    (run / "checkpoints").symlink_to(other)
    replace = os.replace

    def within_a_disk(*paths):
        if len({Path(path).resolve().is_relative_to(other) for path in paths}) > 1:
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        replace(*paths)

    for name in ("replace", "rename"):
        monkeypatch.setattr(os, name, within_a_disk)
    assert train_cli(*RUN, "--out", run)[0] == 0
    assert train_cli("--resume", run, "--epochs", "4")[0] == 0
    assert Checkpoints(other).epochs()[-2:] == [3, 4]


def test_a_checkpoint_is_moved_to_a_mount_without_modes_and_times(tmp_path, monkeypatch):
    checkpoints, share, rename = Checkpoints(tmp_path / "here"), tmp_path / "share", os.rename
    save(checkpoints, 1, {"x": np.ones(3)}, {"note": 7})
    share.mkdir()

    def within_a_disk(*paths):
        if len({Path(path).is_relative_to(share) for path in paths}) > 1:
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        rename(*paths)

    def refuse(*_, **__):
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    with monkeypatch.context() as mounted:
        for name, function in (("rename", within_a_disk), ("chmod", refuse), ("utime", refuse)):
            mounted.setattr(os, name, function)
        checkpoints.move("1", share)
    assert (checkpoints.epochs(), Checkpoints(share).open(1).notes) == ([], {"note": 7})
