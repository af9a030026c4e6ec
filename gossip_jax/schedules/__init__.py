"""Communication schedules: rules that decide which workers communicate at each step."""

from gossip_jax.schedules.peers import pairing, uniform_peers
from gossip_jax.schedules.rounds import CommunicationSchedule
from gossip_jax.schedules.routes import bernoulli, random_turn, round_robin, static

__all__ = [
    "CommunicationSchedule",
    "bernoulli",
    "pairing",
    "random_turn",
    "round_robin",
    "static",
    "uniform_peers",
]
