"""The state machine under seeded random orders of events, with one float as each replica."""

import collections
import dataclasses
import math
import random

import pytest

from gossip_jax.asynchronous import one_sided_exchanges
from gossip_jax.asynchronous.exchange import Phase, Role
from gossip_jax.asynchronous.machine import Machine
from gossip_jax.asynchronous.messages import Chunk, Reason, Request, Signature

ALPHA, TIMEOUT, CHUNKS, OPTIMUM = 0.5, 40.0, 3, 100.0
MODEL = Signature("model", "a model")


@dataclasses.dataclass
class Worker:
    machine: Machine
    value: float
    is_frozen: bool = False
    is_leaving: bool = False
    speed: float = 0.6  # the probability of a step in a tick
    unsent: list = dataclasses.field(default_factory=list)
    snapshot: float = 0.0


class World:
    """Workers and a network that delays, reorders and loses messages. Time is simulated."""

    def __init__(self, seed, workers=4, p=0.5, loss=0.0, max_delay=3.0, max_lag=math.inf):
        self.rng, self.p, self.loss, self.max_delay = random.Random(seed), p, loss, max_delay
        self.now, self.in_flight, self.events = 0.0, [], []
        self.workers, self.departed, self.max_lag = {}, {}, max_lag
        self.added = 0.0  # what joins, copies and local steps have added to the sum
        self.applied = collections.defaultdict(list)  # corrections, by exchange
        for _ in range(workers):
            self.join()

    def join(self, signature=MODEL):
        name = f"w{len(self.workers) + len(self.departed)}"
        rng, clock = random.Random(self.rng.random()), lambda: self.now
        machine = Machine(
            name,
            signature,
            self.p,
            TIMEOUT,
            rng,
            clock,
            self.post,
            self.events.append,
            name,
            0,
            self.max_lag,
        )
        self.workers[name] = Worker(machine, self.rng.uniform(-1, 1))
        self.added += self.workers[name].value
        return self.workers[name]

    def post(self, to, message):
        if self.rng.random() >= self.loss:
            self.in_flight.append((self.now + self.rng.uniform(0, self.max_delay), to, message))

    def perform(self, worker, call):
        if (exchange := call()) is None:
            return
        if exchange.result is None and exchange.role is not Role.FETCH:
            worker.snapshot = worker.value
            chunks = [
                Chunk(worker.machine.name, exchange.id, i, CHUNKS, worker.value, 4)
                for i in range(CHUNKS)
            ]
            worker.unsent = [(exchange, chunk) for chunk in chunks]
        elif exchange.role is Role.SWAP:
            worker.value += exchange.result
            self.applied[exchange.id].append(exchange.result)
        elif exchange.result is not None:
            self.added += exchange.result - worker.value
            worker.value = exchange.result

    def background(self, worker):
        machine = worker.machine
        if self.rng.random() < 0.5:  # the list of members lags behind
            machine.set_members(frozenset(self.workers))
        for item in [
            item for item in self.in_flight if item[0] <= self.now and item[1] == machine.name
        ]:
            self.in_flight.remove(item)
            machine.receive(item[2])
        machine.tick()
        if not (exchange := machine.open):
            return
        if exchange.phase is Phase.COPYING:
            machine.copied(exchange, [abs(worker.snapshot)])
        if exchange.phase is Phase.TRANSFERRING and worker.unsent and worker.unsent[0][0] is exchange:
            _, chunk = worker.unsent.pop(0)
            self.post(exchange.partner, chunk)
            machine.sent(exchange, chunk)
        if exchange.phase is Phase.RECEIVED:
            other, is_swap = exchange.chunks[0], exchange.role is Role.SWAP
            machine.combined(exchange, ALPHA * (other - worker.snapshot) if is_swap else other)

    def run(self, ticks, drift=0.0, churn=0.0, hung=(), descent=0.0):
        for _ in range(ticks):
            self.now += 1
            for name, worker in self.rng.sample(sorted(self.workers.items()), len(self.workers)):
                if self.rng.random() < churn:
                    self.disturb(worker)
                if worker.is_frozen or name not in self.workers:
                    continue
                self.background(worker)
                if worker.is_leaving:
                    self.perform(worker, worker.machine.due)
                    # `Endpoint.send` returns on delivery, so no chunk outlives its sender.
                    chunks = [
                        m for at, _, m in self.in_flight if at > self.now and isinstance(m, Chunk)
                    ]
                    if worker.machine.open is None and all(one.sender != name for one in chunks):
                        self.departed[name] = self.workers.pop(name)
                elif name not in hung and self.rng.random() < worker.speed:
                    change = self.rng.uniform(-drift, drift) + descent * (OPTIMUM - worker.value)
                    worker.value += change
                    self.added += change
                    self.perform(worker, worker.machine.step)

    def disturb(self, worker):
        fault = self.rng.choice(["join", "join", "leave", "kill", "freeze", "freeze"])
        if worker.is_frozen:
            worker.is_frozen = False
        elif fault == "join" or len(self.workers) < 3:
            self.join()
        elif fault == "leave":
            self.leave(worker)
        elif fault == "kill":
            self.departed[worker.machine.name] = self.workers.pop(worker.machine.name)
        else:
            worker.is_frozen = True

    def leave(self, worker):
        worker.is_leaving, worker.is_frozen = True, False
        worker.machine.pause()

    def finish(self):
        for worker in self.workers.values():
            self.leave(worker)
        self.run(int(2 * TIMEOUT))

    @property
    def everyone(self):
        return self.workers | self.departed

    def total(self, counter):
        return sum(getattr(worker.machine.stats, counter) for worker in self.everyone.values())

    def shift_of_sum(self):
        return sum(worker.value for worker in self.everyone.values()) - self.added

    def spread(self):
        values = [worker.value for worker in self.everyone.values()]
        return max(values) - min(values)

    def of_kind(self, kind, **fields):
        return [e for e in self.events if e.kind == kind and fields.items() <= vars(e).items()]


