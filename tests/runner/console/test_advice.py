"""Warnings about settings that are valid but unlikely to work."""

import dataclasses
import math
from typing import Any

import numpy as np
import pytest
from scipy.sparse.csgraph import connected_components

import gossip_jax as gj
from gossip_jax._training import absence, training
from gossip_jax.runner.config import Config, schedules
from gossip_jax.runner.run import advice
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.schedules.rounds import initiated
from tests.support.trainer import set_up

SMALL = Config(width=16, epochs=2, backend="vmap")
pytestmark = pytest.mark.usefixtures("compiled_once")


@pytest.fixture(scope="module")
def digits():
    return datasets.load("digits")


def first_warning(setup):
    return next(iter(advice.warnings(setup)), None)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("graph", "period", "pace"),
    [
        ("base", 1, (1, 1, 2, 2)),
        ("base", 1, (1, 1, 3, 3)),
        ("base", 2, (1, 1, 2, 2)),
        ("base", 3, (1, 4, 2, 6)),
        ("exponential", 1, (1, 2, 2, 2)),
        ("hypercube", 1, (1, 1, 1, 3, 3, 3, 3, 3)),
        ("base", 1, (1,) * 6),
    ],
)
def test_disconnected_groups_match_the_components_of_the_rounds(graph, period, pace):
    """Over one full common period, after which the contacts repeat."""
    draw = gj.schedules.round_robin(schedules.make_graph(graph, len(pace)), period)
    updates = math.lcm(draw.graph.num_turns * period, *pace)
    rounds = training.draw_rounds(draw, gj.keys.run_key(0), 1, updates)
    absent = np.arange(1, updates + 1)[:, None] % np.array(pace) != 0
    receives = np.asarray(initiated(absence.mask_workers(rounds, absent))).any(axis=0)
    number, group = connected_components(receives, connection="strong")
    expected = {tuple(np.flatnonzero(group == one).tolist()) for one in range(number)}
    assert set(schedules.connected_components(draw.graph, period, pace)) == expected


@pytest.mark.slow
def test_a_run_that_lost_a_worker_warns_of_unequal_weights(digits):
    def said(**settings: Any) -> str | None:
        config = dataclasses.replace(SMALL, alpha=None, workers=4, peers="graph", **settings)
        return first_warning(set_up(config, digits, workers=(0, 1, 3)))

    directed = said(protocol="dpsgd", graph="exponential")
    assert directed is not None
    assert directed.startswith("without the lost workers, the others no longer count equally")
    assert said(protocol="push_sum", graph="exponential") is None
    assert said(protocol="dpsgd", graph="ring") is None


def test_a_run_warns_of_unequal_weights_with_unequal_pace(digits):
    def said(graph: Any) -> str | None:
        pace = (1, 1, 1, 5)
        config = dataclasses.replace(
            SMALL, protocol="dpsgd", alpha=None, workers=4, peers="graph", graph=graph, pace=pace
        )
        return first_warning(set_up(config, digits))

    directed = said("exponential")
    assert directed is not None
    assert directed.startswith("with --pace, workers do not count equally")
    assert said("ring") is None


def test_a_run_warns_of_send_only_workers_between_the_steps_of_stragglers(digits):
    def said(graph: Any, *pace: int) -> str | None:
        settings = {
            "protocol": "push_sum",
            "alpha": None,
            "peers": "graph",
            "graph": graph,
            "pace": pace,
        }
        return first_warning(set_up(dataclasses.replace(SMALL, workers=4, **settings), digits))

    directed = said("exponential", 1, 1, 10, 10)
    assert directed is not None
    assert directed.startswith("between the steps of the slow workers, some of the others send and")
    assert said("exponential", 1, 1, 1, 10) is None
    assert said("ring", 1, 1, 10, 10) is None


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["quasi_global_momentum", "gradient_tracking"])
def test_a_run_warns_if_its_protocol_needs_more_frequent_exchanges(protocol, digits):
    def said(period: int, **settings: Any) -> str | None:
        settings = {"protocol": protocol, "alpha": None, "momentum": 0, "period": period} | settings
        return first_warning(set_up(dataclasses.replace(SMALL, **settings), digits))

    picked = said(1, peers="pairing", p=1 / 16)  # a worker that picks no peer may still be picked
    assert picked is not None
    assert picked.endswith("there is one in 8")
    assert said(1, peers="pairing", p=1 / 8) is None
    seldom = said(16)
    assert seldom is not None
    assert seldom.endswith("there is one in 16")
    assert said(4) is None


@pytest.mark.parametrize("protocol", ["dpsgd", "push_sum"])
def test_a_run_warns_which_groups_the_lost_workers_disconnect(protocol, digits):
    config = dataclasses.replace(
        SMALL, protocol=protocol, alpha=None, workers=8, peers="graph", graph="ring"
    )
    said = first_warning(set_up(config, digits, workers=(0, 1, 4, 5)))
    assert said is not None
    assert "the groups of workers (0 1) and (4 5) never learn from each other: ring(8) does not" in said


def test_a_run_warns_which_groups_unequal_pace_disconnects(digits):
    apart, whole = (
        dataclasses.replace(SMALL, protocol="dpsgd", alpha=None, graph="base", workers=4, pace=pace)
        for pace in [(1, 1, 2, 2), (1, 1, 3, 3)]
    )
    said = first_warning(set_up(apart, digits))
    assert said is not None
    assert said.startswith(
        "with --pace 1 1 2 2, the groups of workers (0 1) and (2 3) never learn from each other"
    )
    assert first_warning(set_up(whole, digits)) is None


def test_diloco_warns_of_its_outer_momentum_only_with_few_synchronisations(digits):
    def said(steps: int, **settings: Any) -> str | None:
        config = dataclasses.replace(
            SMALL, protocol="diloco", alpha=None, period=5, steps=steps, **settings
        )
        return first_warning(set_up(config, digits))

    assert "only 4 synchronisation(s), an outer momentum of 0.9 overshoots" in (
        said(20, outer_momentum=0.9) or ""
    )
    assert said(20) is None
    assert said(100) is None


def test_wire_bits_warn_if_small_leaves_are_most_of_the_bytes(digits):
    small, large = (set_up(SMALL.replace(wire_bits=4, width=one), digits) for one in (16, 256))
    assert "sends 100% of a replica's bytes" in first_warning(small)
    assert first_warning(large) is None
