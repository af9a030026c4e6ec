"""Models with batch norm and dropout, in NNX, Linen and Equinox, train as in a hand-written pmap loop.

From the package, that loop takes only what is random: the keys, and who communicates at each step.
"""

import functools

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from safetensors.numpy import load_file

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose
from gossip_jax._training import training

W, BATCH, STEPS, ALPHA, SEED = 4, 6, 6, 0.3, 2
OPTIMIZER = optax.sgd(0.05, momentum=0.9)
X = np.random.default_rng(0).normal(size=(STEPS, W, BATCH, 3)) + np.arange(W)[:, None, None]
X = np.take_along_axis(X, X[..., :1].argsort(axis=2), axis=2).astype(np.float32)


class Stream:
    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        return X[first_step - 1 : first_step - 1 + num_steps, worker]


DATA = runner.Dataset(train=Stream(), validation=X[0, 0], test=X[0, 1])


def error(model, batch):
    batch = batch[batch[:, 0].argsort()]  # the trainer shuffles, and masks belong to positions
    return jnp.mean((model(batch)[:, 0] - batch.sum(axis=1)) ** 2)


def with_nnx():
    def make_model(rngs):
        return nnx.Sequential(
            nnx.Linear(3, 5, rngs=rngs),
            nnx.BatchNorm(5, momentum=0.8, rngs=rngs),
            nnx.Dropout(0.3, rngs=rngs),
            nnx.Linear(5, 1, rngs=rngs),
        )

    def variables(model):
        return tuple(map(nnx.to_pure_dict, nnx.state(model, nnx.Param, nnx.BatchStat)))

    def loss(params, batch, state, key):
        model = make_model(nnx.Rngs(0))
        nnx.update(model, params, state)
        nnx.reseed(model, default=key)
        return error(model, batch), variables(model)[1]

    task = runner.Task.from_nnx(make_model, error, data=DATA, optimizer=OPTIMIZER)
    return task, lambda key: variables(make_model(nnx.Rngs(key))), loss


class Linen(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        x = nn.BatchNorm(use_running_average=not train, momentum=0.8)(nn.Dense(5)(x))
        return nn.Dense(1)(nn.Dropout(0.3, deterministic=not train)(x))


def with_linen():
    def init(key):
        variables = Linen().init(key, X[0, 0], train=False)
        return variables.pop("params"), variables

    def loss(params, batch, state, key):
        changed = {}

        def model(x):
            y, new = Linen().apply({"params": params, **state}, x, True, rngs=key, mutable=[*state])
            changed.update(new)
            return y

        return error(model, batch), changed

    def score(params, batch, state):
        return {"loss": error(lambda x: Linen().apply({"params": params, **state}, x, False), batch)}

    return runner.Task(data=DATA, init=init, loss=loss, score=score, optimizer=OPTIMIZER), init, loss


def with_equinox():
    def layers(key):
        first, second = jax.random.split(key)
        norm = eqx.nn.BatchNorm(5, "batch", momentum=0.8, mode="batch")  # "ema" fails under any pmap
        return eqx.nn.Sequential(
            [eqx.nn.Linear(3, 5, key=first), norm, eqx.nn.Dropout(0.3), eqx.nn.Linear(5, 1, key=second)]
        )

    make = eqx.nn.make_with_state(layers)
    static = eqx.filter(make(jax.random.key(0))[0], eqx.is_array, inverse=True)

    def init(key):
        model, state = make(key)
        return eqx.filter(model, eqx.is_array), state

    def loss(params, batch, state, key, inference=False):
        network, changed = eqx.nn.inference_mode(eqx.combine(params, static), inference), []

        def model(x):
            apply = jax.vmap(lambda x, key: network(x, state, key=key), 0, (0, None), axis_name="batch")
            y, new = apply(x, jax.random.split(key, len(x)))
            changed.append(new)
            return y

        return error(model, batch), changed[0]

    def score(params, batch, state):
        return {"loss": loss(params, batch, state, jax.random.key(0), inference=True)[0]}

    return runner.Task(data=DATA, init=init, loss=loss, score=score, optimizer=OPTIMIZER), init, loss


def by_hand(init, loss, contacts):
    """Returns all workers' parameters and states. `contacts` is bool [T, W, W]; None for All-reduce."""
    key = keys.run_key(SEED)

    @functools.partial(jax.pmap, axis_name="w", in_axes=(0, 0, 0, None))
    def step(carry, batch, peers, number):
        params, state, opt_state = carry
        own = keys.derive(key, Purpose.MODEL, number, jax.lax.axis_index("w"))
        grads, state = jax.grad(loss, has_aux=True)(params, batch, state, own)
        grads = jax.lax.pmean(grads, "w") if contacts is None else grads
        updates, opt_state = OPTIMIZER.update(grads, opt_state)

        def moved(x, update):
            return x + update + ALPHA * jnp.tensordot(peers, jax.lax.all_gather(x, "w") - x[None], 1)

        return jax.tree.map(moved, params, updates), state, opt_state

    params, state = init(keys.derive(key, Purpose.INITIALISE))
    carry = jax.tree.map(lambda x: np.stack([x] * W), (params, state, OPTIMIZER.init(params)))
    for index in range(STEPS):
        peers = np.zeros((W, W)) if contacts is None else contacts[index]
        carry = step(carry, X[index], peers.astype(np.float32), index + 1)
    return jax.device_get({"params": carry[0], "state": carry[1]})


def assert_close(found, expected):
    for one, other in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-4, atol=1e-5)


@pytest.fixture(autouse=True)
def usual_promotion():
    with jax.numpy_dtype_promotion("standard"):  # which Equinox's batch norm needs
        yield


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "protocol"),
    [(with_nnx, "elastic_gossip"), (with_linen, "all_reduce"), (with_equinox, "elastic_gossip")],
)
def test_a_resumed_and_exported_run_equals_a_pmap_loop(framework, protocol, tmp_path):
    task, init, loss = framework()
    out, file = tmp_path / "run", tmp_path / "model.safetensors"
    gossip = {"p": 0.4, "alpha": ALPHA} if protocol == "elastic_gossip" else {}
    sizes = {"workers": W, "batch_size": W * BATCH, "steps": STEPS, "eval_every": 1}
    config = runner.Config(protocol=protocol, seed=SEED, out=out, **sizes, **gossip)
    runner.train(task, config, quiet=True, callback=lambda metrics: metrics.epoch == STEPS // 2)
    runner.train(task, runner.Config(resume=out, export=file), quiet=True)

    contacts = None
    if gossip:
        rounds = training.draw_rounds(gj.uniform_peers(W, gossip["p"]), keys.run_key(SEED), 1, STEPS)
        contacts = np.asarray(gj.in_contact(rounds))
        assert contacts[: STEPS // 2].any()
        assert contacts[STEPS // 2 :].any()
    expected = by_hand(init, loss, contacts)
    for worker in range(W):
        own = jax.tree.map(lambda x, worker=worker: x[worker], expected)
        assert_close(runner.load_model(out, worker=worker, task=task), own)
    mean = runner.load_model(out, task=task)
    assert_close(mean, jax.tree.map(lambda x: x.mean(axis=0), expected))
    exported = {array.tobytes() for array in load_file(file).values()}
    assert exported == {np.asarray(leaf).tobytes() for leaf in jax.tree.leaves(mean)}
