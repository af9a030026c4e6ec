"""p and α by schedule and by controller, a user's own rounds, and counts that are true or unknown."""

import dataclasses
import math
import runpy
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from matplotlib.text import Text

import gossip_jax as gj
from gossip_jax import exchange, runner
from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.config import resolve
from gossip_jax.runner.trainer import control, drawn_rounds, loop
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.trainer.steps import workload
from gossip_jax.spec import Spec
from tests.support.commands import ROOT
from tests.support.trainer import set_up

W, STEPS = 4, 24


class Targets:
    """Worker i always reads i², so its gradient is θ - i²."""

    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        return np.full((num_steps, batch_size, 1), worker**2, np.float32)


TASK = Task(
    data=Dataset(Targets(), np.zeros((2, 1), np.float32)),
    init=lambda key: jnp.zeros(3),
    loss=lambda w, x: jnp.sum((w - x.mean()) ** 2) / 2,
)
SETTINGS = {"workers": W, "batch_size": W, "steps": STEPS, "eval_every": 12, "backend": "vmap"}
SETTINGS |= {"learning_rate": 0.125, "momentum": 0.0, "peers": "pairing", "cache": False}
FALLING = {"p": "1,1/2@25%,1/8@15", "alpha": "1/2,1/8@10"}
P, ALPHA = np.repeat([1, 0.5, 0.125], [6, 9, 9]), np.repeat([0.5, 0.125], [10, 14])


@pytest.fixture(autouse=True)
def with_standard_promotion():
    with jax.numpy_dtype_promotion("standard"):  # optax mixes float and int32
        yield


def trained(pauses=(), **settings):
    setup = set_up(Config(**SETTINGS | settings, task=TASK.name, task_object=TASK))
    progress = initial_progress(setup)
    for step in (*pauses, STEPS):
        progress = loop.train_to(setup, progress, step)
    return np.asarray(progress.state.params)[:, 0], progress.traffic, setup.log.control.decisions


def replayed(p, alpha):
    """Returns the replicas before the first step and after each, and the number of exchanges."""
    draw = gj.pairing(W, lambda count: jnp.asarray(p)[count])
    contacts = np.asarray(gj.in_contact(gj.training.draw_rounds(draw, gj.keys.run_key(0), 1, STEPS)))
    found = [x := np.zeros(W)]
    for contact, rate in zip(contacts, alpha, strict=True):
        x = x - 0.125 * (x - np.arange(W) ** 2) - rate * (contact.sum(axis=1) * x - contact @ x)
        found.append(x)
    return np.array(found), contacts.sum() // 2


@pytest.mark.slow
@pytest.mark.parametrize("way", ["vmap", "pmap", "split", "gpu"])
def test_falling_p_and_alpha_equal_numpy(way, monkeypatch):
    if way == "split":
        monkeypatch.setattr(workload, "_LIGHT_STATE", 0)
    if way == "gpu":
        monkeypatch.setattr("gossip_jax._base.axis._platform", lambda: "gpu")
    found, sent, _ = trained(**FALLING, backend="vmap" if way in ("vmap", "split") else "pmap")
    expected, exchanges = replayed(P, ALPHA)
    np.testing.assert_allclose(found, expected[-1], rtol=1e-5)
    assert (sent.exchanges, sent.bytes_sent.sum()) == (exchanges, 2 * 12 * exchanges)


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [0, 2])
def test_a_constant_schedule_equals_the_number_to_the_bit(overlap):
    schedules = {"p": optax.constant_schedule(0.3), "alpha": optax.constant_schedule(0.3)}
    found = trained(**schedules, overlap=overlap)[0]
    np.testing.assert_array_equal(found, trained(p=0.3, alpha=0.3, overlap=overlap)[0])


