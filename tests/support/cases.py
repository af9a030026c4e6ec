"""The registry of protocol test cases, and helpers that run them.

`CASES` pairs protocols with single-step oracles, and `TRAJECTORIES` with trajectory oracles. `variants`
names every protocol for tests of properties that need no oracle.
"""

import dataclasses
import itertools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
import pytest

import gossip_jax as gj
from gossip_jax import compression, graphs
from gossip_jax.graphs.complete import matchings
from tests.support import oracles

BACKENDS = ("vmap", "pmap")  # with one worker a device, shard_map is the same program as pmap
PLACEMENTS = (*BACKENDS, "two a device")
AXES = (0, 0, None)  # of `Case.one_update`: the round is shared


@dataclasses.dataclass(frozen=True)
class Case:
    name: str
    protocol: str  # its public name
    make: Callable[[], optax.GradientTransformationExtraArgs]
    oracle: oracles.Update
    before_optimizer: bool = False  # its position in the chain
    needs_round: bool = True
    pairwise: bool = False  # exchanges between two workers, chosen by the round
    conserves_sum: bool = False  # of the parameters over workers, and the centre where it has one
    period: int = 1  # between steps that may communicate

    def chain(self, optimizer: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
        parts = (self.make(), optimizer) if self.before_optimizer else (optimizer, self.make())
        return optax.chain(*parts)

    def one_update(self) -> Callable[..., Any]:
        """One worker's step for a given local update: `((params, state), updates, round)`."""
        protocol = self.make()

        def update(carry: tuple[Any, Any], updates: Any, round: gj.Round) -> tuple[Any, Any]:
            params, state = carry
            updates, state = protocol.update(updates, state, params, round=round)
            return jax.tree.map(lambda p, u: p + u.astype(p.dtype), params, updates), state

        return update

    def state(self, center: Any) -> Any:
        """The protocol's stacked state, with this centre, [W, ...], where it has one."""
        return self.make().init(center)


CASES = (  # only the first is not slow, so it must communicate
    Case(
        "elastic_gossip",
        "elastic_gossip",
        lambda: gj.elastic_gossip(alpha=0.3),
        oracles.elastic_gossip(0.3),
        pairwise=True,
        conserves_sum=True,
    ),
    Case(
        "no_communication",
        "no_communication",
        gj.no_communication,
        oracles.no_communication,
        needs_round=False,
        conserves_sum=True,
    ),
    Case(
        "all_reduce",
        "all_reduce",
        gj.all_reduce,
        oracles.all_reduce,
        before_optimizer=True,
        needs_round=False,
        conserves_sum=True,
    ),
    Case(
        "gossiping_sgd_pull",
        "gossiping_sgd",
        lambda: gj.gossiping_sgd("pull"),
        oracles.gossiping_sgd_pull,
        pairwise=True,
    ),
    Case(
        "gossiping_sgd_push",
        "gossiping_sgd",
        lambda: gj.gossiping_sgd("push"),
        oracles.gossiping_sgd_push,
        pairwise=True,
    ),
    Case(
        "dpsgd_awc",
        "dpsgd",
        gj.dpsgd,
        oracles.dpsgd("awc"),
        pairwise=True,
        conserves_sum=True,
    ),
    Case(
        "dpsgd_atc",
        "dpsgd",
        lambda: gj.dpsgd("atc"),
        oracles.dpsgd("atc"),
        pairwise=True,
        conserves_sum=True,
    ),
    Case(
        "elastic_averaging",
        "elastic_averaging",
        lambda: gj.elastic_averaging(alpha=0.1, period=2),
        oracles.elastic_averaging(0.1, 2),
        conserves_sum=True,
        period=2,
    ),
)
PAIRWISE = tuple(case for case in CASES if case.pairwise)


def named(*names: str) -> list[Case]:
    """Some of `CASES`."""
    by_name = {case.name: case for case in CASES}
    return [by_name[name] for name in names]


def name_of(value: Any) -> str | None:
    """The ID of a test's parameter; None leaves it to pytest."""
    return getattr(value, "name", None)


def in_turn(*factors: Iterable[Any]) -> list[tuple[Any, ...]]:
    """Parameters for independent factors: each value occurs, but not each combination."""
    levels = [[*factor] for factor in factors]
    return [tuple(one[i % len(one)] for one in levels) for i in range(max(map(len, levels)))]


ONE_OF_EACH_KIND = named("elastic_gossip", "gossiping_sgd_push", "all_reduce", "elastic_averaging")
"""Symmetric and one-way exchanges, and means with and without a state. The rest differ in weights."""


def placement(name: Any, num_workers: int) -> gj.Placement:
    """One of `PLACEMENTS`."""
    if name == "two a device":
        assert num_workers % 2 == 0
        return gj.place(num_workers, "shard_map", devices=jax.devices()[: num_workers // 2])
    return gj.place(num_workers, name)


def communicate(protocol: Any, place: gj.Placement) -> Callable[..., Any]:
    """One step of all workers for given local updates: `(params, updates, round) -> params`."""

    def move(params: Any, updates: Any, round: gj.Round) -> Any:
        updates, _ = protocol.update(updates, protocol.init(params), params, round=round)
        return jax.tree.map(lambda p, u: p + u.astype(p.dtype), params, updates)

    return place.map(move, AXES)


def one_way_rounds(num_workers: int) -> dict[str, gj.Round]:
    """Named rounds whose routes are not swaps, both static and dynamic."""
    key = gj.keys.run_key(0)
    sources = (np.arange(num_workers) - 1) % num_workers
    shift = gj.Graph(f"shift({num_workers})", [sources], np.ones((1, num_workers)))
    return {
        "shift": gj.Round.of_routes(shift, np.array([True])),
        "ring": gj.schedules.static(gj.graphs.ring(num_workers))(key, 1),
        "exponential": gj.schedules.round_robin(gj.graphs.exponential(num_workers))(key, 1),
        "star": gj.schedules.random_turn(gj.graphs.star(num_workers), 1.0)(key, 1),
    }


def possible_exchanges(num_workers: int) -> set[frozenset[tuple[int, int]]]:
    """The pairs that swap together: single pairs for up to 8 workers, and otherwise whole matchings."""
    if num_workers <= 8:
        return {frozenset([pair]) for pair in itertools.combinations(range(num_workers), 2)}
    rows = matchings(num_workers).tolist()
    return {frozenset((i, k) for i, k in enumerate(row) if i < k) for row in rows}


def random_peers(rng: np.random.Generator, num_workers: int, p: float = 0.6) -> np.ndarray:
    """A round, int32 [W]: each worker picks, with probability p, any other."""
    workers = np.arange(num_workers)
    if num_workers == 1:
        return np.array([-1], np.int32)
    others = (workers + rng.integers(1, num_workers, num_workers)) % num_workers
    return np.where(rng.random(num_workers) < p, others, -1).astype(np.int32)


def telling_peers(rng: np.random.Generator, num_workers: int) -> list[np.ndarray]:
    """Edge cases: no picks, all pick one worker, mutual picks, and a ring."""
    nobody = np.full(num_workers, -1, np.int32)
    rounds = [nobody]
    if num_workers > 1:
        to_last = nobody.copy()
        to_last[:-1] = num_workers - 1
        mutual = nobody.copy()
        mutual[[0, num_workers - 1]] = num_workers - 1, 0
        ring = (np.arange(num_workers, dtype=np.int32) + 1) % num_workers
        rounds += [to_last, mutual, ring]
    return rounds + [random_peers(rng, num_workers) for _ in range(4)]


_FREQUENT = {"period": 2, "global_period": 2, "fragments": 2, "start": 1, "fraction": 0.5}
_VARIANTS: dict[str, dict[str, Any]] = {
    **{name: {} for name in gj.protocols.SPECS},
    **{f"{name}, delayed": {"delayed": True} for name in ("elastic_gossip", "push_sum")},
    "elastic_gossip, float16 wire": {"wire_dtype": "float16"},
    "elastic_averaging, staggered": {"phase": "staggered"},
    "gradient_tracking, of gradients": {"track": "gradients"},
    "local_sgd, bfloat16 wire": {"wire_dtype": "bfloat16"},
    "diloco, float16 wire": {"wire_dtype": "float16"},
    "diloco, compressed": {"compressor": "quantise_std"},
    "streaming_diloco, sliced": {"pattern": "sliced", "period": 4, "delay": 1, "merge": 0.5},
    "streaming_diloco, compressed": {"compressor": "sign"},
}


def variants(*quick: str) -> list[Any]:
    """The names of all protocols and their main variants, as parameters; slow, except for `quick`."""
    return [pytest.param(name, marks=[] if name in quick else pytest.mark.slow) for name in _VARIANTS]


def constant_rate(spec: Any) -> dict[str, float]:
    """The argument that tells a protocol of a constant learning rate, if it takes one."""
    return {"learning_rate": 1.0} if spec.follows_learning_rate else {}


def optimizer_of(variant: str, local: Any, num_workers: int, **options: Any) -> Any:
    """One of `variants`, with its schedule. It communicates about every other step."""
    spec = gj.protocols.SPECS[variant.split(",")[0]]
    defaults = {option.name: option.default_for(num_workers) for option in spec.options}
    frequent = {name: value for name, value in _FREQUENT.items() if defaults.get(name) is not None}
    protocol = spec.build(**defaults | constant_rate(spec) | frequent | _VARIANTS[variant] | options)
    ring, period = gj.graphs.ring(num_workers), 1 if spec.name == "exact_diffusion" else 2
    schedules = {
        "none": None,
        "peers": gj.uniform_peers(num_workers, p=1.0, period=2),
        "pairs": gj.pairing(num_workers, p=1.0, period=2),
    }
    return gj.decentralise(
        local, protocol, schedules.get(spec.rounds, gj.schedules.static(ring, period))
    )


def train(optimizer: Any, place: gj.Placement, params: Any, grads: Any, apply: bool = True) -> Any:
    """Runs a step for each of `grads` [W, T, ...] from `params` [W, ...]; returns params and state."""

    def step(carry: Any, grads: Any) -> Any:
        params, state = carry
        if apply:
            return gj.apply_gradients(optimizer, grads, state, params), None
        updates, state = optimizer.update(grads, state, params)
        return (optax.apply_updates(params, updates), state), None

    def run(params: Any, grads: Any) -> Any:
        return jax.lax.scan(step, (params, optimizer.init(params)), grads)[0]

    return jax.device_get(place.map(run)(params, grads))


UPDATES = 9
FIRST, SIZE = 5, 13  # entries of the first of two leaves, and of both
LEAVES = [slice(0, FIRST), slice(FIRST, SIZE)]


class Trajectory(NamedTuple):
    """A protocol with its trajectory oracle, and a schedule that tells it from the others."""

    name: str
    make: Callable[[], Any]
    oracle: oracles.Oracle
    draw: Callable[[int], gj.CommunicationSchedule]
    nesterov: bool = False  # of the local optimizer

    @property
    def protocol(self) -> str:
        """The public name of its factory."""
        return self.name.split(",")[0]


def by_leaf(compress: Callable[[np.ndarray], np.ndarray]) -> Callable[[np.ndarray], np.ndarray]:
    return lambda row: np.concatenate([compress(row[which]) for which in LEAVES])


def peers(num_workers: int) -> gj.CommunicationSchedule:
    return gj.uniform_peers(num_workers, p=0.7)


def pairs(period: int) -> Callable[[int], gj.CommunicationSchedule]:
    return lambda num_workers: gj.pairing(num_workers, p=1.0, period=period)


def ring(num_workers: int) -> gj.CommunicationSchedule:
    return gj.schedules.static(graphs.ring(num_workers))


def ring_of_period_two(num_workers: int) -> gj.CommunicationSchedule:
    return gj.schedules.static(graphs.ring(num_workers), period=2)


def star(num_workers: int) -> gj.CommunicationSchedule:
    return gj.schedules.static(graphs.star(num_workers))


def one_peer(num_workers: int) -> gj.CommunicationSchedule:
    return gj.schedules.round_robin(graphs.exponential(num_workers))


def chain_at_random(num_workers: int) -> gj.CommunicationSchedule:
    return gj.schedules.random_turn(graphs.chain(num_workers), 0.7)


def matcha(num_workers: int) -> gj.CommunicationSchedule:
    found = graphs.matcha(graphs.chain(num_workers), 0.6)
    return gj.schedules.bernoulli(found.graph, found.probabilities)


def falling(update: Any) -> Any:
    """A learning rate that is 0 at first."""
    return jax.numpy.where(update < 3, 0.0, 0.5 / (1 + update).astype(float))


TRAJECTORIES = (
    Trajectory("push_sum, peers", gj.push_sum, oracles.push_sum, peers),
    Trajectory("push_sum, star", gj.push_sum, oracles.push_sum, star),
    Trajectory("push_sum, one_peer", gj.push_sum, oracles.push_sum, one_peer),
    Trajectory("gosgd", gj.gosgd, oracles.gosgd, peers),
    Trajectory("push_sum, delayed", lambda: gj.delayed(gj.push_sum()), oracles.overlap_push_sum, peers),
    Trajectory("dpsgd, delayed", lambda: gj.delayed(gj.dpsgd()), oracles.late_mixing, chain_at_random),
    Trajectory("local_sgd", lambda: gj.local_sgd(3), oracles.local_sgd(3), peers),
    Trajectory("post_local_sgd", lambda: gj.post_local_sgd(4, 3), oracles.post_local_sgd(4, 3), peers),
    Trajectory("gossip_pga", lambda: gj.gossip_pga(4), oracles.gossip_pga(4), ring),
    Trajectory("diloco", lambda: gj.diloco(period=2), oracles.diloco(0.7, 0.9, 2), peers),
    Trajectory(
        "slowmo",
        lambda: gj.slowmo(2, 0.6, 0.8, learning_rate=1.0),
        oracles.slowmo(0.6, 0.8, lambda t: 1, 2),
        peers,
    ),
    Trajectory(
        "slowmo, with a schedule",
        lambda: gj.slowmo(2, 0.6, 0.8, falling),
        oracles.slowmo(0.6, 0.8, lambda t: 0.0 if t < 3 else 0.5 / (1 + t), 2),
        peers,
    ),
    Trajectory(
        "streaming_diloco",
        lambda: gj.streaming_diloco(period=4, fragments=2, delay=1, merge=0.25),
        oracles.streaming_diloco(0.7, 0.9, 4, LEAVES, 1, 0.25),
        peers,
    ),
    Trajectory(
        "noloco",
        lambda: gj.noloco(2, 0.5, 0.7, 0.6),
        oracles.noloco(0.5, 0.7, 0.6, 2),
        pairs(2),
    ),
    Trajectory(
        "sparse_loco",
        lambda: gj.sparse_loco(compression.top_k(0.4), 2, 0.9, 0.8),
        oracles.sparse_loco(
            lambda row: np.concatenate([oracles.top_k(2)(row[:FIRST]), oracles.top_k(4)(row[FIRST:])]),
            2,
            0.9,
            0.8,
        ),
        peers,
    ),
    Trajectory(
        "quasi_global_momentum",
        lambda: gj.quasi_global_momentum(0.8, 0.7, learning_rate=1.0),
        oracles.quasi_global_momentum(0.8, 0.7, False),
        ring,
    ),
    Trajectory(
        "quasi_global_momentum, nesterov",
        lambda: gj.quasi_global_momentum(0.8, 0.7, nesterov=True, learning_rate=1.0),
        oracles.quasi_global_momentum(0.8, 0.7, True),
        peers,
    ),
    Trajectory("gradient_tracking", gj.gradient_tracking, oracles.gradient_tracking_of_updates, peers),
    Trajectory(
        "gradient_tracking, of gradients",
        lambda: gj.gradient_tracking("gradients"),
        oracles.gradient_tracking_of_gradients,
        one_peer,
    ),
    Trajectory(
        "corrected_gossip",
        lambda: gj.corrected_gossip(0.3, 0.1, learning_rate=1.0),
        oracles.corrected_gossip(0.3, 0.1),
        peers,
    ),
    Trajectory("exact_diffusion", gj.exact_diffusion, oracles.exact_diffusion(True), ring),
    Trajectory(
        "exact_diffusion, D²", lambda: gj.exact_diffusion("whole"), oracles.exact_diffusion(False), star
    ),
    Trajectory(
        "choco, top_k",
        lambda: gj.choco(compression.top_k(1 / 8), 0.3),
        oracles.choco(by_leaf(oracles.top_k(1)), 0.3),
        ring_of_period_two,
    ),
    Trajectory(
        "choco, sign",
        lambda: gj.choco(compression.sign(), 0.4),
        oracles.choco(by_leaf(oracles.sign), 0.4),
        star,
    ),
    Trajectory(
        "elastic_averaging, staggered",
        lambda: gj.elastic_averaging(0.1, 4, phase="staggered"),
        oracles.staggered_easgd(0.1, 4),
        peers,
    ),
    Trajectory(
        "elastic_averaging, EAMSGD",
        lambda: gj.elastic_averaging(0.1, 3),
        oracles.eamsgd(0.1, 3),
        peers,
        True,
    ),
    Trajectory("dpsgd, MATCHA", lambda: gj.dpsgd("atc"), oracles.dpsgd_atc, matcha),
)


def drawn(draw: gj.CommunicationSchedule, num_updates: int = UPDATES) -> gj.Round:
    """Stacked rounds of the steps 1 to T."""
    return gj.training.draw_rounds(draw, gj.keys.run_key(1), 1, num_updates)


def as_matrices(rounds: gj.Round) -> oracles.Rounds:
    """Converts rounds to an oracle's input, with plain loops."""
    graph, found = rounds.graph, oracles.Rounds(np.asarray(rounds.step).tolist(), [], [])
    for number in range(len(found.steps)):
        workers = graph.num_workers
        receives, mixing = np.zeros((workers, workers), bool), np.eye(workers)
        if rounds.peer is not None:
            peer = np.asarray(rounds.peer)[number]
            for i, k in enumerate(peer):
                if k >= 0:
                    receives[k, i] = True  # i pushes to the one that it picked
            contact = receives | receives.T
            degree = contact.sum(axis=1)
            for i, k in zip(*np.nonzero(contact), strict=True):
                weight = 1 / (1 + max(degree[i], degree[k]))
                mixing[i, k] += weight
                mixing[i, i] -= weight
        else:
            used = np.flatnonzero(np.asarray(rounds.routes)[number])
            is_one_turn = len({int(graph.turns[route]) for route in used}) == 1
            weights = graph.turn_weights if is_one_turn else graph.weights
            for route in used:
                for i, k in enumerate(graph.sources[route]):
                    if i != k:
                        receives[i, k] = True
                        mixing[i, k] += weights[route, i]
                        mixing[i, i] -= weights[route, i]
        found.mixing.append(mixing)
        found.receives.append(receives)
    return found


def split(x: np.ndarray) -> dict[str, np.ndarray]:
    """Values [..., n] as two leaves."""
    return {"first": x[..., :FIRST], "second": x[..., FIRST:].reshape(*x.shape[:-1], 2, -1)}


def joined(tree: Any) -> np.ndarray:
    """The inverse of `split`."""
    first, second = np.asarray(tree["first"]), np.asarray(tree["second"])
    return np.concatenate([first, second.reshape(*first.shape[:-1], -1)], axis=-1)


def local_optimizer(momentum: float = oracles.MOMENTUM, nesterov: bool = False) -> Any:
    return optax.sgd(oracles.RATE, momentum=momentum or None, nesterov=nesterov)


def updates_of(optimizer: Any) -> Any:
    """One worker's parameters after each step, and its last state: `(params, grads, rounds)`."""

    def many(params: Any, grads: Any, rounds: gj.Round) -> Any:
        def step(carry, inputs):
            params, state = carry
            grads, round = inputs
            updates, state = optimizer.update(grads, state, params, round=round)
            params = optax.apply_updates(params, updates)
            return (params, state), params

        (_, state), found = jax.lax.scan(step, (params, optimizer.init(params)), (grads, rounds))
        return found, state

    return many


def run(
    protocol: Any, rounds: gj.Round, start: np.ndarray, gradients: np.ndarray, local: Any = None
) -> tuple[np.ndarray, Any]:
    """Parameters after each step, [T, W, n], and the stacked state at the end, under vmap."""
    return runner(protocol, rounds, len(start), "vmap", local)(start, gradients)


def runner(
    protocol: Any, rounds: gj.Round, num_workers: int, backend: Any, local: Any = None
) -> Callable[[np.ndarray, np.ndarray], tuple[np.ndarray, Any]]:
    """A function from parameters and gradients to the result of `run`, compiled once."""
    place = gj.place(num_workers, backend)
    optimizer = gj.decentralise(local_optimizer() if local is None else local, protocol)
    mapped = place.map(updates_of(optimizer), in_axes=(0, 0, None))

    def trained(start: np.ndarray, gradients: np.ndarray) -> tuple[np.ndarray, Any]:
        params = place.scatter(split(start.astype(np.float32)))
        grads = place.scatter(split(gradients.swapaxes(0, 1).astype(np.float32)))
        found, state = jax.device_get(mapped(params, grads, place.share(rounds)))
        return joined(found).swapaxes(0, 1), state

    return trained


def values(rng: np.random.Generator, num_workers: int) -> tuple[np.ndarray, np.ndarray]:
    """Equal replicas [W, n], and gradients [T, W, n]."""
    start = np.broadcast_to(rng.normal(size=SIZE), (num_workers, SIZE))
    return start, rng.normal(size=(UPDATES, num_workers, SIZE))


def of_type(state: Any, kind: type) -> Any:
    """The only node of this type."""
    (found,) = [
        node
        for node in jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, kind))
        if isinstance(node, kind)
    ]
    return found
