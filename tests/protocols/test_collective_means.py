"""What counts in a mean over all workers: inactive ones, unequal starts, steps or gradients."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj

ABSENT = np.array([False, False, True, True])


def step(protocol, params, grads, absent=None, backend="vmap", prepare=lambda state: state):
    optimizer = gj.decentralise(optax.sgd(1.0), protocol, explicit_rounds=True)
    round = gj.rounds.silent_round(4, 1)
    round = round if absent is None else gj.absence.mask_workers(round, absent)

    def one(params, grads):
        return gj.apply_gradients(
            optimizer, grads, prepare(optimizer.init(params)), params, round=round
        )

    place = gj.place(4, backend, devices=jax.devices()[: 1 if backend == "vmap" else 2])
    return place.map(one)(jnp.array(params, float), jnp.array(grads, float))


@pytest.mark.slow_but_one
@pytest.mark.parametrize("backend", ["vmap", "shard_map"])
@pytest.mark.parametrize("protocol", [gj.local_sgd(1), gj.diloco(optax.sgd(1.0), 1)])
def test_all_get_the_mean_of_the_active_workers_wherever_they_started(protocol, backend):
    found, _ = step(protocol, [1, 3, 100, 100], [0, 0, 0, np.nan], ABSENT, backend)
    assert found.tolist() == [2] * 4


def test_without_an_active_worker_nothing_is_averaged():
    assert step(gj.local_sgd(1), [1, 2, 3, 4], [0] * 4, np.ones(4, bool))[0].tolist() == [1, 2, 3, 4]


def test_an_inactive_worker_keeps_its_compression_error():
    def with_error(state):
        return state[0], state[1]._replace(error=jnp.ones(()))

    protocol = gj.diloco(optax.sgd(1.0), 1, compressor=gj.compression.sign())
    found, (_, state) = step(protocol, [0] * 4, [0] * 4, ABSENT, prepare=with_error)
    assert (found.tolist(), state.error.tolist()) == ([-0.5] * 4, [0, 0, 1, 1])


@pytest.mark.parametrize("protocol", [gj.all_reduce(), gj.elastic_averaging(0.1)])
def test_a_protocol_that_counts_inactive_workers_refuses_them(protocol):
    with pytest.raises(ValueError, match="inactive"):
        step(protocol, [0] * 4, [0] * 4, ABSENT)


def test_all_reduce_warns_after_the_optimizer_and_not_before():
    masked = optax.masked(gj.all_reduce(), True)
    step(lambda local: optax.chain(masked, local), [0] * 4, [0] * 4)
    with pytest.warns(UserWarning, match="not the gradients"):
        step(lambda local: optax.chain(local, masked), [0] * 4, [0] * 4)
