"""Optimizers inside a protocol: those that read the loss, accumulate gradients or follow a schedule."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from tests.support import cases, hlo

W = 2
READS_THE_BATCH = {
    "polyak_sgd": lambda: optax.polyak_sgd(),
    "reduce_on_plateau": lambda: optax.chain(optax.sgd(0.3), optax.contrib.reduce_on_plateau(0.5, 1)),
    "momo": lambda: optax.contrib.momo(),
    "accumulated polyak_sgd": lambda: optax.MultiSteps(optax.polyak_sgd(), 2),
    "sophia": lambda: optax.contrib.sophia(0.1, update_interval=1, clip_threshold=None),
}


@pytest.mark.parametrize(
    ("local", "protocol"),
    [
        *cases.in_turn(READS_THE_BATCH, [gj.all_reduce()]),
        *cases.in_turn(["accumulated polyak_sgd", "sophia"], [gj.post_local_sgd(start=8, period=100)]),
    ],
)
@pytest.mark.slow_but_one
def test_averaged_gradients_equal_one_worker_on_the_whole_batch(local, protocol, rng):
    def train(optimizer, batches):
        def step(carry, x):
            def loss(params):
                return jnp.mean((x @ params - 1) ** 2)

            params, state = carry
            value, grads = jax.value_and_grad(loss)(params)
            extra_args = {"obj_fn": loss} if local == "sophia" else {"value": value}
            return gj.apply_gradients(optimizer, grads, state, params, **extra_args), None

        return jax.lax.scan(step, (jnp.zeros(3), optimizer.init(jnp.zeros(3))), batches)[0][0]

    batches, make = rng.normal(size=(8, W * 4, 3)).astype("f"), READS_THE_BATCH[local]
    optimizer = gj.decentralise(make(), protocol)
    with jax.numpy_dtype_promotion("standard"):
        expected = jax.jit(lambda batches: train(make(), batches))(batches)
        shards = batches.reshape(8, W, 4, 3).swapaxes(0, 1)
        actual = gj.place(W, "vmap").map(lambda batches: train(optimizer, batches))(shards)
    np.testing.assert_array_equal(actual[0], actual[1])
    np.testing.assert_allclose(actual[0], expected, rtol=1e-4, atol=1e-5)


ACCUMULATORS = {
    "mean": lambda: optax.MultiSteps(optax.adam(0.1), 3),
    "sum": lambda: optax.MultiSteps(optax.sgd(0.1), 3, use_grad_mean=False).gradient_transformation(),
    "growing": lambda: optax.MultiSteps(optax.adam(0.1), lambda step: step + 1),
    "skipping": lambda: optax.MultiSteps(
        optax.sgd(0.1), 2, should_skip_update_fn=optax.skip_not_finite
    ),
}


@pytest.mark.parametrize(("name", "backend"), cases.in_turn(ACCUMULATORS, cases.BACKENDS))
@pytest.mark.slow
def test_accumulating_before_the_all_reduce_gives_the_same_result(name, backend, rng):
    params, grads = np.zeros((W, 3), "f"), rng.normal(size=(W, 6, 3)).astype("f")
    if name == "skipping":
        grads[0, 1] = np.nan  # on one worker only
    local, place = ACCUMULATORS[name](), gj.place(W, backend)
    each_micro_step = optax.chain(
        gj.all_reduce(), optax.GradientTransformation(local.init, local.update)
    )
    with jax.numpy_dtype_promotion("standard"):
        expected, _ = cases.train(each_micro_step, place, params, grads)
        actual, _ = cases.train(gj.decentralise(local, gj.all_reduce()), place, params, grads)
    np.testing.assert_array_equal(actual[0], actual[1])
    np.testing.assert_allclose(actual, expected, atol=1e-6, equal_nan=False)


@pytest.mark.parametrize("protocol", [gj.all_reduce(), gj.post_local_sgd(start=100, period=100)])
@pytest.mark.slow_but_one
def test_only_the_last_micro_step_communicates(protocol):
    """Before it, each worker's accumulator holds its own gradients."""
    optimizer = gj.decentralise(optax.MultiSteps(optax.sgd(0.1), 3), protocol)
    place, params = gj.place(W, "pmap"), np.zeros((W, 1), "f")
    with jax.numpy_dtype_promotion("standard"):
        _, state = cases.train(optimizer, place, params, np.array([[[1], [1]], [[3], [3]]], "f"))
        program = place.map(optimizer.update).lower(params, state, params).compile().as_text()
    assert optax.tree.get(state, "acc_grads").tolist() == [[1], [3]]
    assert " all-reduce(" in program
    assert not hlo.collectives(hlo.unconditional(program))


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("apply", [True, False])
@pytest.mark.slow
def test_slowmo_reads_its_schedule_by_optimizer_step(apply, is_wrapped):
    schedule, k = optax.cosine_decay_schedule(0.1, 12), 2
    protocol = gj.slowmo(2 * k, beta=0.7, learning_rate=schedule)
    wrapped = (lambda local: optax.chain(local, protocol), gj.uniform_peers(W, 0.0))
    local = optax.MultiSteps(optax.sgd(schedule), k)
    optimizer = gj.decentralise(local, *(wrapped if is_wrapped else [protocol]))
    expected = velocity = 0.0
    for period in range(6):  # the paper's equations, with a gradient of 1
        velocity = 0.7 * velocity + 2
        expected -= velocity * float(schedule(2 * period) + schedule(2 * period + 1)) / 2
    with jax.numpy_dtype_promotion("standard"):
        arguments = gj.place(W, "vmap"), np.zeros(W, "f"), np.ones((W, 12 * k), "f"), apply
        np.testing.assert_allclose(cases.train(optimizer, *arguments)[0], expected, rtol=1e-5)


