"""One process at a time holds a run, and a dead one's claim ends, also on a network file system."""

import errno
import io
import itertools
import json
import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from gossip_jax.runner.sweep import claims
from gossip_jax.runner.sweep.claims import ClaimLost, Claims
from tests.support.commands import wait_for
from tests.support.races import after_each_look


@pytest.fixture(autouse=True)
def without_heartbeats_or_pauses(monkeypatch):
    monkeypatch.setattr(claims.Claim, "_beat", lambda _: None)
    monkeypatch.setattr(claims, "time", SimpleNamespace(sleep=lambda _: None))


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "seed-0.claims"


@pytest.fixture
def clock(monkeypatch):
    now = SimpleNamespace(value=0.0)
    monkeypatch.setattr(claims, "awake_clock", SimpleNamespace(seconds=lambda: now.value))
    return now


@pytest.fixture
def take_and_die(monkeypatch, folder):
    """Leaves the claim of a process that has ended, and that its parent has not waited for."""
    with subprocess.Popen(["true"]) as process:
        wait_for(lambda: not claims._is_running(process.pid))

        def take(machine=None):
            with monkeypatch.context() as patched:
                patched.setattr(os, "getpid", lambda: process.pid)
                if machine:
                    patched.setattr(claims, "_machine", lambda: machine)
                return Claims("dead").take(folder)

        yield take


def soon(observer, folder):
    """Takes a claim within a few polls."""
    return next(filter(None, (observer.take(folder) for _ in range(3))))


def test_of_processes_that_claim_a_run_at_once_one_gets_it(folder):
    barrier = threading.Barrier(8)

    def take(number):
        barrier.wait()
        return Claims(str(number)).take(folder)

    with ThreadPoolExecutor(8) as threads:
        for _ in range(12):  # past claim 10, which sorts before 2 as a text
            (claim,) = filter(None, threads.map(take, range(8)))
            assert claim.is_held
            claim.release()


def test_the_run_of_a_dead_process_of_this_host_is_free_at_once(take_and_die, clock, folder):
    dead = take_and_die()
    assert Claims("next").take(folder).is_held
    assert not dead.is_held


def test_another_host_keeps_its_run_while_its_content_changes(take_and_die, clock, folder):
    remote, here = take_and_die(machine="elsewhere"), Claims("next")
    for beat in range(3):
        remote._write(heartbeats=beat)
        os.utime(folder / "1", (0, 0))  # as cached attributes would show it
        assert here.take(folder) is None
        clock.value += claims._TIMEOUT - 1
        assert here.take(folder) is None
    clock.value += 1
    assert here.take(folder).is_held
    with pytest.raises(ClaimLost):
        remote.require_held()
    remote.release()
    assert Claims("third").take(folder) is None


def test_a_holder_has_a_heartbeat_without_setting_a_time(monkeypatch, folder):
    monkeypatch.undo()
    monkeypatch.setattr(claims, "_HEARTBEAT", 0.01)
    monkeypatch.delattr(os, "utime")
    claim = Claims("one").take(folder)
    wait_for(lambda: b'"heartbeats":0' not in (folder / "1").read_bytes())
    claim.release()
    assert json.loads((folder / "1").read_text())["state"] == "released"


def test_the_claims_of_release_0_7_0_are_read(clock, folder):
    folder.mkdir()
    (folder / "1").write_text("00000000 20773 685e8b908478659b")
    here = Claims("next")
    for beat in range(3):
        os.utime(folder / "1", (beat, beat))
        assert here.take(folder) is None
        clock.value += claims._TIMEOUT - 1
    (folder / "1").write_text("00000000 20773 685e8b908478659b released")
    assert here.take(folder).is_held


def test_finished_work_leaves_no_claim_and_all_other_files(folder):
    Claims("one").take(folder).finish()
    assert not folder.exists()
    claim = Claims("one").take(folder)
    (folder / "notes.txt").touch()
    claim.finish()
    assert os.listdir(folder) == ["notes.txt"]


def test_only_the_command_in_which_work_failed_leaves_it_out(folder):
    Claims("one").take(folder).fail("why")
    assert (Claims("one").take(folder), Claims("one").failure(folder)) == (None, "why")
    assert Claims("two").failure(folder) is None
    assert Claims("two").take(folder).is_held


def test_a_holder_whose_folder_was_deleted_leaves_the_next_claim_alone(folder):
    first = Claims("one").take(folder)
    claims.remove(folder)
    second = Claims("two").take(folder)
    first.release()
    assert (first.is_held, second.is_held, Claims("three").take(folder)) == (False, True, None)


@pytest.mark.parametrize("number", [errno.ESTALE, errno.EIO, errno.EACCES])
def test_any_single_call_may_fail(number, clock, tmp_path, monkeypatch):
    def failing(function):
        def call(*arguments, **options):
            if next(calls) == nth:
                raise OSError(number, os.strerror(number))
            return function(*arguments, **options)

        return call

    for nth in itertools.count():
        folder, calls = tmp_path / str(nth), itertools.count()
        with monkeypatch.context() as patched:
            for name in ("listdir", "mkdir", "stat", "lstat", "fstat", "unlink", "rmdir"):
                patched.setattr(os, name, failing(getattr(os, name)))
            patched.setattr(io, "open", failing(io.open))
            first, other = soon(Claims("one"), folder), Claims("two")
            assert (first.is_held, other.take(folder), other.is_taken(folder)) == (True, None, True)
            first.release()
            second = soon(other, folder)
            assert (first.is_held, second.is_held) == (False, True)
            second.finish()
        if next(calls) <= nth:
            break
    assert nth > 20


def test_an_outage_is_waited_for_and_counts_against_no_holder(take_and_die, clock, folder, monkeypatch):
    def fail(_):
        raise OSError(errno.EIO, "Input/output error")

    remote, here = take_and_die(machine="elsewhere"), Claims("next")
    assert here.take(folder) is None
    with monkeypatch.context() as patched:
        patched.setattr(os, "listdir", fail)
        assert [here.take(folder) for _ in range(100)] == [None] * 100
        assert remote.is_held
        clock.value += claims._TIMEOUT
        assert not remote.is_held
    assert here.take(folder) is None


@pytest.mark.parametrize("call", range(1, 5))
def test_others_may_delete_the_folder_of_claims_and_make_it_again_at_any_moment(call, folder):
    folder.mkdir()
    with after_each_look(folder, {call: os.rmdir, call + 1: os.mkdir}):
        assert soon(Claims("one"), folder).is_held


def test_a_link_to_a_missing_folder_of_claims_is_an_error(folder, tmp_path):
    folder.symlink_to(tmp_path / "unmounted")
    with pytest.raises(OSError, match="cannot be claimed"):
        any(map(Claims("one").take, [folder] * claims._ATTEMPTS))
