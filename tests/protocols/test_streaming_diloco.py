"""Streaming DiLoCo: its fragments, its outer optimizer, and states that version 0.2.0 stored."""

import functools
from pathlib import Path

import equinox
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossip_jax as gj
from tests.support import cases

W, STEPS = 2, 8
SHAPES = {"embed": (3, 2), "layers": (4, 2, 3)}
ROWS = np.array([1, 0, 0, 1])


def by_name(params):
    return {name: "mean" if name == "embed" and leaf.ndim else "rest" for name, leaf in params.items()}


OUTER = {
    "by name": optax.partition({"mean": optax.sgd(1.0), "rest": optax.sgd(0.7, 0.9)}, by_name),
    "adam with a schedule": optax.adam(optax.linear_schedule(0.3, 0.1, 3)),
}


def run(protocol, first_step=1):
    rng = np.random.default_rng(0)
    params = {name: np.ones((W, *shape), "f") for name, shape in SHAPES.items()}
    grads = {name: rng.normal(size=(W, STEPS, *shape)).astype("f") for name, shape in SHAPES.items()}
    optimizer = gj.decentralise(optax.sgd(0.1), protocol)
    shifted = optax.GradientTransformation(
        lambda params: optimizer.init(params)._replace(count=jnp.int32(first_step - 1)),
        optimizer.update,
    )
    with jax.numpy_dtype_promotion("standard"):
        return cases.train(shifted, gj.place(W, "vmap"), params, grads)[0]


@functools.cache
def by_diloco(outer, first_step):
    return run(gj.diloco(OUTER[outer], period=4), first_step)


@pytest.mark.parametrize(
    ("outer", "pattern", "labels"),
    [
        ("by name", "contiguous", {"embed": 0, "layers": 1}),
        ("adam with a schedule", "sliced", {"embed": [0, 0, 1], "layers": [0, 0, 1, 1]}),
        ("adam with a schedule", "strided", {"embed": [0, 1, 0], "layers": [0, 1, 0, 1]}),
        ("by name", {"embed": 1, "layers": ROWS}, {"embed": 1, "layers": ROWS}),
        ("by name", lambda params: 1, {"embed": 1, "layers": 1}),
    ],
)
@pytest.mark.slow
def test_each_fragment_trains_as_under_diloco_at_its_own_steps(outer, pattern, labels):
    actual = run(gj.streaming_diloco(OUTER[outer], period=4, fragments=2, pattern=pattern))
    by_fragment = [by_diloco(outer, first_step) for first_step in (1, 3)]
    for name, shape in SHAPES.items():
        label = np.reshape(labels[name], (1, -1, *[1] * (len(shape) - 1)))
        expected = np.where(label == 0, by_fragment[0][name], by_fragment[1][name])
        np.testing.assert_allclose(actual[name], expected, atol=1e-6)


def shares(params, fragments, **options):
    """The share of the model that each fragment holds."""
    count = functools.partial(gj.protocols.SPECS["streaming_diloco"].count, **options)
    rounds = [gj.Round([-1, -1], step=fragments + number) for number in range(fragments)]
    sent = np.array(
        [count(one, params, period=fragments, fragments=fragments).busiest for one in rounds]
    )
    assert sent.sum() == gj.traffic.num_bytes(params)
    return (sent / sent.sum()).tolist()


def test_stacked_layers_are_sliced_if_fragments_would_stay_empty():
    shapes = {"attention": (8, 16, 16), "embed": (16, 16), "mlp": (8, 16, 64)}
    params = {name: jax.ShapeDtypeStruct(shape, jnp.float32) for name, shape in shapes.items()}
    assert shares(params, 8) == [1 / 8] * 8
    assert shares(params, 8, pattern="contiguous").count(0) == 5


def test_other_models_keep_whole_leaves_by_default():
    assert shares([jnp.zeros((4, 4))] * 2, 4) == [0, 0.5, 0, 0.5]


def test_strided_fragments_take_numbered_layers_in_turn():
    params = {f"layer_{n}": {"bias": jnp.zeros(n), "kernel": jnp.zeros(n)} for n in (1, 2, 3, 10)}
    params["head"] = jnp.zeros(8)  # goes to the smaller fragment
    assert shares(params, 2, pattern="strided") == [24 / 40, 16 / 40]


@pytest.mark.parametrize("form", ["tree", "function", "function that is a pytree"])
def test_the_labels_of_a_callable_model_are_not_taken_for_a_function(form):
    params = equinox.nn.Linear(3, 2, key=jax.random.key(0))

    def labels_of(params):
        return jax.tree.map(lambda leaf: int(leaf.ndim == 2), params)

    patterns = {
        "tree": labels_of(params),
        "function": labels_of,
        "function that is a pytree": jax.tree_util.Partial(labels_of),
    }
    assert shares(params, 2, pattern=patterns[form]) == [2 / 8, 6 / 8]


