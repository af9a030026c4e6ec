"""After a loss, the remaining workers train as if the lost ones were isolated or did not exist."""

import functools
from typing import Any

import jax
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax import mixing
from gossip_jax._training import absence, training
from gossip_jax.protocols._pushing import PushState
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.config.schedules import make_graph
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.trainer import evaluation, loop
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.trainer.setup import count_traffic, initial_progress
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import initiated
from tests.support.cases import of_type
from tests.support.trainer import set_up

pytestmark = pytest.mark.usefixtures("shallow_mlp")

GONE, LEFT = 2, (0, 1, 3)
GRAPHS = ["ring", "chain", "star", "torus", "hypercube", "exponential", "base"]
KEY = gj.keys.run_key(3)


@pytest.mark.parametrize("name", GRAPHS)
@pytest.mark.slow
def test_restricted_rounds_mix_like_masked_rounds(name, rng):
    num_workers = 8
    graph = make_graph(name, num_workers)
    draw = gj.schedules.round_robin(graph) if name == "base" else gj.schedules.static(graph)
    rounds = training.draw_rounds(draw, KEY, 1, 6)
    away = np.isin(np.arange(num_workers), rng.choice(num_workers, num_workers // 2, replace=False))
    left = np.flatnonzero(~away)
    absent = rng.random((6, num_workers)) < 0.3  # of those that are left, too
    isolated = mixing.mixing_matrix(absence.mask_workers(rounds, away | absent))
    found = mixing.mixing_matrix(
        absence.restrict_to(absence.mask_workers(rounds, absent), left.tolist())
    )
    np.testing.assert_allclose(found, np.asarray(isolated)[:, left][:, :, left], atol=1e-7)


@pytest.mark.slow
@pytest.mark.parametrize("routes", ["pairs", "matchings"])
def test_restricting_rounds_keeps_the_contacts_and_renumbers_them(routes):
    rounds = training.draw_rounds(gj.uniform_peers(5, 0.7, routes=routes), KEY, 1, 30)
    found = initiated(absence.restrict_to(rounds, [0, 1, 4]))
    np.testing.assert_array_equal(found, np.asarray(initiated(rounds))[:, [0, 1, 4]][..., [0, 1, 4]])
    assert np.asarray(found).any()


def test_a_subgraph_refuses_unknown_workers():
    with pytest.raises(
        ValueError, match=r"some of the workers 0 to 3, in ascending order; got \[1, 4\]"
    ):
        gj.graphs.ring(4).subgraph([1, 4])


@pytest.fixture(scope="module")
def digits():
    return datasets.load("digits")


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"protocol": "elastic_gossip", "p": 0.5},
        {"protocol": "push_sum", "graph": "exponential"},
        {"protocol": "gosgd", "p": 0.5, "drop_rate": 0.2},
        {"protocol": "dpsgd", "graph": "ring"},
        {"protocol": "noloco", "delayed": False},
    ],
    ids=lambda settings: settings["protocol"],
)
def test_a_run_without_a_worker_is_one_in_which_it_is_isolated(settings, digits):
    """The replicas of all others, after an epoch of four and two of three workers."""
    config = resolve(Config(width=8, epochs=3, backend="vmap", **settings))
    programs = Programs(digits)
    whole = set_up(config, digits, programs)
    (first, _) = next(loop.epochs_of_one(whole, initial_progress(whole)))
    first = first._replace(isolated={GONE: whole.engine.updates_per_epoch + 1})
    state = jax.tree.map(lambda leaf: np.array(leaf), first.state)
    *_, (isolated, metrics) = loop.epochs_of_one(whole, first)

    three = set_up(config, digits, programs, LEFT)
    rows = jax.tree.map(lambda leaf: leaf[list(LEFT)], state)
    begun = first._replace(state=three.engine.program.placement.scatter(rows))
    *_, (left, own) = loop.epochs_of_one(three, begun)
    theirs = jax.tree.map(lambda leaf: leaf[np.array(LEFT)], isolated.state)
    same = functools.partial(np.testing.assert_allclose, rtol=0, atol=1e-6)
    jax.tree.map(same, left.state.params, theirs.params)
    # Momentum grows to 20, where float32 has a resolution coarser than 1e-6.
    jax.tree.map(functools.partial(same, rtol=2**-23), left.state, theirs)
    assert own is not None
    assert metrics is not None
    free: dict[str, Any] = {"seconds": 0, "speed": None}
    if config.communication.peers == "graph":  # its routes are active even without their workers
        free["bytes_sent_per_worker"] = 0
    found, expected = own._replace(**free).flat(), metrics._replace(**free).flat()
    expected["worker_validation_accuracy"][GONE] = np.nan  # an isolated worker still has a score
    assert found == {
        name: pytest.approx(value, rel=1e-5, nan_ok=name.startswith("worker_"))
        for name, value in expected.items()
    }
    (here, there) = evaluation.result(three, left), evaluation.result(whole, isolated)
    assert np.isnan(here.scores["worker_accuracy"][GONE])
    assert here.scores["aggregate_accuracy"] == pytest.approx(there.scores["aggregate_accuracy"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "protocol", ["local_sgd", "diloco", "streaming_diloco", "slowmo", "sparse_loco"]
)
def test_an_outer_step_protocol_continues_like_a_run_that_has_only_the_survivors(protocol, digits):
    """The third of three workers is lost in the middle of a period."""
    settings = {"protocol": protocol, "period": 8, "width": 8, "epochs": 2, "backend": "vmap"}
    config = resolve(Config(workers=3, batch_size=96, **settings))
    assert config.spec.survives_process_loss
    three, survivors = (set_up(config, digits, workers=these) for these in ([0, 1, 2], [0, 1]))
    assert three.engine.updates_per_epoch % 8
    first, _ = next(loop.epochs_of_one(three, initial_progress(three)))
    state = jax.tree.map(lambda leaf: np.array(leaf)[:2], first.state)
    two = set_up(Config(workers=2, batch_size=64, **settings), digits)
    engine = two.engine._replace(updates_per_epoch=three.engine.updates_per_epoch)
    two = two._replace(batches=survivors.batches, engine=engine)
    outcomes = []
    for setup in (survivors, two):
        start = initial_progress(setup)._replace(
            state=setup.engine.program.placement.scatter(state), epoch=1
        )
        outcomes.append(next(loop.epochs_of_one(setup, start)).progress)
    found, expected = outcomes
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-6), found.state, expected.state)
    assert found.traffic.bytes_sent.tolist() == [*expected.traffic.bytes_sent, 0]


