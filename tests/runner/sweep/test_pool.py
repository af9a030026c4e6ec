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


def work(folder, fails, job, send):
    """Trains as a sweep does. `fails(gpu, run)` says whether a run fails, or ends the process."""
    gpu, runs = int(job.share.name[-1]), [Entry(folder / f"{n}.json", "", "") for n in range(RUNS)]
    print("error: a task's own line")
    while missing := [run for run in runs if not (run.has_record or run.record in job.skipped)]:
        for run in missing:
            with contextlib.suppress(FileExistsError):
                os.symlink(job.share.name, claim := run.record.with_suffix(".claim"))
                break
        else:
            time.sleep(0.01)
            continue
        if not run.has_record:
            send(Training(run.record.stem, [run]))
            (folder / f"tried-{gpu}-{run.record.stem}").touch()
            if how := fails(folder, gpu, int(run.record.stem)):
                claim.unlink()
                if how == "dies":
                    os.kill(os.getpid(), signal.SIGKILL)
                send(Failure(run.record.stem, [run], "a cause", 1, is_in_training=True))
                return
            run.record.touch()
            send(Ended(is_finished=True))


def pool(folder, fails):
    jobs = [Job(Share(Devices("gpu", 1), {}, f"GPU {number}")) for number in range(2)]
    outlook, shown = Outlook(), io.StringIO()
    Pool(functools.partial(work, folder, fails), outlook, Console(file=shown), math.inf).run(
        jobs, False
    )
    print(shown.getvalue())
    print("failed:", sorted(failure.label for failure in outlook.failures))


def bad_gpu(how, folder, gpu, run):
    while gpu == 0 and len([*folder.glob("tried-1-*")]) < FAILURES_IN_A_ROW:  # its first run is long
        time.sleep(0.01)
    return gpu == 1 and how


@pytest.mark.parametrize("how", ["raises", "dies"])
def test_a_job_that_keeps_failing_is_retired_by_name_and_loses_no_run(how, fork, tmp_path):
    command = fork(pool, tmp_path, functools.partial(bad_gpu, how))
    assert command.wait() == 0, command.output
    assert "failed: []" in command.output
    assert "GPU 1 gets no more runs" in command.output
    assert "error: a task's own line" in command.output
    assert [len([*tmp_path.glob(one)]) for one in ("*.json", "tried-1-*")] == [RUNS, FAILURES_IN_A_ROW]


def bad_runs(how, folder, gpu, run):
    return run < 4 and how


@pytest.mark.parametrize("how", ["raises", "dies"])
def test_runs_that_fail_in_every_job_retire_none_and_spare_the_others(how, fork, tmp_path):
    command = fork(pool, tmp_path, functools.partial(bad_runs, how))
    assert command.wait() == 0, command.output
    assert "failed: ['0', '1', '2', '3']" in command.output
    assert "no more runs" not in command.output
    assert len([*tmp_path.glob("*.json")]) == RUNS - 4
