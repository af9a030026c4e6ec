"""The trainer's compiled programs give the results of uncompiled JAX, for drawn losses and protocols.

Small loops that read what the step then overwrites are where a compiler is most likely to go wrong.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import gossip_jax as gj
from gossip_jax._training import training
from gossip_jax.runner import Dataset, Task
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.trainer.steps import workload
from tests.support.regression import assert_close, set_up

W, STEPS, RATE, MOMENTUM = 4, 4, 0.05, 0.5
ROWS = np.random.default_rng(0).uniform(0.5, 1.5, (W, 5)).astype(np.float32)


class EqualRows:
    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        return np.tile(ROWS[worker], (num_steps, batch_size, 1))


def scanned(value, row):
    return lax.scan(lambda total, x: (0.5 * total + x - value, None), 0.0 * row[0], row)[0]


def looped(value, row):
    return lax.fori_loop(0, 3, lambda i, total: jnp.sin(total) + value * row[i], row[4])


def until_small(value, row):
    value = lax.stop_gradient(value)
    return lax.while_loop(lambda x: x > 0.4, lambda x: x / (2 + value**2), 3 * row[0])


def branched(value, row):
    return lax.cond(row[0] > 1, scanned, looped, value, row)


def nested(value, row):
    return lax.fori_loop(0, 2, lambda _, total: total / 4 + branched(value, row) / 2, row[1])


PIECES = scanned, looped, until_small, branched, nested


def drawn_task(rng):
    of_state, of_params, to_state = (PIECES[i] for i in rng.integers(len(PIECES), size=3))
    size, is_state_looped = rng.choice([5, 1000]), rng.random() < 0.3

    def loss(params, batch, state):
        row = batch.mean(axis=0)
        weight = 1 + jnp.tanh(of_state(state, row) / 2)
        value = weight * jnp.sum((params["w"] - row[0]) ** 2) / 2
        value += jnp.cos(params["b"]) * of_params(params["b"], row)
        return value, jnp.tanh(to_state(state, row)) if is_state_looped else 0.7 * state + 0.3

    def init(key):
        return {"w": jnp.zeros(size), "b": jnp.ones(())}, jnp.zeros(())

    return Task(data=Dataset(EqualRows(), ROWS), init=init, loss=loss, score=loss)


def own_protocol(piece):
    """Pulls towards the mean, by a rate that a loop computes from the protocol's state."""

    def update(updates, state, params, *, round, **_):
        rate = jnp.tanh(piece(state, jnp.asarray(ROWS[0]))) / 4
        pulls = jax.tree.map(lambda leaf: rate * (gj.exchange.mean(leaf, "workers") - leaf), params)
        return optax.tree.add(updates, pulls), 0.7 * state + 0.3

    return gj.Protocol(lambda params: jnp.zeros(()), update, "after", "workers")


def drawn_protocol(number, rng):
    piece = PIECES[rng.integers(len(PIECES))]
    return [
        gj.all_reduce,
        lambda: gj.delayed(gj.elastic_gossip(0.5)),
        lambda: own_protocol(piece),
        lambda: gj.local_sgd(2),
        lambda: gj.elastic_gossip(0.5),
    ][number % 5]


def uncompiled(task, protocol, rounds):
    optimizer = gj.decentralise(optax.sgd(RATE, MOMENTUM, nesterov=True), protocol)

    def worker(row):
        params, state = task.init(None)
        opt_state = optimizer.init(params)
        for step in range(STEPS):
            grads, state = jax.grad(task.loss, has_aux=True)(params, row[None], state)
            round = jax.tree.map(lambda leaf, step=step: leaf[step], rounds)
            updates, opt_state = optimizer.update(grads, opt_state, params, round=round)
            params = optax.apply_updates(params, updates)
        return params, state

    # Each operation runs by itself, in memory of its own.
    return jax.vmap(worker, axis_name="workers")(ROWS)


@pytest.mark.slow
@pytest.mark.usefixtures("optimised")
@pytest.mark.parametrize("number", [*range(5, 10), *range(5)])
def test_the_trainer_equals_uncompiled_jax(number, monkeypatch):
    rng = np.random.default_rng(number)
    task, protocol = drawn_task(rng), drawn_protocol(number, rng)
    if number % 3 == 1:
        monkeypatch.setattr(workload, "_LIGHT_OPERATIONS", 0)
    settings = {"learning_rate": RATE, "momentum": MOMENTUM, "steps": STEPS, "eval_every": STEPS}
    backend = "vmap" if number % 4 < 2 else "pmap"
    setup = set_up(task, protocol=protocol, peers="pairing", p=0.6, backend=backend, **settings)
    found = loop.train_to(setup, initial_progress(setup), STEPS).state
    rounds = training.draw_rounds(setup.draw, setup.key, 1, STEPS)
    expected = uncompiled(task, protocol(), rounds)
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(expected))
    assert_close((found.params, found.model_state), expected)
