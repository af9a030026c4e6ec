"""Communication graphs (topologies) and their properties."""

from gossip_jax.graphs._graph import Graph
from gossip_jax.graphs.base import base_k
from gossip_jax.graphs.complete import complete
from gossip_jax.graphs.edges import chain, from_edges, star
from gossip_jax.graphs.matcha import matcha
from gossip_jax.graphs.measures import messages_per_worker, rounds_to_consensus, spectral_gap
from gossip_jax.graphs.regular import exponential, hypercube, ring, torus

base = base_k  # the name on the command line; it also hides the submodule of this name

__all__ = [
    "Graph",
    "base",
    "base_k",
    "chain",
    "complete",
    "exponential",
    "from_edges",
    "hypercube",
    "matcha",
    "messages_per_worker",
    "ring",
    "rounds_to_consensus",
    "spectral_gap",
    "star",
    "torus",
]
