"""What becomes of jobs that fail. Their processes are real, and their runs are stand-ins."""

import contextlib
import functools
import io
import math
import os
import signal
import time

import pytest
from rich.console import Console

from gossip_jax.runner.sweep.devices import Devices, Share
from gossip_jax.runner.sweep.outlook import Ended, Entry, Failure, Outlook, Training
from gossip_jax.runner.sweep.pool import FAILURES_IN_A_ROW, Job, Pool

pytestmark = pytest.mark.slow

RUNS = 10


def work(folder, fails, job, skipped, send):
    """Trains as a sweep does. `fails(gpu, run)` says whether a run fails, or ends the process."""
    gpu, runs = int(job.share.name[-1]), [Entry(folder / f"{n}.json", "", "") for n in range(RUNS)]
    print("error: a task's own line")
    while missing := [run for run in runs if not (run.record.exists() or run.record in skipped)]:
        for run in missing:
            with contextlib.suppress(FileExistsError):
                os.symlink(job.share.name, claim := run.record.with_suffix(".claim"))
                break
        else:
            time.sleep(0.01)
            continue
        if not run.record.exists():
            send(Training(run.record.stem, [run]))
            (folder / f"tried-{gpu}-{run.record.stem}-{os.getpid()}").touch()
            if how := fails(folder, gpu, int(run.record.stem)):
                claim.unlink()
                if how == "dies":
                    os.kill(os.getpid(), signal.SIGKILL)
                send(Failure(run.record.stem, [run], "a cause", 1, is_in_training=True))
                return
            run.record.touch()
            send(Ended(is_finished=True))


class Shown(io.StringIO):
    """A console's file, which leaves a mark in a folder when a job has ended."""

    def __init__(self, folder):
        super().__init__()
        self._folder = folder

    def write(self, text):
        if "no more runs" in text:
            (self._folder / "ended").touch()
        return super().write(text)


def pool(folder, work):
    jobs = [Job(Share(Devices("gpu", 1), {}, f"GPU {number}")) for number in range(2)]
    outlook, shown = Outlook(), Shown(folder)
    Pool(work, jobs, outlook, Console(file=shown), math.inf).run()
    print(shown.getvalue())
    print("failed:", sorted(failure.label for failure in outlook.failures))


def output_of(fork, folder, fails, how):
    command = fork(pool, folder, functools.partial(work, folder, functools.partial(fails, how)))
    assert command.wait() == 0, command.output
    return command.output


def bad_gpu(how, folder, gpu, run):
    while gpu == 0 and not (folder / "ended").exists():  # its first run is long
        time.sleep(0.01)
    return gpu == 1 and how


@pytest.mark.parametrize("how", ["raises", "dies"])
def test_a_job_ends_after_three_failures_in_a_row_and_is_named(how, fork, tmp_path):
    output = output_of(fork, tmp_path, bad_gpu, how)
    assert "failed: []" in output
    assert "GPU 1 gets no more runs" in output
    assert "error: a task's own line" in output
    assert [len([*tmp_path.glob(one)]) for one in ("*.json", "tried-1-*")] == [RUNS, FAILURES_IN_A_ROW]


def bad_runs(how, folder, gpu, run):
    return run < 8 and how


@pytest.mark.parametrize("how", ["raises", "dies"])
def test_the_last_job_trains_the_runs_behind_many_that_fail(how, fork, tmp_path):
    assert f"failed: {[*'01234567']}" in output_of(fork, tmp_path, bad_runs, how)
    assert sorted(path.stem for path in tmp_path.glob("*.json")) == ["8", "9"]


def cannot_start(gpus, job, skipped, send):
    if int(job.share.name[-1]) in gpus:
        os._exit(3)


@pytest.mark.parametrize(("gpus", "failed"), [([1], []), ([0, 1], ["", ""])])
def test_jobs_that_cannot_start_are_an_error_only_if_none_can(gpus, failed, fork, tmp_path):
    command = fork(pool, tmp_path, functools.partial(cannot_start, gpus))
    assert command.wait() == 0, command.output
    assert f"failed: {failed}" in command.output
    assert command.output.count("gets no more runs") == len(gpus)
