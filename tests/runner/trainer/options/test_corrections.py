"""Corrected gossip in the trainer: its default gain, and its corrections when the workers change.

tests/runner/test_pairs.py compares whole runs with NumPy.
"""

import contextlib
import dataclasses
import json

import jax
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax.runner import Config
from gossip_jax.runner.config import resolve
from gossip_jax.runner.storage import leaves, parts, states
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.recovery import restore
from gossip_jax.runner.trainer import drawn_rounds, loop
from gossip_jax.runner.trainer.progress.state import Shares
from gossip_jax.runner.trainer.setup import initial_progress
from tests.runner.trainer import test_control as control
from tests.runner.trainer.test_control import TASK, W
from tests.support.cases import of_type
from tests.support.trainer import set_up

SETTINGS = control.SETTINGS | {"protocol": "corrected_gossip", "p": 1.0, "period": 3}
OPTIMA, STEPS = np.arange(W) ** 2, 1800


@pytest.fixture(autouse=True)
def with_standard_promotion():
    with jax.numpy_dtype_promotion("standard"):  # optax mixes float and int32
        yield


def configured(**settings):
    length = {"steps": STEPS, "eval_every": STEPS // 2}
    return Config(**SETTINGS | length | settings, task=TASK.name, task_object=TASK)


def corrections_of(progress):
    return of_type(jax.device_get(progress.state.opt_state), gj.CorrectionState).correction[:, 0]


def replayed(gain):
    """Returns the replicas at the end of a run with `SETTINGS`."""
    rounds = gj.training.draw_rounds(gj.pairing(W, 1.0, 3), gj.keys.run_key(0), 1, control.STEPS)
    x, correction = np.zeros((2, W))
    for contact in np.asarray(gj.in_contact(rounds)):
        pull = 0.5 * (contact @ x - contact.sum(axis=1) * x)
        correction = correction + gain * pull
        x = x - 0.125 * (x - OPTIMA) + pull + correction
    return x


@pytest.mark.parametrize(
    ("settings", "lag"),
    [
        ({"peers": "pairing", "p": 1.0, "period": 16}, 16),
        ({"peers": "pairing", "p": 1.0, "period": 16, "overlap": 8}, 32),
        ({"peers": "pairing", "p": 1.0, "period": 16, "overlap": 99}, 48),
        ({"peers": "pairing", "p": 1.0, "period": 16, "alpha": 0.75}, 32),
        ({"peers": "pairing", "p": 1.0, "period": 16, "drop_rate": 0.5}, 32),
        ({"workers": 16, "p": 1 / 32}, 32 / (2 - 1 / 15)),
        ({"peers": "graph", "graph": "ring", "period": 4, "alpha": 0.25}, 4),
        ({"peers": "graph", "graph": "ring", "period": 4, "alpha": 0.45}, 20),
        ({"p": 0.0}, np.inf),
        ({"workers": 1}, np.inf),
    ],
    ids=str,
)
def test_the_default_gain_is_an_eighth_of_the_inverse_of_the_lag(settings, lag):
    config = resolve(Config(protocol="corrected_gossip", **settings))
    assert config.settings()["gain"] == pytest.approx(1 / 8 / lag, rel=0.005)
    assert resolve(config) == config


def test_a_gain_is_checked_and_is_needed_with_own_peers():
    with pytest.raises(ValueError, match=r"--gain must be in \[0, 1\]; got -1"):
        resolve(Config(protocol="corrected_gossip", gain=-1.0))
    with pytest.raises(ValueError, match="does not say how often workers exchange, so give --gain"):
        resolve(Config(protocol="corrected_gossip", peers="mine.py:peers"))


@pytest.mark.slow
def test_the_default_gain_follows_a_schedule_of_p_and_the_loss_of_peers():
    setup = set_up(configured(p="1,1/4@2,0@4", period=1))
    progress = initial_progress(setup)._replace(isolated={3: 4})
    planned = drawn_rounds.of_single_run(setup, progress)
    np.testing.assert_allclose(planned.varying["gain"][1:6], [1 / 8, 1 / 8, 1 / 32, 1 / 48, 0], 1e-6)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    "settings",
    [
        {"overlap": 2},
        {"peers": "uniform", "p": "1/2,1/16@20,1/4@400", "period": 1},
        {"alpha": 0.9},
        {"peers": "graph", "graph": "ring", "period": 1, "alpha": 0.45},
    ],
    ids=str,
)
def test_with_the_default_gain_every_worker_reaches_the_optimum(settings):
    setup = set_up(configured(**settings))
    progress = loop.train_to(setup, initial_progress(setup), STEPS)
    np.testing.assert_allclose(progress.state.params, OPTIMA.mean(), atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, {"overlap": 2}, {"pace": (1, 1, 1, 5)}], ids=str)
def test_if_p_falls_all_corrections_shrink_by_one_factor(more):
    """The slow worker skips the steps at which p is lowest."""
    setup = set_up(configured(p="1,1/64@31,1/16@33", period=1, **more))
    before = loop.train_to(setup, initial_progress(setup), 30)
    size = abs(corrections_of(before)).max()
    after = corrections_of(loop.train_to(setup, before, 60))
    assert abs(after).max() < size / 4
    assert abs(after.sum()) < 1e-5


def plateau(rate):
    return optax.chain(optax.sgd(rate), optax.contrib.reduce_on_plateau())