@pytest.mark.slow
def test_edges_that_are_no_longer_on_a_cycle_are_dropped(digits):
    """Each of these receives only from lower IDs, so worker 0 would give all its weight away."""
    config = Config(protocol="push_sum", workers=8, graph="exponential", width=8, backend="vmap")
    setup = set_up(config, digits, workers=(0, 1, 2, 3))
    (progress, _) = next(loop.epochs_of_one(setup, initial_progress(setup)))
    assert of_type(progress.state, PushState).weight.tolist() == [1, 1, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "left", "replicas"),
    [
        ("ring", (0, 1, 2), [2, 2, 2, 0]),
        ("ring", (0,), [0, 0, 0, 0]),
        ("star", (1, 2, 3), [0, 0, 0, 0]),  # without its hub
    ],
)
def test_lost_workers_send_and_receive_nothing(graph, left, replicas, digits):
    config = Config(protocol="dpsgd", graph=graph, width=8, backend="vmap")
    setup = set_up(config, digits, workers=left)
    rounds = absence.restrict_to(training.draw_rounds(setup.draw, setup.key, 1, 5), left)
    found, size = count_traffic(setup, rounds), traffic.num_bytes(setup.engine.worker_state.params)
    np.testing.assert_array_equal(found.bytes_sent, 5 * size * np.array(replicas))