@pytest.mark.slow
def test_a_controller_gets_true_measurements_wherever_the_run_pauses():
    def controller(now):
        seen.append(now)
        return {"p": 1 / (1 + now.step), "alpha": 0.5 / (1 + now.distance)}

    seen = []
    found, sent, decisions = trained((3, 5, 11), controller=controller, control_every=5)
    assert [one.step for one in seen] == [0, 5, 10, 15, 20]
    assert seen[-1].earlier == (*decisions[:4],)
    x, exchanges = replayed(*np.repeat([[one.p, one.alpha] for one in decisions], 5, axis=0)[:STEPS].T)
    np.testing.assert_allclose(found, x[-1], rtol=1e-5)
    np.testing.assert_allclose([one.distance for one in seen], 3**0.5 * x[::5].std(axis=1), rtol=1e-5)
    losses = 1.5 * ((x - np.arange(W) ** 2) ** 2).mean(axis=1)
    since = [losses[first:last].mean() for first, last in ((0, 5), (5, 10), (12, 15), (15, 20))]
    np.testing.assert_allclose([one.loss for one in seen[1:]], since, rtol=1e-5)
    measured = 4 * 2 * (W - 1) * 4 * (3 + 1)  # four all-reduces of the parameters and of a number
    assert sent.bytes_sent.sum() == 2 * 12 * exchanges + measured


@pytest.mark.slow
def test_a_controlled_run_resumes_bit_exactly_and_keeps_its_budget(tmp_path):
    config = Config(**SETTINGS, p=1.0, target_distance=0.1, byte_budget=250, control_every=5)
    with pytest.warns(UserWarning, match="holds p back") as warned:
        whole = runner.train(TASK, config.replace(out=tmp_path / "whole"), quiet=True).record
    assert len(warned) == 1
    runner.train(TASK, config.replace(out=tmp_path / "run"), callback=lambda _: True)
    resumed = runner.train(TASK, Config(resume=tmp_path / "run")).record
    assert resumed.result[:4] == whole.result[:4]
    assert resumed.provenance[-1]["decisions"][1:] == whole.provenance[-1]["decisions"][1:]
    assert 150 < whole.result.bytes_sent_per_worker <= 250


@pytest.mark.slow
def test_decisions_after_a_divergence_are_made_again_without_the_isolated_worker(tmp_path):
    class Poisoned(Targets):
        def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
            found = super().batches(worker, num_workers, first_step, num_steps, batch_size, seed)
            found[(first_step + np.arange(num_steps) == 7) & (worker == 3)] = np.nan
            return found

    task = dataclasses.replace(TASK, data=Dataset(Poisoned(), np.zeros((2, 1), np.float32)))
    config = Config(
        **SETTINGS, target_distance=1, control_every=5, on_nan="isolate", out=tmp_path / "a"
    )
    last = runner.train(task, config, quiet=True).record.provenance[-1]
    assert last["isolated"] == {"3": 7}
    assert [one["step"] for one in last["decisions"] if one["distance"] > 0] == [5, 10, 15, 20]


@pytest.mark.slow
def test_seeds_that_train_together_each_follow_their_own_decisions(tmp_path):
    def controller(now):
        return {"p": 0.5, "alpha": 0.5 / (1 + now.distance)}

    settings = {name: SETTINGS[name] for name in SETTINGS.keys() - {"backend", "cache"}}
    table = {"settings": settings, "rows": {"a": {"controller": controller, "control_every": 5}}}
    apart, together = (
        runner.table(
            table,
            TASK,
            seeds=2,
            runs_at_once=count,
            out=tmp_path / f"{count}",
            backend="vmap",
            cache=False,
            quiet=True,
        ).runs["consensus_distance"]
        for count in (1, 2)
    )
    np.testing.assert_allclose(together, apart, rtol=1e-5)