def test_quasi_global_momentum_follows_the_learning_rate(rng):
    rates = np.array([0.0, 0.1, 0.1, 0.01, 0.01, 0.05], "f")
    grads = rng.normal(size=(W, len(rates))).astype("f")
    expected, momentum = np.zeros(W), np.zeros(W)
    for rate, grad in zip(rates, grads.T, strict=True):  # the paper's algorithm 1
        mixed = np.full(W, (expected - rate * (0.9 * momentum + grad)).mean())
        momentum = 0.8 * momentum + 0.2 * (expected - mixed) / rate if rate else momentum
        expected = mixed

    def schedule(step):
        return jnp.asarray(rates)[step]

    protocol = gj.quasi_global_momentum(0.9, 0.8, learning_rate=schedule)
    optimizer = gj.decentralise(optax.sgd(schedule), protocol, gj.schedules.static(gj.graphs.ring(W)))
    actual, _ = cases.train(optimizer, gj.place(W, "vmap"), np.zeros(W, "f"), grads)
    np.testing.assert_allclose(actual, expected, atol=1e-6)
    assert gj.protocols.SPECS["quasi_global_momentum"].follows_learning_rate


@pytest.mark.parametrize("variant", [case.values[0] for case in cases.variants()])
def test_optax_finds_the_parameters_in_every_state(variant):
    """This is how a state gets the shardings of its parameters."""
    params, names = {"a": jnp.ones(5), "b": {"c": jnp.ones((3, 7))}}, {"a": "a", "b": {"c": "c"}}
    optimizer = cases.optimizer_of(variant, optax.adam(0.1), W)
    state = jax.eval_shape(optimizer.init, params)
    found = optax.tree_map_params(
        optimizer, lambda _, name: name, state, names, transform_non_params=lambda _: "other"
    )
    by_shape = {(5,): "a", (3, 7): "c"}
    assert jax.tree.leaves(found) == [by_shape.get(x.shape, "other") for x in jax.tree.leaves(state)]


def test_a_users_update_without_keyword_arguments_works_with_accumulation():
    def update(updates, state, params=None, *, round=None):
        return 2 * updates, state

    protocol = gj.Protocol(lambda params: (), update)
    optimizer = gj.decentralise(optax.MultiSteps(optax.sgd(1.0), 1), protocol, gj.uniform_peers(2, 0.5))

    def step(params):
        return gj.apply_gradients(optimizer, params, optimizer.init(params), params)[0]

    with jax.numpy_dtype_promotion("standard"):  # MultiSteps divides by an integer
        assert gj.place(2, "vmap").map(step)(jnp.ones(2)).tolist() == [-1, -1]
