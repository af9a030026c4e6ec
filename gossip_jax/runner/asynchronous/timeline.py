"""The plot of the steps and exchanges of asynchronous workers."""

from collections.abc import Iterable

import numpy as np
from matplotlib.collections import LineCollection
from matplotlib.figure import Figure

from gossip_jax.asynchronous import Event


def timeline(events: Iterable[Event]) -> Figure:
    """Plots each peer's steps, and below that a lane for each peer with lines for its exchanges.

    A line leads from one peer's snapshot to the moment at which the other applied it. The clocks of
    different machines are assumed to agree.
    """
    events = sorted(events, key=lambda event: event.time)
    names = sorted({event.peer for event in events}, key=lambda name: (len(name), name))
    lane_of_peer = {name: number for number, name in enumerate(names)}
    # Time is counted from the first step of any peer.
    training_events = [event for event in events if event.step]
    start = training_events[0].time if training_events else events[0].time
    figure = Figure(figsize=(10, min(4 + 0.5 * len(names), 20)), layout="constrained")
    step_axes, lane_axes = figure.subplots(2, sharex=True)

    def point(event: Event) -> tuple[float, int]:
        return event.time - start, lane_of_peer[event.peer]

    for name in names:
        counts = [(event.time - start, event.step) for event in events if event.peer == name]
        step_axes.plot(*np.transpose(counts), label=name)
    step_axes.set(ylabel="steps")
    # This maps an exchange and a peer to the point at which that peer's replica was read for sending.
    sent: dict[tuple[str | None, str | None], tuple[float, int]] = {
        (event.exchange, event.peer): point(event)
        for event in events
        if event.kind in ("snapshot", "serve")
    }
    for kind, label, color in (("apply", "exchange", "tab:blue"), ("fetch", "fetch", "tab:green")):
        arrivals = [
            event for event in events if event.kind == kind and (event.exchange, event.partner) in sent
        ]
        lines = [(sent[arrival.exchange, arrival.partner], point(arrival)) for arrival in arrivals]
        if lines:
            lane_axes.add_collection(LineCollection(lines, color=color, linewidth=0.7, label=label))
    for kind, marker, color in (("refusal", ".", "tab:orange"), ("failure", "x", "tab:red")):
        points = [point(event) for event in events if event.kind == kind]
        if points:
            lane_axes.scatter(*np.transpose(points), marker=marker, color=color, label=kind)
    lane_axes.set_yticks(range(len(names)), names, parse_math=False)
    lane_axes.set(xlabel="seconds", ylim=(len(names) - 0.5, -0.5))
    figure.legend(loc="outside upper center", ncols=5, frameon=False)
    return figure
