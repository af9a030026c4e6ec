"""Several commands, or the processes of `--jobs`, share a table and give the records of one."""

import errno
import fcntl
import itertools
import json
import os
import re
import signal

import jax
import numpy as np
import pytest

from gossip_jax import cli
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.sweep import claims, options, sweep
from gossip_jax.runner.sweep.devices import Devices
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.interrupts import StopRequest
from tests.cli.test_table_cli import figures, start_of
from tests.support.commands import wait_for
from tests.support.forked import forking

pytestmark = pytest.mark.slow

TASK = """
import jax.numpy as jnp
import numpy as np
from gossip_jax.runner import Dataset, Task

x = np.random.default_rng(0).normal(size=(96, 3)).astype(np.float32)
line = Task(
    data=Dataset(train=(x, x.sum(axis=1)), test=(x, x.sum(axis=1))),
    init=lambda key: {"weights": jnp.zeros(3)},
    loss=lambda params, batch: jnp.mean((batch[0] @ params["weights"] - batch[1]) ** 2),
)
"""
TABLE = """
[settings]
task = "line.py:line"
batch_size = 16
validation_examples = 16
epochs = 3
momentum = 0.5
protocol = "no_communication"
[rows]
A = { learning_rate = [0.001, 0.1, 0.01] }
B = { learning_rate = [0.05, 0.005, 0.02] }
"""
RUNS = 2 * (3 + 3)


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    folder = tmp_path_factory.mktemp("table")
    (folder / "line.py").write_text(TASK)
    (folder / "line.toml").write_text(TABLE)
    return folder / "line.toml"


def table(file, out, *flags):
    """Runs train alone unless the flags say otherwise, so that their records are equal to the bit."""
    given = "--seeds", "4", "--backend", "vmap", "--runs-at-once", "1", *flags
    cli.main(["table", str(file), "--out", str(out), *given])


def all_figures(out):
    return {path.relative_to(out): figures(path) for path in out.glob("runs/*/*/*")}


@pytest.fixture(scope="module")
def undisturbed(file):
    with forking(file.parent) as fork:
        alone = fork(table, file, file.parent / "alone")
        assert alone.wait() == 0, alone.output
    found = all_figures(file.parent / "alone")
    assert len(found) == RUNS
    return found


def before(owner, name, action):
    """Calls `action` with the arguments of each call of a function, before that."""
    original = getattr(owner, name)

    def both(*arguments):
        action(*arguments)
        return original(*arguments)

    setattr(owner, name, both)


def dying(file, out, moment):
    """Runs the table on a file system without locks, and is killed at its nth step of progress."""
    count, write = itertools.count(1), records.write

    def no_lock(*_):
        raise OSError(errno.ENOSYS, "no locks")

    def write_once(path, record):
        assert not path.exists()
        write(path, record)

    def step(*_):
        if next(count) == moment:
            os.kill(os.getpid(), signal.SIGKILL)

    fcntl.flock = fcntl.lockf = no_lock
    records.write = write_once
    for owner, name in (sweep.EpochProgress, "update"), (Checkpoints, "_commit"), (records, "write"):
        before(owner, name, step)
    before(claims.Claim, "finish", step)
    table(file, out)


def test_three_commands_with_ten_kills_give_the_records_of_one(file, undisturbed, fork, tmp_path):
    # A run has five such steps or more, so the table cannot finish before the last kill.
    moments = np.random.default_rng(0).permutation([1, 2, 3, 4, 5] * 2).tolist()
    running = []
    for moment in moments:
        if len(running) == 3:
            oldest = running.pop(0)
            assert oldest.wait() == -signal.SIGKILL, oldest.output
        running.append(fork(dying, file, tmp_path, moment))
    assert [one.wait() for one in running] == [-signal.SIGKILL] * 3
    for one in [fork(dying, file, tmp_path, None) for _ in range(3)]:
        assert one.wait() == 0, one.output
    assert all_figures(tmp_path) == undisturbed
    assert any(start_of(path)[-1] for path in tmp_path.glob("runs/*/*/*"))  # taken over midway


