"""Replays a logged run in one thread."""

import collections
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from gossip_jax._base import checks
from gossip_jax.asynchronous.coded import CodedSnapshot, for_exchange
from gossip_jax.asynchronous.events import Event
from gossip_jax.asynchronous.layout import Chunks, Layout, Snapshot, assemble, unpack


def replay(
    events: Iterable[Event],
    init: Callable[[str], Any],
    step: Callable[[str, int, Any], Any],
    alpha: float = 0.5,
    *,
    wire_dtype: Any = None,
    wire_bits: int | None = None,
    mask: Any = None,
) -> dict[str, Any]:
    """Repeats a run's steps and exchanges deterministically, without threads or a group.

    The log says after which of its steps each peer took a snapshot or applied a correction. That fixes
    the result; the times are not used.

    Args:
      events: the events of all peers. Each peer's events must be in the order in which it logged them.
      init: `init(name)` returns the parameters with which a peer joined.
      step: `step(name, index, params)` repeats that peer's local step `index`, counted from 0, and
        returns the new parameters. It keeps any other state, such as the optimizer's, by name.
      alpha: as given to `join`.
      wire_dtype: as given to `join`.
      wire_bits: as given to `join`.
      mask: as given to `join`.

    Returns:
      The parameters of each peer at its last event, by name.

    Raises:
      ValueError: the log lacks a peer's "join", or a snapshot that another peer applied.
    """
    alpha = checks.in_range("replay", "alpha", alpha, "(0, 1]")
    wire_dtype = checks.wire_dtype("replay", wire_dtype)
    wire_bits = checks.wire_bits("replay", wire_bits, wire_dtype)
    events_by_peer: dict[str, list[Event]] = collections.defaultdict(list)
    for event in events:
        events_by_peer[event.peer].append(event)
    completed: set[str | None] = set()  # the exchanges that at least one side applied
    for log in events_by_peer.values():
        completed.update(event.exchange for event in log if event.kind in ("apply", "fetch"))
    # The snapshots that wait for their counterpart, by exchange and peer.
    snapshots: dict[str | None, dict[str, Snapshot | CodedSnapshot]] = collections.defaultdict(dict)
    # The messages that were sent and are not applied yet, by exchange and receiver.
    arrived: dict[tuple[str | None, str | None], Chunks] = {}
    replicas: dict[str, Any] = {}

    def run(name: str) -> Iterator[Event | None]:
        """Replays one peer's log, and stores its final parameters in `replicas`.

        Yields None after each event, or the event itself for as long as it waits for the partner.
        """
        if events_by_peer[name][0].kind != "join":
            raise ValueError(f"replay: the log of {name} does not start with its join")
        params = init(name)
        layout = Layout(params, mask, wire_dtype, wire_bits)
        steps_done = 0
        snapshot = None
        for number, event in enumerate(events_by_peer[name]):
            if event.kind == "join" and number > 0:  # the name was used again
                params = init(name)
                steps_done = 0
            for index in range(steps_done, event.step):
                params = step(name, index, params)
            steps_done = event.step
            key = (event.exchange, name)
            if event.kind == "serve" and event.exchange in completed:
                exact = layout.snapshot(params, is_exact=True)
                arrived[event.exchange, event.partner] = dict(enumerate(exact.chunks()))
            elif event.kind == "snapshot" and event.exchange in completed:
                snapshot = for_exchange(layout, params, str(event.exchange))
                snapshots[event.exchange][name] = snapshot
                if len(snapshots[event.exchange]) == 2:
                    for receiver, chunks in _swap(snapshots.pop(event.exchange)).items():
                        arrived[event.exchange, receiver] = chunks
            elif event.kind == "apply" and snapshot is None:
                raise ValueError(f"replay: the log of {name} lacks its snapshot for {event.exchange}")
            elif event.kind in ("apply", "fetch"):
                while key not in arrived:
                    yield event
                if snapshot is not None and event.kind == "apply":
                    params = layout.add(params, snapshot.correction(arrived.pop(key), alpha), alpha)
                    snapshot = None
                else:
                    leaves = layout.describe(params)
                    params = layout.replace(params, assemble(unpack(arrived.pop(key), leaves), leaves))
            yield None
        replicas[name] = params

    running = {name: run(name) for name in events_by_peer}
    while running:
        # Each peer advances by one event. If all of them wait, none can ever continue.
        awaited = [next(peer, None) for peer in running.values()]
        waiting = [event for event in awaited if event is not None]
        if len(waiting) == len(running):
            event = waiting[0]
            raise ValueError(
                f"replay: {event.peer} received exchange {event.exchange} from {event.partner}, whose "
                f"snapshot is not in the log; pass the events of all peers"
            )
        running = {name: peer for name, peer in running.items() if name not in replicas}
    return {name: replicas[name] for name in events_by_peer}


def _swap(snapshots: dict[str, Snapshot | CodedSnapshot]) -> dict[str, Chunks]:
    """Given two peers' snapshots by name, returns the chunks that each receives from the other."""
    first, second = snapshots
    to_first: Chunks = {}
    to_second: Chunks = {}
    # With `wire_bits`, a snapshot's later chunks depend on the partner's first n, which `chunks(wait)`
    # gets from `wait(n)`. Both sides advance together here, so those chunks are already there.
    from_first = snapshots[first].chunks(lambda _: to_first)
    from_second = snapshots[second].chunks(lambda _: to_second)
    for index, (first_chunk, second_chunk) in enumerate(zip(from_first, from_second, strict=True)):
        to_second[index] = first_chunk
        to_first[index] = second_chunk
    return {first: to_first, second: to_second}