def test_the_built_in_controller_keeps_a_random_walk_below_its_target(rng):
    now, x, distances = (
        control.Measurement(0, 0, 0, 0, 0, 1 / 8, 0.5, 50, float, ()),
        np.zeros((W, 8)),
        [],
    )
    for step in range(1, 3001):
        x += 0.01 * rng.normal(size=x.shape)
        pairs = rng.permutation(W).reshape(-1, 2)[rng.random(W // 2) < 1 - (1 - now.p) ** 2]
        x[pairs] = x[pairs].mean(axis=1, keepdims=True)
        if step % 50 == 0:
            distances.append(float(x.var(axis=0).sum() ** 0.5))
            now = now._replace(step=step, distance=distances[-1])
            now = now._replace(**control.consensus_control(now, target=0.15))
    assert np.mean(np.array(distances) > 0.15) < 0.1
    assert now.p < 1 / 8


def test_the_built_in_controller_approaches_its_target_from_below():
    now = control.Measurement(0, 1000, 0.0, 0.0, 0.0, 1.0, 0.5, 10, lambda p: p, ())
    for step in range(10, 400, 10):
        p = control.consensus_control(now, target=1.0)["p"]
        now = now._replace(step=step, p=p, distance=0.1 / p**0.5)
        assert now.distance < 1
    assert now.distance == pytest.approx(0.6)
    with pytest.raises(ValueError, match="measurements alone"):
        control.consensus_control(now._replace(step=0, cost=lambda p: 1 + p), 1.0, budget=99)


@pytest.mark.slow
def test_a_sketch_keeps_distances(rng):
    params = [rng.normal(1, size=(W, 1021, 8)), np.ones((W, 900)) * np.arange(W)[:, None]]
    params = [one.astype(np.float32) for one in params]
    sketches = jax.jit(jax.vmap(control.sketch, (0, None)))(params, gj.keys.run_key(0))
    found, exact = map(gj.metrics.consensus_distance, (sketches, params))
    assert sketches.shape == (W, 1021)
    assert float(found) == pytest.approx(float(exact), rel=0.06)


@pytest.mark.slow
def test_a_protocol_gets_the_rounds_of_a_users_function_and_may_count_for_itself(monkeypatch):
    class Sent(NamedTuple):
        count: jax.Array

        def sent(self):
            return self.count, self.count * 2**31

    def peers(key, t):
        return gj.Round(jnp.where(t % 2 == 0, jnp.array([1, -1, -1, -1]), -1), t)

    def late():
        inner = gj.elastic_gossip(0.5)

        def update(updates, state, params=None, *, round=None, **_):
            kept = gj.Round(jnp.where(round.step > 12, round.peer, -1), round.step)
            count = state.count + exchange.select_worker(gj.in_contact(kept), "workers").sum()
            return inner.update(updates, (), params, round=kept)[0], Sent(count)

        return gj.Protocol(lambda params: Sent(jnp.int32(0)), update)

    monkeypatch.setattr(workload, "_LIGHT_STATE", 0)  # so that silent steps are compiled apart
    _, sent, _ = trained((17,), peers=peers, protocol=Spec(factory=late, rounds="peers"))
    assert (sent.exchanges, *sent.bytes_sent) == (6, 6 * 2**31, 6 * 2**31, 0, 0)


@pytest.mark.slow
def test_a_factory_keeps_the_counts_of_a_built_in_protocol_and_others_are_unknown():
    def renamed(alpha):
        return gj.elastic_gossip(alpha)

    def rebuilt():
        return gj.Protocol(*gj.elastic_gossip(0.5))

    def sometimes():
        def update(updates, state, params=None, *, round=None, **_):
            def mix(updates):
                return rebuilt().update(updates, state, params, round=round)[0]

            return exchange.when(round.step % 6 == 0, mix, updates, "workers"), state

        return gj.Protocol(optax.init_empty_state, update)

    (found, sent, _), (expected, exchanges) = trained(**FALLING, protocol=renamed), replayed(P, ALPHA)
    np.testing.assert_allclose(found, expected[-1], rtol=1e-5)
    assert (sent.exchanges, sent.bytes_sent.sum()) == (exchanges, 2 * 12 * exchanges)
    sent = trained(p=FALLING["p"], protocol=rebuilt)[1]
    assert (sent.exchanges, math.isnan(sent.busiest)) == (exchanges, True)
    assert math.isnan(trained(protocol=sometimes)[1].exchanges)


@pytest.mark.slow
def test_a_schedule_belongs_to_the_identity_of_a_run():
    def digest(end):
        config = Config(
            **SETTINGS, p=optax.linear_schedule(1, end, 9), task=TASK.name, task_object=TASK
        )
        return set_up(config).identity.of_communication()

    assert digest(0.5) == digest(0.5) != digest(0.25)


@pytest.mark.parametrize(("value", "right"), [(-3e-8, 0), (1 + 2e-7, 1)])
def test_a_schedule_may_miss_its_end_by_rounding(value, right):
    made = control.Control(resolve(Config(p=optax.constant_schedule(value))), num_steps=2)
    assert made.at("p", np.array([1, 2])).tolist() == [right, right]


def test_a_controlled_plan_ends_at_the_next_decision():
    settings = SETTINGS | {"steps": 10_000, "eval_every": 10_000, "control_every": 5}
    setup = set_up(Config(**settings, target_distance=1.0, task=TASK.name, task_object=TASK))
    planned = drawn_rounds.of_single_run(setup, initial_progress(setup)._replace(offset=7))
    assert (planned.first_step, planned.last_step, len(planned.communicates)) == (7, 10, 6)


@pytest.mark.parametrize("p", ["1e999999999,0@3", "1,0@1e999999999%"])
def test_a_huge_exponent_is_refused_without_being_computed(p):
    with pytest.raises(ValueError, match="must be a number"):
        resolve(Config(p=p))


def test_a_step_of_a_very_long_schedule_is_checked_when_it_is_planned():
    made = control.Control(resolve(Config(p=lambda count: jnp.where(count == 7, 2.0, 0.5))), 10**12)
    with pytest.raises(ValueError, match="after 7 steps"):
        made.at("p", np.arange(1, 20))


@pytest.mark.slow
def test_a_users_round_with_a_peer_that_does_not_exist_is_refused():
    with pytest.raises(ValueError, match=r"--peers .*peer\[2\] is 7"):
        trained(peers=lambda key, t: gj.Round(jnp.array([1, 0, 7, -1]) + 0 * t, t))


def test_pairing_keeps_the_routes_of_its_own_p():
    setup = set_up(
        Config(dataset="quadratic", workers=10, batch_size=10, peers="pairing", backend="vmap")
    )
    assert drawn_rounds.draw(setup, 1, 1).graph == gj.pairing(10, 1 / 32).graph


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"p": "1,0.5"}, "values at rising steps"),
        ({"p": "1@5,0@9"}, "values at rising steps"),
        ({"p": "1,0@150%"}, "values at rising steps"),
        ({"p": "1/0"}, "values at rising steps"),
        ({"alpha": "1/2,2@5"}, "each value of --alpha"),
        ({"p": "1,0@5", "asynchronous": True}, "a number with --asynchronous"),
        ({"p": "1,0@5", "target_distance": 1}, "a number with --target-distance"),
        ({"p": "1,0@5", "peers": "graph", "routes": "matcha"}, "needs a constant --p"),
        ({"byte_budget": 1e6}, "left out without --target-distance"),
        ({"target_distance": 1, "protocol": "diloco"}, "nothing to set"),
        ({"p": "1,0@50%,1@3"}, "values at rising steps"),
        ({"p": lambda count: count / 50}, r"after 99 steps must be a number in \[0, 1\]"),
        ({"alpha": "0.1,0.9@5", "protocol": "elastic_averaging"}, "alpha must be less than"),
    ],
)
def test_what_cannot_work_is_refused_before_the_run(settings, message):
    with pytest.raises(ValueError, match=message):
        control.Control(resolve(Config(**settings)), num_steps=100)


@pytest.mark.slow
@pytest.mark.usefixtures("shallow_mlp")
def test_the_example_of_control_by_phases_appears_in_the_plot_over_bytes(tmp_path):
    example = runpy.run_path(str(ROOT / "examples" / "consensus_control.py"))
    results = example["main"](steps=60, out=str(tmp_path))
    (figure,) = results.plot(x="bytes", y="test_accuracy")
    assert {"phase 1", "phase 2", "phase 3"} <= {one.get_text() for one in figure.findobj(Text)}