def with_faults(file, out, runs_at_once):
    """Seed 1 of A raises an error, seed 2 ends every process, and seed 3 ends one."""

    runs = []  # the learning rate and the seed of each run that this process is training

    def fail(shown, after):
        if after[0].progress.epoch != 2:
            return
        if runs[0] == (0.1, 3) and not (out / "killed").exists():
            (out / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def crash(setups, *_):
        runs[:] = [(setup.config["learning_rate"], setup.config["seed"]) for setup in setups]
        if (0.1, 2) in runs:
            os._exit(7)
        if (0.1, 1) in runs:
            raise ValueError("the task has failed")

    before(sweep.EpochProgress, "update", fail)
    before(sweep.Run, "of_table", crash)
    table(file, out, "--jobs", "2", "--runs-at-once", runs_at_once)


@pytest.mark.parametrize("runs_at_once", ["1", "auto"])
def test_a_failure_in_one_job_ends_no_other_run(runs_at_once, file, undisturbed, fork, tmp_path):
    command = fork(with_faults, file, tmp_path, runs_at_once)
    assert command.wait() == 2, command.output
    assert sorted(re.findall("^error: (.*)", command.output, re.MULTILINE)) == [
        "A learning_rate = 0.1 seed 1: the task has failed",
        "A learning_rate = 0.1 seed 2: its process exited with code 7",
    ]
    found = all_figures(tmp_path)
    assert len(found) == RUNS - 2
    assert found.items() <= undisturbed.items() or runs_at_once == "auto"
    assert command.output.count("reading ") == 1


def pausing(file, out):
    """Each job waits after its first epoch until it has received a signal."""
    requests = []

    def pause(_, after):
        if after[0].progress.epoch == 1:
            print(f"paused {os.getpid()}")
            wait_for(lambda: any(request.signal for request in requests))

    before(StopRequest, "add", lambda request, _: requests.append(request))
    before(sweep.EpochProgress, "update", pause)
    os.setpgid(0, 0)
    table(file, out, "--jobs", "2")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_all_jobs_save_and_end_after_ctrl_c_or_without_their_parent(number, file, fork, tmp_path):
    command = fork(pausing, file, tmp_path)
    jobs = [*map(int, command.expect(r"(?s)paused (\d+)\n.*paused (\d+)\n").groups())]
    (os.killpg if number == signal.SIGINT else os.kill)(command.pid, number)
    assert command.wait() == (130 if number == signal.SIGINT else -number), command.output
    wait_for(lambda: not any(map(claims._is_running, jobs)))
    assert len({path.parent for path in tmp_path.glob("checkpoints/*/*/seed-0/[12]*")}) == 2
    if number == signal.SIGINT:
        assert command.output.count("saving and stopping") == command.output.count("error: ") == 1


def on_four_gpus(file, out, *flags):
    """CPU devices stand in for those that CUDA_VISIBLE_DEVICES names."""
    os.environ["CUDA_VISIBLE_DEVICES"] = "4,5,6,7"

    def make_devices(_):
        jax.config.update("jax_num_cpu_devices", len(os.environ["CUDA_VISIBLE_DEVICES"].split(",")))
        os.write(1, f"using {os.environ['CUDA_VISIBLE_DEVICES']}\n".encode())

    options.make_cpu_devices = make_devices
    Devices.of_jax = lambda: Devices("gpu", jax.local_device_count())
    table(file, out, "--rows", "A", "--seeds", "1", "--epochs", "1", *flags)


def test_jobs_with_fewer_gpus_than_workers_still_train_the_rows(file, fork, tmp_path):
    command = fork(on_four_gpus, file, tmp_path, "--backend", "pmap", "--jobs", "2")
    assert command.wait() == 0, command.output
    assert {"using 4,5", "using 6,7"} <= {*command.output.splitlines()}
    starts = [json.loads(path.read_text())["provenance"][0] for path in tmp_path.glob("runs/*/*/*")]
    assert [(start["placement"], len(start["devices"])) for start in starts] == [("shard_map", 2)] * 3


def with_gpus_that_cannot_be_divided(file, out):
    Devices.of_jax, memory.host_limit = lambda: Devices("gpu", 2), lambda: 2**40
    table(file, out, "--rows", "A", "--seeds", "1", "--epochs", "1", "--jobs", "auto")


def test_gpus_that_cannot_be_divided_are_an_error(file, fork, tmp_path):
    command = fork(with_gpus_that_cannot_be_divided, file, tmp_path)
    assert command.wait() == 2, command.output
    assert "error: a job should have 1 GPU device" in command.output
    assert not all_figures(tmp_path)
