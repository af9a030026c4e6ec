"""Processes that compile different programs train or are refused, and never wait for each other."""

import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.cluster.messages import PEER_LOST
from tests.cluster.test_distributed_runs import Run, results
from tests.cluster.test_separate_machines import RUN, machines

pytestmark = pytest.mark.slow

TASK = """
import jax.numpy as jnp
import numpy as np
import optax
from gossip_jax import runner

x = np.random.default_rng(0).normal(size=(48, 4)).astype(np.float32)
mixing = np.eye(4, dtype=np.float32) + np.float32(0.1)
task = runner.Task(
    data=runner.Dataset(train=x[:32], validation=x[32:40], test=x[40:]),
    init=lambda key: jnp.ones((4, 4)),
    loss=lambda weights, x: {loss},
    optimizer=optax.chain(optax.stateless(lambda grads, _: {update}), optax.sgd(0.1)),
)
"""
LOSS = "jnp.mean((x @ weights) ** 2)"
FLAGS = "--task task.py:task --protocol all_reduce --workers 2 --batch-size 8 --epochs 2"


def start(fork, tmp_path, losses=(LOSS, LOSS), updates=("grads", "grads"), flags=FLAGS):
    hosts = list(machines(tmp_path, {}, {}))
    for host, loss, update in zip(hosts, losses, updates, strict=True):
        (host["cwd"] / "task.py").write_text(TASK.format(loss=loss, update=update))
    return Run(fork, flags, RUN, *hosts)


def assert_trained_alike(tmp_path):
    result, first, last = results(tmp_path / "0" / RUN)
    assert last["training_loss"] < first["training_loss"]
    assert result["consensus_distance"] == 0
    models = (runner.load_model(tmp_path / "0" / RUN, worker=worker) for worker in (0, 1))
    np.testing.assert_array_equal(*(model["params"] for model in models))


def test_a_factor_that_only_one_process_drops_does_not_stop_the_run(fork, tmp_path):
    losses = [f"jnp.mean(({factor} * x @ weights) ** 2)" for factor in (1.0, 1.5)]
    start(fork, tmp_path, losses).finish(0, 0)
    assert_trained_alike(tmp_path)


def test_an_optimizer_with_other_kernels_and_other_rounding_leaves_equal_replicas(fork, tmp_path):
    kernels = zip(("default", "highest"), (1.0001, 1.0002), strict=True)
    updates = [f"{error} * jnp.matmul(grads, mixing, precision={kind!r})" for kind, error in kernels]
    run = start(fork, tmp_path, updates=updates)
    run.finish(0, 0)
    assert "in a fixed order" in "".join(run[0].output)
    assert_trained_alike(tmp_path)


def test_processes_whose_exchanges_differ_are_refused(fork, tmp_path):
    run = start(fork, tmp_path, updates=("grads", "jnp.tanh(grads)"))
    # A process that hears of the other's refusal before its own reports that one, and exits with 3.
    assert sorted(process.wait() for process in run) in ([2, 2], [2, PEER_LOST])
    for process in run:
        assert "compile different programs" in process.output