@pytest.mark.parametrize("pattern", ["stride", {"a": 2}, {"a": 0.0}, {"b": 0}, {"a": np.zeros(2, int)}])
def test_a_pattern_that_does_not_fit_is_refused(pattern):
    def step(params):
        optimizer = gj.decentralise(optax.sgd(0.1), gj.streaming_diloco(fragments=2, pattern=pattern))
        return optimizer.update(params, optimizer.init(params), params)

    with pytest.raises(ValueError, match=r"streaming_diloco: .*pattern"):
        jax.eval_shape(gj.place(W, "vmap").map(step), {"a": jnp.zeros((W, 3))})


STORED = Path(__file__).with_name("streaming_states_0_2_0.npz")
"""Made by version 0.2.0: for each outer optimizer, `(params, state)` by `keystr` after 5 steps of
`stored_case`, and the parameters after 10.
"""
STORED_OUTER = {
    "adam": optax.adam(0.1),
    "nesterov": None,
    "adafactor": optax.adafactor(0.1, min_dim_size_to_factor=2),
}


def stored_case(name):
    protocol = gj.streaming_diloco(STORED_OUTER[name], period=4, fragments=2, delay=1, merge=0.5)
    optimizer, place = gj.decentralise(optax.sgd(0.1), protocol), gj.place(W, "vmap")

    def step(params, state, target):
        updates, state = optimizer.update(jax.tree.map(lambda p: p - target, params), state, params)
        return optax.apply_updates(params, updates), state

    params = {
        "a": [jnp.ones(2), jnp.full(2, 2.0)],
        "b": jnp.arange(4.0).reshape(2, 2),
        "c": jnp.ones(2),
    }
    return place.replicate((params, optimizer.init(params))), place.map(step)


@pytest.mark.parametrize("name", STORED_OUTER)
@pytest.mark.slow
def test_a_state_of_version_0_2_0_resumes_to_the_same_parameters(name):
    with np.load(STORED) as file:
        stored = {key.split(" ", 1)[1]: file[key] for key in file if key.startswith(f"{name} ")}
    expected = stored.pop("end")
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        like, step = stored_case(name)
        carry = gj.upgrade_state(stored, like)
        jax.tree.map(np.testing.assert_array_equal, gj.upgrade_state(carry, like), carry)
        for _ in range(5):
            carry = step(*carry, jnp.array([-1.0, 3.0]))
    actual = np.concatenate([leaf.ravel() for leaf in jax.tree.leaves(carry[0])])
    np.testing.assert_allclose(actual, expected, atol=1e-6)


@pytest.mark.slow
def test_an_orbax_checkpoint_in_the_old_layout_is_upgraded(tmp_path):
    ocp = pytest.importorskip("orbax.checkpoint")
    params = {"a": np.ones(2, "f"), "b": np.ones(2, "f")}
    traces = [(optax.TraceState([np.full(2, n, "f")]), optax.EmptyState()) for n in (3, 4)]
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "old", {"params": params, "optimizers": traces, "flight": None})
        checkpointer.wait_until_finished()
        restored = checkpointer.restore(tmp_path / "old")
    state = gj.upgrade_state(restored, gj.streaming_diloco(fragments=2).init(params))
    assert jax.tree.map(np.sum, optax.tree.get(state, "trace")) == {"a": 6, "b": 8}


@pytest.mark.slow
@pytest.mark.parametrize("momentum", [0.9, None])
def test_an_old_state_of_stacked_layers_continues_exactly_or_is_refused(momentum):
    """Version 0.2.0 had the head in fragment 0 and all layers in fragment 2."""
    outer, place = optax.sgd(1.0, momentum), gj.place(W, "vmap")
    params = {"head": jnp.zeros(3), "layers": jnp.zeros((4, 3, 3))}
    optimizers = [outer.init(leaves) for leaves in ([params["head"]], [], [params["layers"]], [])]
    stored = place.replicate(gj.StreamingState(params, optimizers, None))

    def step(protocol, state):
        def update(state, slope):
            updates = jax.tree.map(lambda leaf: jnp.full_like(leaf, slope), params)
            return protocol.update(updates, state, params, round=gj.Round([-1] * W, step=2))[0]

        return place.map(update)(state, jnp.array([1.0, 3.0]))

    default = gj.streaming_diloco(outer, period=4)
    like = place.replicate(default.init(params))
    assert jax.tree.structure(gj.upgrade_state(like, like)) == jax.tree.structure(like)
    with pytest.raises(ValueError, match='pattern="contiguous"'):
        gj.upgrade_state(stored, like)
    with pytest.raises(ValueError, match='pattern="contiguous"'):
        step(default, stored)  # as unpickled
    contiguous = gj.streaming_diloco(outer, period=4, pattern="contiguous")
    updates = step(contiguous, gj.upgrade_state(stored, place.replicate(contiguous.init(params))))
    assert (updates["layers"] == 2).all()
    assert updates["head"][:, 0].tolist() == [1, 3]


def test_a_stored_state_of_another_model_is_refused():
    like = {"a": np.zeros(2)}
    for stored, message in (
        ({}, "no leaf a"),
        ({"a": np.zeros(3)}, "shape"),
        (like | {"b": 1}, "leaf b"),
    ):
        with pytest.raises(ValueError, match=message):
            gj.upgrade_state(stored, like)