FALLING = optax.cosine_decay_schedule(0.1, 10)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("protocol", "optimizer", "refusal"),
    [
        ("slowmo", optax.adam(FALLING), "by itself"),
        ("quasi_global_momentum", plateau, "by itself"),
        ("corrected_gossip", optax.inject_hyperparams(optax.sgd)(FALLING), "by itself"),
        (
            "slowmo",
            lambda rate: optax.chain(optax.sgd(rate), optax.scale_by_schedule(FALLING)),
            "by itself",
        ),
        ("corrected_gossip", lambda rate: optax.MultiSteps(optax.sgd(rate), 2), None),
        ("corrected_gossip", optax.adam(optax.constant_schedule(0.1)), None),
        ("corrected_gossip", optax.inject_hyperparams(optax.sgd)(0.1, momentum=FALLING), None),
        ("slowmo", optax.inject_hyperparams(optax.adam), None),
        ("local_sgd", plateau, None),
    ],
)
def test_an_optimizer_is_refused_if_the_protocol_would_follow_another_rate(
    protocol, optimizer, refusal
):
    task = dataclasses.replace(TASK, optimizer=optimizer)
    settings = {name: control.SETTINGS[name] for name in ("workers", "batch_size", "backend", "steps")}
    settings |= {"warmup": 4} if callable(optimizer) else {}
    with pytest.raises(ValueError, match=refusal) if refusal else contextlib.nullcontext():
        set_up(Config(**settings, protocol=protocol, task=task.name, task_object=task))


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [0, 2])
def test_a_schedule_inside_the_optimizer_is_refused_until_the_task_states_it(overlap):
    rate = optax.piecewise_constant_schedule(0.125, {STEPS - 20: 0.01})
    settings = {
        name: one for name, one in SETTINGS.items() if name not in ("learning_rate", "momentum")
    }
    settings |= {"steps": STEPS, "eval_every": STEPS, "overlap": overlap, "task": TASK.name}
    hidden = dataclasses.replace(TASK, optimizer=optax.sgd(rate))
    with pytest.raises(ValueError, match=r"Task\(optimizer=optax.adamw, schedule=\.\.\.\)"):
        set_up(Config(**settings, task_object=hidden))
    stated = dataclasses.replace(TASK, optimizer=optax.sgd, schedule=rate)
    setup = set_up(Config(**settings, task_object=stated))
    progress = loop.train_to(setup, initial_progress(setup), STEPS)
    np.testing.assert_allclose(progress.state.params, OPTIMA.mean(), atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(("p", "stored"), [(1.0, 0.0417), ("1,1@5", None)])
def test_a_run_stores_its_derived_gain_and_resumes_with_it(p, stored, tmp_path):
    """With a schedule of p, each step has its own gain."""
    runner.train(TASK, Config(**SETTINGS | {"steps": 12, "p": p}, out=tmp_path / "run"), quiet=True)
    assert json.loads((tmp_path / "run" / "config.json").read_text())["gain"] == stored
    runner.train(TASK, Config(resume=tmp_path / "run", steps=control.STEPS), quiet=True)
    found = [runner.load_model(tmp_path / "run", worker=one)["params"][0] for one in range(W)]
    np.testing.assert_allclose(found, replayed(stored or 1 / 24), rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("overlap", "step"), [(0, 30), (2, 30), (2, 31)])
def test_after_a_loss_the_survivors_reach_their_own_optimum(overlap, step):
    whole, left = set_up(config := configured(overlap=overlap)), [0, 1, 2]
    before = loop.train_to(whole, initial_progress(whole), step)
    three = set_up(config, workers=left)
    rows = three.engine.program.placement.scatter(
        jax.tree.map(lambda x: np.asarray(x)[left], before.state)
    )
    after = loop.train_to(three, before._replace(state=rows, isolated={3: step + 1}), STEPS)
    np.testing.assert_allclose(after.state.params, OPTIMA[left].mean(), atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [0, 2])
def test_after_a_worker_has_joined_all_reach_the_optimum(overlap, tmp_path):
    journal = Journal(setup := set_up(configured(overlap=overlap)), Checkpoints(tmp_path))
    before = loop.train_to(setup, journal.start(), 31)
    held, notes = (
        states.to_host(setup.engine, before.state),
        journal.notes(before) | {"lost": {"3": 32}},
    )
    saved = {parts.of_worker(one): leaves.to_host(held[one]) for one in range(3)}
    journal.checkpoints.start_save_parts(before.position, saved, notes)
    journal.checkpoints.finish()
    (joined,) = restore.latest([journal])
    assert joined.position == before.position
    after = loop.train_to(setup, joined, STEPS)
    np.testing.assert_allclose(after.state.params, OPTIMA.mean(), atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [0, 2])
def test_if_the_shares_change_the_sum_is_zero_with_the_new_weights(overlap):
    setup = set_up(configured(shares=(1, 1, 1, 1), overlap=overlap))
    shares = Shares.initial(setup.config).changed(31, (4, 2, 1, 1))
    progress = loop.train_to(setup, initial_progress(setup)._replace(shares=shares), 60)
    corrections = corrections_of(progress)
    assert abs(corrections.sum()) > 0.1
    assert abs(shares.latest @ corrections) < 1e-5


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:with unequal shares")
def test_in_a_branch_with_other_weights_all_reach_the_optimum(tmp_path):
    first = SETTINGS | {"overlap": 2, "shares": (4, 2, 1, 1)}
    runner.train(TASK, Config(**first, out=tmp_path / "first"), quiet=True)
    second = SETTINGS | {"overlap": 2, "steps": STEPS, "eval_every": STEPS}
    runner.train(
        TASK, Config(**second, init_from=tmp_path / "first", out=tmp_path / "second"), quiet=True
    )
    found = [runner.load_model(tmp_path / "second", worker=one)["params"] for one in range(W)]
    np.testing.assert_allclose(found, OPTIMA.mean(), atol=1e-3)
