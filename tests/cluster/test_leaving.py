"""Machines with a disk each that get SIGTERM, or join late, in real training."""

import json
import os
import random
import signal
import time

import pytest

from experiments.links import namespaces
from gossip_jax.cluster import coordinator
from gossip_jax.cluster.messages import LEFT_BEHIND
from gossip_jax.cluster.process_group import DistributedGroup
from gossip_jax.runner.storage.parts import began_at
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.util.address import free_port
from gossip_jax.runner.util.position import Position
from tests.cluster.test_distributed_runs import Run, script
from tests.cluster.test_separate_machines import RUN, machines
from tests.support.commands import PATIENCE, wait_for
from tools import kill_machines

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shallow_mlp")]

TERMINATED = 128 + signal.SIGTERM

# Each step takes time, so the only epoch does not end. The weight counts the steps.
ENDLESS = """
import time
import jax.numpy as jnp, numpy as np
from gossip_jax.runner import Dataset, Task

class Slow:
    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        time.sleep(0.01 * num_steps)
        return np.ones((num_steps, batch_size), np.float32)

x = np.ones(8, np.float32)
task = Task(
    data=Dataset(train=Slow(), validation=x, test=x),
    init=lambda key: jnp.zeros(()),
    loss=lambda weight, batch: -weight,
    score=lambda weight, batch: {"loss": weight},
)
"""


@pytest.fixture
def flags(tmp_path):
    """Of a run whose first validation is the best."""
    (tmp_path / "endless.py").write_text(ENDLESS)
    task = f"--task {tmp_path / 'endless.py'}:task --learning-rate 1 --momentum 0"
    return f"{task} --workers 2 --batch-size 2 --steps 100000 --protocol local_sgd --period 10"


def with_window(seconds, fork):
    """Returns a `fork` whose processes wait so long for further signals."""
    return lambda _, *given: fork(script_with_window, seconds, *given)


def script_with_window(seconds, faults, arguments):
    coordinator._SIGNAL_WINDOW = coordinator._MAX_LEAVE_DELAY = seconds
    if "never_restarts" in faults:
        exchange = DistributedGroup.exchange_jax_indices
        DistributedGroup.exchange_jax_indices = lambda processes: (
            time.sleep(PATIENCE) if processes.has_restarted else exchange(processes)
        )
    script(faults, arguments)


def last_checkpoint(root, machine):
    return max(RunDirectory(root / str(machine) / RUN).checkpoints.positions(), default=Position())


def test_the_others_continue_from_the_step_at_which_a_process_has_left(flags, fork, tmp_path):
    """Process 0 is no exception here, since the coordinator's machine has the other process too."""
    faults = machines(tmp_path, {"signal": (1, signal.SIGTERM)}, {})
    leaves, stays = Run(with_window(0, fork), f"{flags} --eval-every 10000", RUN, *faults)
    assert leaves.wait() == TERMINATED
    leaves.expect("has left after SIGTERM; .* rerun this command to rejoin")
    stays.expect("(?s)has left after SIGTERM; process 1 continues.*resumed at.*training")
    stays.signal(signal.SIGINT)
    assert stays.wait() == 128 + signal.SIGINT
    assert stays.output.count("error: ") == 1
    (start,) = json.loads((tmp_path / "1" / RUN / "config.json").read_text())["resumed"]
    left_at = last_checkpoint(tmp_path, 0)
    assert (left_at.epoch, began_at(start), start["lost"]) == (0, left_at, {"0": left_at.offset + 1})


def test_signals_to_all_at_different_steps_give_one_checkpoint(flags, fork, tmp_path):
    faults = machines(tmp_path, {"signal": (9, signal.SIGTERM)}, {"signal": (2, signal.SIGTERM)})
    processes = Run(with_window(PATIENCE, fork), f"{flags} --eval-every 10", RUN, *faults)
    processes.finish(TERMINATED, TERMINATED)
    assert last_checkpoint(tmp_path, 0) == last_checkpoint(tmp_path, 1) > (8, 0)


def test_the_run_stops_if_the_coordinator_ends_with_a_process_that_has_left(flags, fork, tmp_path):
    """As in a container on the host's network."""
    faults = machines(tmp_path, {"signal": (1, signal.SIGTERM)}, {"never_restarts": True})
    leaves, stays = Run(with_window(0, fork), f"{flags} --eval-every 10000", RUN, *faults)
    leaves.expect("stopping once")
    daemon = leaves.children[0]
    assert leaves.wait() == TERMINATED
    os.kill(daemon, signal.SIGKILL)
    assert stays.wait() == LEFT_BEHIND
    assert "waiting for it" not in stays.output
    assert last_checkpoint(tmp_path, 0) == last_checkpoint(tmp_path, 1)


def test_a_machine_joins_after_the_best_validation(flags, fork, tmp_path):
    first, second = machines(tmp_path, {}, {})
    flags += f" --eval-every 10 --checkpoint-every 5 --out {RUN} --num-processes 2"
    flags += f" --coordinator localhost:{free_port()} --peer-timeout {PATIENCE} --process-id"
    early = fork(script, first, [*flags.split(), "0", "--without", "1"])
    wait_for(lambda: last_checkpoint(tmp_path, 0).epoch >= 5)
    late = fork(script, second, [*flags.split(), "1"])
    joined_at = int(late.expect(r"resumed at step (\d+)")[1]) // 10
    wait_for(lambda: "error" in late.output or last_checkpoint(tmp_path, 1).epoch > joined_at + 5)
    late.signal(signal.SIGINT)
    assert (early.wait(), late.wait()) == (128 + signal.SIGINT,) * 2, late.output


def test_a_run_of_unequal_machines_survives_a_few_events_of_the_soak(monkeypatch):
    """The soak begins with a late join, and exits if the run stalls or loses work."""
    try:
        namespaces.require_tools()
    except OSError as error:
        pytest.skip(str(error))
    monkeypatch.setattr(kill_machines, "PEER_TIMEOUT", PATIENCE)
    monkeypatch.delenv("JAX_NUM_CPU_DEVICES", raising=False)
    with kill_machines.soak(kill_machines.PROTOCOLS["diloco"], random.Random(0)) as run:
        for event in (run.leave, run.rejoin, run.kill):
            event()
    assert sorted(run.idle) == ["SIGKILL", "late join", "leave", "rejoin"]
