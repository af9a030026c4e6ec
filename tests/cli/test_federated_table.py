"""A table of FedAvg and a user's FedAdam, stopped and resumed, equals both written in plain JAX."""

import signal
from pathlib import Path

import jax
import numpy as np
import optax
import pytest

from gossip_jax._base import keys
from gossip_jax.cli import table
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.migrations.settings import from_stored
from gossip_jax.runner.trainer.data.batches import Batches
from gossip_jax.runner.trainer.devices.process_group import Polls
from gossip_jax.runner.trainer.programs.participation import sampled
from tests.support import clinics

PERIOD, EPOCH, STEPS, BATCH, RATE = 3, 10, 20, 8, 0.1  # an epoch ends within a period
TABLE = """
[settings]
task = "tests.support.clinics:task"
workers = 50
shards = "by_group"
worker_weights = "examples"
participation = 0.2
period = {PERIOD}
batch_size = {batch}
learning_rate = {RATE}
momentum = 0.0
steps = {STEPS}
eval_every = {EPOCH}

[rows]
FedAvg.protocol = "local_sgd"
FedAdam.protocol = "tests.support.clinics:fedadam"
"""


@jax.jit
def local_step(model, batch):
    grads, state = jax.grad(clinics.loss, has_aux=True)(model[0], batch, model[1])
    return optax.tree.add_scale(model[0], -RATE, grads), state


def losses_in_plain_jax(config, server_optimizer):
    """From the package it takes only what is random: the start, the samples and the batches."""
    key, dataset = keys.run_key(config["seed"]), config.load()
    batches = Batches(config, dataset)

    def batch(site, step):
        read = batches.read(site, np.array([step]))
        return {name: read[name][0] for name in "xy"}

    server = clinics.init(keys.derive(key, keys.Purpose.INITIALISE))
    server_state, clients, losses = server_optimizer.init(server[0]), {}, []
    for step in range(1, STEPS + 1):
        sites = np.flatnonzero(sampled(config, range(50), np.array([step]))).tolist()
        clients = {site: local_step(clients.get(site, server), batch(site, step)) for site in sites}
        weights = clinics.SIZES[sites]
        params, state = jax.tree.map(
            lambda *own, weights=weights: np.average(own, 0, weights).astype("f"), *clients.values()
        )
        if step % PERIOD == 0:
            updates, server_state = server_optimizer.update(
                optax.tree.sub(server[0], params), server_state
            )
            params = optax.apply_updates(server[0], updates)
            server, clients = (params, state), {}
        if step % EPOCH == 0:
            losses.append(float(clinics.loss(params, dataset.test, state, training=False)[0]))
    return losses


@pytest.mark.slow
def test_fedavg_and_fedadam_equal_plain_jax(called, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("t.toml").write_text(TABLE.format(**globals(), batch=50 * BATCH))
    poll, polled = Polls.poll, []

    def stopping_fedadam(polls, step):
        polled.append(step)
        if step == EPOCH - 1 and polled.count(step) == 2:
            signal.raise_signal(signal.SIGTERM)
        return poll(polls, step)

    monkeypatch.setattr(Polls, "poll", stopping_fedadam)
    with jax.numpy_dtype_promotion("standard"):  # optax mixes float and int32
        assert called(table.main, "t.toml", "--backend", "vmap")[0] == 128 + signal.SIGTERM
        code, shown, _ = called(table.main, "t.toml", "--backend", "vmap")
        assert (code, "1 of 2 runs are there already" in shown) == (0, True)
        assert polled.count(PERIOD) == 2, "no run began again"
        for name, optimizer in (("local_sgd", optax.sgd(1.0)), ("fedadam", clinics.SERVER_ADAM)):
            (path,) = Path("runs").glob(f"runs/t/{name}*/seed-0.json")
            record = records.read(path)
            right = losses_in_plain_jax(from_stored(record.settings), optimizer)
            found = [one.scores["validation_loss_aggregate"] for one in record.metrics]
            np.testing.assert_allclose(found, right, rtol=0, atol=1e-4)
            assert record.result.scores["aggregate_loss"] == pytest.approx(right[-1], abs=1e-4)