@pytest.mark.slow_but_one
@pytest.mark.parametrize("max_delay", [0.1, 3, 15])
def test_replicas_converge_to_their_mean_at_any_delay(max_delay):
    for seed in range(2):
        world = World(seed, workers=6, max_delay=max_delay)
        world.run(int(500 + 200 * max_delay))
        assert world.total("failures") == 0 < world.total("refusals")
        world.finish()
        assert world.spread() < 1e-2
        assert abs(world.shift_of_sum()) < 1e-12


@pytest.mark.slow
def test_invariants_hold_under_losses_joins_leaves_kills_and_freezes():
    one_sided_in_all = copies = 0
    for seed in range(36):
        p, loss = [0.1, 0.5, 1][seed % 3], [0, 0.02, 0.05, 0.2][seed % 4]
        world = World(seed, p=p, loss=loss, max_lag=[math.inf, 20][seed // 12 % 2])
        world.run(400, drift=0.1, churn=0.005)
        world.finish()
        assert not world.workers, "everybody can leave: there is no deadlock"

        has_snapshot = {}
        for event in world.events:
            if event.kind == "snapshot":
                assert event.peer not in has_snapshot, "at most one exchange is open"
                has_snapshot[event.peer] = event.exchange
            elif event.kind == "apply":
                assert has_snapshot.pop(event.peer) == event.exchange
            elif event.exchange and has_snapshot.get(event.peer) == event.exchange:
                del has_snapshot[event.peer]

        one_sided = one_sided_exchanges(world.events)
        explained = sum(world.applied[event.exchange][0] for event in one_sided)
        assert world.shift_of_sum() == pytest.approx(explained, abs=1e-9)
        for name, count in collections.Counter(event.partner for event in one_sided).items():
            machine = world.everyone[name].machine
            was_killed_in_one = machine.open is not None
            assert count <= machine.stats.one_sided_failures + was_killed_in_one
        one_sided_in_all += len(one_sided)
        copies += world.total("fetches")
    assert one_sided_in_all > 10
    assert copies > 10


@pytest.mark.parametrize("workers", [2, 5])
def test_peers_exchange_even_if_they_step_much_faster_than_messages_travel(workers):
    world = World(0, workers, p=1, max_delay=15)
    world.run(1500)
    assert world.total("exchanges") > world.total("refusals") / 3


def test_leaving_at_any_moment_conserves_the_sum():
    for seed in range(100):
        world = World(seed, p=1, max_delay=1)
        world.run(10 + seed % 20, drift=0.1)
        world.finish()
        assert abs(world.shift_of_sum()) < 1e-12
        assert world.total("one_sided_failures") == 0


@pytest.mark.parametrize("fault", ["frozen process", "hung loop"])
def test_an_unresponsive_peer_costs_one_timeout_and_is_avoided_until_it_answers(fault):
    world = World(0, workers=3)
    world.run(50)
    world.workers["w2"].is_frozen = fault == "frozen process"
    world.run(1000, hung={"w2"})
    for name in ("w0", "w1"):
        assert len(world.of_kind("failure", peer=name)) <= 1
    assert world.of_kind("failure", partner="w2")
    assert sum(event.time > 500 for event in world.of_kind("apply")) > 10

    world.workers["w2"].is_frozen = False
    world.workers["w2"].machine.p = 0  # the others have to find out
    world.run(300)
    assert {e.peer for e in world.of_kind("apply", partner="w2") if e.time > 1050} == {"w0", "w1"}


def test_peers_find_each_other_again_after_a_partition():
    world = World(0, workers=3, loss=1)
    world.run(500)
    assert world.total("failures") == 6
    world.loss = 0
    world.run(500)
    assert world.spread() < 1e-3


def test_a_peer_with_another_model_is_reported_and_gets_no_parameters(caplog):
    world = World(0, workers=2)
    stranger = world.join(Signature("other", "another model"))
    value = stranger.value
    world.run(300)
    assert (stranger.value, stranger.machine.stats.bytes_received) == (value, 0)
    assert len(world.of_kind("refusal", reason=Reason.INCOMPATIBLE)) <= 4
    assert sum("another model" in record.message for record in caplog.records) == 4
    assert world.workers["w0"].value == pytest.approx(world.workers["w1"].value)


def test_a_fetch_goes_before_an_exchange_that_has_no_snapshot_yet():
    world = World(0, workers=2, p=1, loss=1)
    donor = world.workers["w0"].machine
    while not donor.open:
        world.run(1)
    world.run(1)
    assert donor.open.phase is Phase.REQUESTED
    donor.receive(Request("newcomer", "fetch", MODEL, True, donor.summary()))
    assert (donor.open.role, donor.stats.failures) == (Role.SERVE, 0)


def test_counters_agree_with_the_log():
    world = World(0)
    world.run(300)
    world.finish()
    snapshots = {(e.peer, e.exchange): e.step for e in world.of_kind("snapshot")}
    for name, worker in world.everyone.items():
        stats = worker.machine.stats
        staleness = [e.step - snapshots[name, e.exchange] for e in world.of_kind("apply", peer=name)]
        assert (stats.exchanges, stats.max_staleness) == (len(staleness), max(staleness))
        assert stats.mean_staleness == pytest.approx(sum(staleness) / len(staleness))
        assert stats.refusals == len(world.of_kind("refusal", peer=name))
        assert min(stats.bytes_sent, stats.bytes_received) >= 4 * CHUNKS * stats.exchanges


def exchanges_of_the_healthy(seed, disturb):
    """Returns the exchanges of two of three workers in a period shorter than the timeout."""
    world = World(seed, workers=3, p=1 / 8, max_delay=0.1)
    for worker in world.workers.values():
        worker.machine.timeout = 1e4
    world.run(30 + seed)  # so that the third is in every phase of an exchange
    before = world.now
    disturb(world.workers["w2"])
    world.run(400)
    return sum(event.time > before and event.peer != "w2" for event in world.of_kind("apply"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "disturb",
    [
        pytest.param(lambda worker: setattr(worker, "speed", 0), id="evaluates"),
        pytest.param(lambda worker: setattr(worker, "speed", 0.01), id="is very slow"),
        pytest.param(lambda w: (setattr(w, "speed", 0), w.machine.pause()), id="is not training"),
    ],
)
def test_the_others_keep_their_exchanges_while_one_loop_is_away(disturb):
    usual = sum(exchanges_of_the_healthy(seed, lambda worker: None) for seed in range(12)) / 12
    counts = [exchanges_of_the_healthy(seed, disturb) for seed in range(12)]
    assert sum(counts) / 12 > 0.8 * usual
    assert min(counts) > 0.6 * usual


def test_a_frozen_process_ties_up_nobody_for_a_timeout():
    world = World(0, workers=3, p=1 / 8, max_delay=0.1)
    world.workers["w2"].is_frozen = True
    for worker in world.workers.values():
        worker.machine.timeout = 1e4
    world.run(400)
    assert world.total("exchanges") > 0.8 * exchanges_of_the_healthy(0, lambda worker: None)


def least_after(world, names, ticks):
    """Trains on, and returns the least value that one of these workers had."""
    least = math.inf
    for _ in range(ticks):
        world.run(1, descent=0.01)
        least = min(least, *(world.workers[name].value for name in names))
    return least


@pytest.mark.slow_but_one
@pytest.mark.parametrize("steps_before", [0, 1, 30])
@pytest.mark.parametrize("stalled", [{"w2"}, {"w2", "w3"}])
def test_workers_that_return_from_a_stall_copy_a_replica_before_they_mix(stalled, steps_before):
    for seed in range(3):
        world = World(seed, p=1 / 8, max_lag=200)
        while world.workers["w2"].machine.stats.steps < steps_before:
            world.run(1, descent=0.01)
        world.run(800, hung=stalled, descent=0.01)
        assert least_after(world, ["w0", "w1"], 300) > 95
        assert {event.peer for event in world.of_kind("fetch")} == stalled
        assert world.spread() < 1
        assert all(world.of_kind("apply", peer=name)[-1].time > 900 for name in stalled)


def test_a_worker_that_joins_late_without_a_fetch_copies_a_replica_and_its_step():
    world = World(0, workers=2, p=1 / 8, max_lag=200)
    world.run(800, descent=0.01)
    newcomer = world.join().machine
    assert least_after(world, ["w0", "w1"], 100) > 95
    assert newcomer.stats.fetches == 1
    assert newcomer.progress.step == pytest.approx(world.workers["w0"].machine.progress.step, abs=40)


def test_a_worker_whose_fetch_failed_neither_mixes_with_nor_serves_a_trained_one():
    world = World(0, workers=1)
    world.workers["w0"].value = OPTIMUM
    world.run(3)
    world.join().machine.miss({"w0"})
    world.join().machine.miss({"w0"})
    world.run(600, hung={"w0"})  # they make far more steps than the trained one
    assert least_after(world, ["w0"], 200) == OPTIMUM
    assert world.spread() == 0


@pytest.mark.parametrize("slowdown", [5, 50])
def test_a_steadily_slow_worker_still_mixes(slowdown):
    world = World(0, workers=3, p=1 / 8, max_delay=0.1, max_lag=20)
    world.workers["w2"].speed /= slowdown
    world.run(3000)
    stats = world.workers["w2"].machine.stats
    assert stats.exchanges > stats.steps * world.p
    assert stats.fetches <= 3  # before its speed is known


def test_workers_that_pause_together_copy_nothing():
    world = World(0, max_lag=20)
    for _ in range(3):
        world.run(100)
        world.run(300, hung=set(world.workers))
    assert world.total("fetches") == 0 < world.total("exchanges")


def test_a_replica_that_has_blown_up_is_reported_and_reaches_nobody(caplog):
    world = World(0, max_lag=20)
    world.workers["w3"].value = 1e12
    world.run(300, hung={"w0"})  # nor is it copied after a stall
    world.run(300)
    assert all(abs(world.workers[name].value) <= 1 for name in ("w0", "w1", "w2"))
    assert world.workers["w3"].machine.stats.bytes_sent == 0
    assert "w3 has diverged" in caplog.text


def test_a_peer_warns_only_if_it_exchanges_far_less_than_p_implies(caplog):
    World(0, p=1 / 32).run(3000)
    World(0, workers=1).run(300)
    assert not caplog.records
    World(0, workers=2, p=1, max_delay=15).run(300)
    assert "where p=1 implies" in caplog.text


def test_one_long_transfer_does_not_make_a_slow_worker_stale():
    world = World(0, workers=2, p=1 / 8, max_delay=0.1, max_lag=20)
    slow = world.workers["w1"]
    slow.speed /= 3
    for worker in world.workers.values():
        worker.machine.timeout = 1e4
    while slow.machine.stats.exchanges < 10 or not any(
        isinstance(m, Chunk) for *_, m in world.in_flight
    ):
        world.run(1)
    world.in_flight = [(at + 1500 * isinstance(m, Chunk), to, m) for at, to, m in world.in_flight]
    fetches = slow.machine.stats.fetches
    world.run(1800)
    assert slow.machine.stats.max_staleness > 200
    assert slow.machine.stats.fetches == fetches
