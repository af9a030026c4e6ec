"""Asynchronous Elastic Gossip: every worker steps at its own speed and never waits for another.

A worker joins a group and calls `Peer.exchange` after each of its own steps. `LocalGroup` connects the
threads of one process; `RayGroup` connects processes on a Ray cluster and needs the extra `ray`.
"""

from gossip_jax.asynchronous.events import Event, EventFile, one_sided_exchanges, read_events
from gossip_jax.asynchronous.exchange import elastic_update
from gossip_jax.asynchronous.group import Group, LocalGroup
from gossip_jax.asynchronous.peer import Peer
from gossip_jax.asynchronous.ray_group import RayGroup
from gossip_jax.asynchronous.replay import replay
from gossip_jax.asynchronous.stats import Stats

__all__ = [
    "Event",
    "EventFile",
    "Group",
    "LocalGroup",
    "Peer",
    "RayGroup",
    "Stats",
    "elastic_update",
    "one_sided_exchanges",
    "read_events",
    "replay",
]
