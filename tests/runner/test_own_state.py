"""A task's state means what it means in a loop of one's own: keys, masks, modes and bound arguments."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner import Dataset, Task
from gossip_jax.runner.storage import states
from gossip_jax.runner.storage.recovery.nonfinite import Diverged
from gossip_jax.runner.trainer.setup import initial_progress
from tests.support.regression import configured, set_up, trained

ONES = np.ones(32, np.float32)
BASE = Task(
    data=Dataset(ONES, ONES[:4], validation=ONES[:4]),
    init=lambda key: jnp.zeros(64),
    loss=lambda weights, batch: weights.sum() * batch.mean(),
    optimizer=optax.sgd(1.0),
)
changed = functools.partial(dataclasses.replace, BASE)


def noisy(state, draw):
    """Returns a task whose weights sum the noise that is drawn from the state."""

    def loss(weights, batch, state):
        key, state = draw(state)
        return weights @ jax.random.normal(key, weights.shape), state

    return changed(init=lambda key: (jnp.zeros(64), state), loss=loss, score=loss)


def by_splitting(key):
    return tuple(jax.random.split(key))


def by_counting(state):
    return jax.random.fold_in(*state), (state[0], state[1] + 1)


def distinct_rows(stacked):
    return len(np.unique(np.asarray(stacked), axis=0))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "draw"),
    [
        (lambda: jax.random.key(1), by_splitting),
        (lambda: jax.random.PRNGKey(1), by_splitting),
        (lambda: (jax.random.key(1), jnp.uint32(0)), by_counting),
    ],
    ids=["typed", "raw", "counted"],
)
def test_each_worker_draws_its_own_stream_and_worker_0_that_of_a_plain_loop(make, draw):
    setup = set_up(noisy(make(), draw), protocol="no_communication", steps=2, eval_every=2)
    found = trained(setup).progress.state.params
    assert distinct_rows(found) == 4
    first, state = draw(make())
    noise = [jax.random.normal(key, (64,)) for key in (first, draw(state)[0])]
    np.testing.assert_allclose(found[0], -sum(noise), atol=1e-6)


@pytest.mark.slow
def test_a_key_that_never_advances_is_a_constant_of_the_model():
    task = noisy(jax.random.key(1), lambda key: (key, key))
    found = trained(set_up(task, protocol="no_communication", steps=1)).progress.state.params
    assert distinct_rows(found) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("protocol", "distinct"), [("no_communication", 4), ("all_reduce", 1)])
def test_an_optimizers_noise_differs_between_workers_unless_replicas_must_stay_equal(
    protocol, distinct
):
    task = changed(optimizer=optax.noisy_sgd(1.0, key=0))
    with jax.numpy_dtype_promotion("standard"):
        found = trained(set_up(task, protocol=protocol, steps=1)).progress.state.params
    assert distinct_rows(found) == distinct


@pytest.mark.slow
def test_a_worker_that_copies_anothers_state_gets_its_own_keys():
    setup = set_up(noisy(jax.random.key(1), by_splitting))
    before = states.to_host(setup.engine, initial_progress(setup).state)
    after = states.restart_workers(setup, before, [0, 2], [1, 3])
    assert distinct_rows([jax.random.key_data(one.model_state) for one in after.values()]) == 4


def masked(where, poisoned_above=np.inf):
    """Returns a task with a mask of -inf. Its gradient is infinite once a logit is above a limit."""
    mask = np.float32([0, 0, -np.inf])

    def loss(params, batch, state):
        logits = params["logits"] + jax.lax.stop_gradient((params | state)["mask"])
        return -jax.nn.log_softmax(logits)[0] / (logits[0] <= poisoned_above).astype(float), state

    def init(key):
        parts = {"params": {"logits": jnp.zeros(3)}, "state": {}}
        parts[where]["mask"] = mask
        return parts["params"], parts["state"]

    return changed(init=init, loss=loss)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("where", "settings"),
    [
        ("state", {"protocol": "local_sgd", "period": 2, "share_statistics": True}),
        ("params", {"protocol": "diloco", "period": 2, "outer_momentum": 0.1}),
        ("params", {"p": 0.5, "asynchronous": True}),
    ],
)
def test_an_infinity_from_init_is_no_divergence(where, settings, tmp_path):
    run = runner.train(masked(where), configured(out=tmp_path / "run", **settings), quiet=True)
    assert run.scores["aggregate_loss"] < np.log(2)


@pytest.mark.slow
def test_a_divergence_beside_a_mask_is_found_at_its_step(tmp_path):
    with pytest.raises(Diverged, match="at step 3,"):  # the logit is 0.5 after one step, and then 0.77
        runner.train(masked("state", 0.6), configured(out=tmp_path / "run"), quiet=True)


def scaled(weights, batch, frozen=2.0, key=1.0, state=1.0):
    return weights.sum() * frozen * key * state


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "gradient"),
    [
        (functools.partial(scaled, frozen=3.0, key=5.0, state=7.0), 105),
        (jax.jit(functools.partial(scaled, frozen=3.0, key=5.0, state=7.0)), 105),
        (lambda weights, batch, frozen=2.0: scaled(weights, batch, frozen), 2),
    ],
    ids=["partial", "jitted", "default"],
)
def test_a_bound_argument_is_never_replaced(loss, gradient):
    assert (trained(set_up(changed(loss=loss), steps=1)).progress.state.params == -gradient).all()


def with_state(loss):
    return changed(init=lambda key: (jnp.zeros(64), jnp.zeros(())), loss=loss)


BATCH_NORM = with_state(lambda w, batch, state: (w.sum() - batch.mean(), (state + batch.mean()) / 2))
DROPOUT = changed(
    loss=lambda w, batch, key: jnp.where(jax.random.bernoulli(key, 0.5, (64,)), w, 0).sum()
)


@pytest.mark.parametrize(
    "task",
    [
        BATCH_NORM,
        DROPOUT,
        with_state(lambda w, batch, state: (w.sum() - state, state + batch.mean())),
        changed(loss=lambda w, batch, key: w @ (jax.random.uniform(key, (64,)) > 0.5).astype(float)),
        changed(
            loss=lambda w, batch, key: (w.sum(), {"noise": jax.random.normal(key)}),
            metrics=[runner.Metric(name="loss"), runner.Metric(name="noise")],
        ),
    ],
    ids=["batch norm", "dropout", "changing state", "uniform", "random metric"],
)
def test_a_random_or_stateful_loss_is_the_score_only_on_request_or_in_a_stored_run(task):
    with pytest.raises(ValueError, match=r"has no score.*score=loss"):
        set_up(task)
    assert not set_up(dataclasses.replace(task, score=task.loss)).warnings
    assert "has no score" in set_up(task, strict_task=False).warnings[0]


@pytest.mark.parametrize(
    "task",
    [
        with_state(lambda w, batch, state: (w.sum() - state, state)),
        with_state(lambda w, batch, state: jax.checkpoint(lambda w, s: (w.sum() - s, s))(w, state)),
        changed(loss=lambda w, batch, key: w.sum()),
        changed(loss=lambda w, batch, key: (w.sum(), {"noise": jax.random.normal(key)})),
    ],
    ids=[
        "constant state",
        "state that is passed through",
        "unused key",
        "random value that is no score",
    ],
)
def test_a_loss_without_such_effects_is_the_default_score(task):
    assert not set_up(task).warnings


@pytest.mark.slow
def test_the_loss_is_traced_only_for_micro_batches():
    def loss(weights, batch):
        sizes.add(len(batch))
        return weights.sum()

    sizes = set()
    task = changed(loss=loss, score=lambda weights, batch: {"loss": weights.sum()})
    trained(set_up(task, batch_size=16, accumulate=2))
    assert sizes == {2}
