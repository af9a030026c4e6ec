"""Under All-reduce, the model state that training reads stays equal on all workers, if asked."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.run import advice
from gossip_jax.runner.trainer.checks import inspection
from gossip_jax.runner.trainer.steps import workload
from tests.support.regression import set_up, trained

X = np.random.default_rng(0).normal(size=32).astype(np.float32)
START = {
    "bias": np.float32(0),  # read, and computed from the batch
    "largest": np.int32(0),  # likewise
    "load": np.float32(0),  # reaches the bias
    "statistic": np.float32(0),  # never read, as in batch norm
    "steps": np.int32(0),  # read, but equal anyway
}


def loss(weight, batch, state):
    mean = jnp.sum(jnp.where(batch > 0, batch, 0)) / jnp.sum(batch > 0, dtype=float)
    read = state["bias"] + (state["steps"] + state["largest"]).astype(float) / 1000
    return weight * read, {
        "bias": state["bias"] + state["load"] + mean,
        "largest": (100 * jnp.maximum(batch.max(), 0)).astype(int),
        "load": mean,
        "statistic": batch.mean(),
        "steps": state["steps"] + 1,
    }


TASK = Task(
    data=Dataset(X, X, validation=X),
    init=lambda key: (jnp.zeros(()), START),
    loss=loss,
    score=lambda weight, batch: {"loss": weight},
    count=lambda batch: jnp.sum(batch > 0),
    optimizer=optax.sgd(0.1),
)


def progress_of(task=TASK, **settings):
    """Every step takes all examples."""
    given = {
        "protocol": "all_reduce",
        "batch_size": 32,
        "epochs": 3,
        "share_statistics": True,
    } | settings
    return trained(set_up(task, **given)).progress


def equal_leaves(progress):
    return {name for name, leaf in progress.state.model_state.items() if len(np.unique(leaf)) == 1}


@pytest.mark.slow
@pytest.mark.parametrize(("backend", "is_light"), [("vmap", True), ("pmap", True), ("pmap", False)])
def test_the_result_is_that_of_a_plain_loop_and_its_bytes_are_counted(backend, is_light, monkeypatch):
    monkeypatch.setattr(workload.Workload, "is_light", is_light)
    weight, state = jnp.zeros(()), START
    for _ in range(3):
        gradient, state = jax.grad(loss, has_aux=True)(weight, X, state)
        weight -= 0.1 * gradient
    found = progress_of(backend=backend)
    np.testing.assert_allclose(found.state.params, weight, rtol=1e-5)
    assert equal_leaves(found) == START.keys() - {"statistic"}
    for name in equal_leaves(found):
        np.testing.assert_allclose(found.state.model_state[name], state[name], rtol=1e-5)
    # A ring of 4 sends 1.5 times the weight and three numbers of the state, in each of 3 steps.
    assert found.traffic.bytes_sent.tolist() == [1.5 * 16 * 3] * 4
    assert found.traffic.exchanges == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{"share_statistics": False}, {"share_statistics": None, "strict_task": False}]
)
def test_the_state_stays_local_on_request_and_in_a_stored_run(settings):
    found = progress_of(**settings)
    assert equal_leaves(found) == {"steps"}
    assert found.traffic.bytes_sent.tolist() == [1.5 * 4 * 3] * 4


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["vmap", "pmap"])
def test_post_local_sgd_shares_the_state_while_it_averages_gradients(backend):
    settings = {"protocol": "post_local_sgd", "start": 2, "period": 8, "backend": backend}
    early, late = (progress_of(**settings, epochs=epochs) for epochs in (2, 3))
    assert "bias" in equal_leaves(early) - equal_leaves(late)
    # The flag also averages all five numbers of the state whenever the workers synchronise.
    assert late.traffic.bytes_sent.tolist() == [1.5 * (16 + 20) * 2] * 4


@pytest.mark.slow
def test_a_step_without_units_keeps_the_state():
    task = dataclasses.replace(
        TASK,
        data=Dataset(-abs(X), X, validation=X),
        init=lambda key: (jnp.zeros(()), START | {"bias": np.float32(3)}),
    )
    assert progress_of(task).state.model_state["bias"].tolist() == [3] * 4


@pytest.mark.parametrize("protocol", ["all_reduce", "post_local_sgd"])
def test_state_that_depends_on_the_batch_is_refused_until_the_user_says_what_it_is(protocol):
    with pytest.raises(ValueError, match=r"state\['bias'\].* --share-statistics .* --no-share-stat"):
        set_up(TASK, protocol=protocol)


def test_statistics_that_training_does_not_read_need_no_answer():
    def batch_norm(weight, batch, state):
        return weight * state["steps"].astype(float), loss(weight, batch, state)[1]

    task = dataclasses.replace(TASK, loss=batch_norm)
    assert not set_up(task, protocol="all_reduce").engine.program.step.shared
    asked = set_up(task, protocol="all_reduce", share_statistics=True)
    assert any("--share-statistics has no effect" in one for one in advice.warnings(asked))


@pytest.mark.slow
def test_a_stored_run_that_has_not_said_it_does_so_when_it_resumes(tmp_path, monkeypatch):
    settings = {"protocol": "all_reduce", "batch_size": 32, "backend": "vmap", "epochs": 1}
    with monkeypatch.context() as earlier:  # a release that did not ask
        earlier.setattr(inspection, "_shares_state", lambda *_: False)
        run = runner.train(TASK, Config(**settings, out=tmp_path / "run"), quiet=True)
    with pytest.raises(ValueError, match="share_statistics=False"):
        runner.train(TASK, Config(resume=run, epochs=2), quiet=True)
    runner.train(TASK, Config(resume=run, epochs=2, share_statistics=True), quiet=True)
    assert len({float(runner.load_model(run, worker=one)["state"]["bias"]) for one in range(4)}) == 1
    runner.train(TASK, Config(resume=run, epochs=3), quiet=True)
    with pytest.raises(ValueError, match="cannot change it"):
        runner.train(TASK, Config(resume=run, epochs=4, share_statistics=False), quiet=True)
