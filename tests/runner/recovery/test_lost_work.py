"""Real runs keep their work through errors, old backups, forks and wrong directories."""

import re
import shlex
import shutil
import signal

import pytest

from gossip_jax import runner
from gossip_jax.cluster.messages import PEER_LOST
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.util.address import free_port
from tests.cluster.test_distributed_runs import KILLED, Run, script
from tests.cluster.test_separate_machines import RUN, assert_same, machines
from tests.support.commands import PATIENCE

pytestmark = pytest.mark.slow

TASK = """
import os, threading
import jax.numpy as jnp, numpy as np
from gossip_jax.runner import Dataset, Task

class Stream:
    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        if first_step > 8 and os.path.exists("fails"):
            raise OSError("no data")
        if first_step > 8 and os.path.exists("stalls"):
            print("stalled", flush=True)
            threading.Event().wait()
        return np.full((num_steps, batch_size, 1), worker + 1, np.float32)

task = Task(
    data=Dataset(train=Stream(), test=np.zeros((8, 1), "f"), validation=np.zeros((4, 1), "f")),
    init=lambda key: {"w": jnp.zeros(3)},
    loss=lambda params, x: jnp.mean((params["w"] - x.mean()) ** 2),
)
"""


@pytest.fixture
def flags(tmp_path):
    (source := tmp_path / "mine.py").write_text(TASK)
    return f"--task {source}:task --workers 2 --batch-size 4 --eval-every 2 --checkpoint-seconds 3600"


@pytest.fixture
def both(tmp_path):
    return [*machines(tmp_path, {}, {})]


def files(root):
    return {path: path.read_bytes() for path in root.glob("?/run/**/*") if path.is_file()}


def last_epoch(run):
    return max(RunDirectory(run).checkpoints.epochs())


def test_a_single_process_saves_after_an_error(flags, train_cli, tmp_path):
    (tmp_path / "fails").touch()
    code, _, message = train_cli(*flags.split(), "--steps", 20, "--out", RUN)
    assert (code, "no data" in message, last_epoch(tmp_path / RUN)) == (2, True, 4)


def test_all_machines_save_after_an_error_and_go_back_only_when_told(flags, both, fork, tmp_path):
    (tmp_path / "1/fails").touch()
    Run(fork, f"{flags} --steps 20 --protocol all_reduce", RUN, *both).finish(PEER_LOST, 2)
    assert [last_epoch(tmp_path / one / RUN) for one in "01"] == [4, 4]
    (tmp_path / "1/fails").unlink()
    shutil.copytree(tmp_path / "1", tmp_path / "backup")
    (resumed := Run(fork, f"--resume {RUN}", RUN, *both)).finish(0, 0)
    resumed[0].expect("resumed at step 8 ")
    shutil.rmtree(tmp_path / "1")
    (tmp_path / "backup").rename(tmp_path / "1")
    before, model = files(tmp_path), runner.load_model(tmp_path / "0" / RUN)

    (refused := Run(fork, f"--resume {RUN} --steps 22", RUN, *both)).finish(2, 2)
    assert files(tmp_path) == before
    advice = r"(?s)step 20 .* lacks worker 1.*from step 2 .*gossip-jax train ([^\n]*)"
    commands = [shlex.split(process.expect(advice)[1]) for process in refused]
    again = [
        fork(script, {"cwd": one["cwd"]}, words) for one, words in zip(both, commands, strict=True)
    ]
    assert [process.wait() for process in again] == [0, 0], again[0].output
    assert_same(runner.load_model(tmp_path / "0" / RUN / "set-aside-1"), model)


def test_a_signal_saves_the_snapshots_while_the_data_stalls(flags, both, fork, tmp_path):
    (tmp_path / "1/stalls").touch()
    processes = Run(fork, f"{flags} --steps 20", RUN, *both)
    processes[1].expect("stalled")
    processes[1].signal(signal.SIGTERM)
    processes[1].expect("saved this machine's workers")
    assert last_epoch(tmp_path / "1" / RUN) >= 2  # it reads three intervals ahead


def test_of_two_histories_the_user_chooses_one_and_the_other_can_continue(flags, both, fork, tmp_path):
    def alone(process, run, steps):
        place = f"--coordinator localhost:{free_port()} --num-processes 2 --peer-timeout {PATIENCE}"
        words = f"--resume {run} --steps {steps} {place} --process-id {process} --without {1 - process}"
        started = fork(script, both[process], words.split())
        assert started.wait() == 0, started.output
        return started.output

    Run(fork, f"{flags} --steps 4", RUN, *both).finish(0, 0)
    alone(0, RUN, 12)
    alone(1, RUN, 8)
    before = files(tmp_path)
    (refused := Run(fork, f"--resume {RUN} --steps 14", RUN, *both)).finish(2, 2)
    assert files(tmp_path) == before
    options = dict(re.findall(r"from step (\d+) .*\n.*(--abandon \S+)", refused[1].output))
    assert [*options] == ["12", "8"]
    told = both[1] | {"flags": both[1]["flags"] + options["8"].split()}
    (chosen := Run(fork, f"--resume {RUN} --steps 14", RUN, both[0], told)).finish(0, 0)
    chosen[0].expect("(?s)are now in run/set-aside-1.*resumed at step 8 ")
    assert "resumed at step 12 " in alone(0, RUN / "set-aside-1", 14)


def test_a_process_with_another_runs_directory_is_refused_and_stops_nobody(flags, both, fork, tmp_path):
    flags, connected = f"{flags} --steps 12", tmp_path / "connected"
    Run(fork, flags, RUN, *both).finish(0, 0)
    before = files(tmp_path)
    live = Run(fork, flags, "live", both[0] | {"pause": (4, connected)}, both[1] | {"kill": 2})
    assert live[1].wait() == KILLED
    live[0].expect("paused")
    live[1] = live.fork(1, both[1] | {"connected": connected, "flags": ["--out", str(RUN)]})
    live.finish(0, 2)
    live[1].expect("process 1 holds another run")
    assert files(tmp_path) == before
