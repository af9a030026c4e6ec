"""Size limits of the library. Anything larger raises ValueError before memory is allocated."""

from typing import Any

from gossip_jax._base import checks

MAX_WORKERS = 4096
"""Workers of a placement, a graph, a round or a schedule. Some of their arrays are [W, W]."""

MAX_GRAPH_ENTRIES = MAX_WORKERS**2
"""A graph's routes (permutations) times its workers. The complete graph of `MAX_WORKERS` just fits."""

MAX_EDGES = 2**15
"""Edges of `graphs.from_edges`, whose edge colouring runs in Python."""

MAX_ANALYSED_WORKERS = 1024
"""Workers in `graphs.spectral_gap` and `graphs.rounds_to_consensus`, which take O(W³) time."""

MAX_MIXING_ENTRIES = 2**26
"""Entries in the mixing matrices of all phases (turns) of a time-varying graph: turns times W²."""

MAX_MATCHA_WORKERS = 256
"""Workers in `graphs.matcha`, which solves 500 eigenvalue problems."""

MAX_FRAGMENTS = 4096
"""Fragments of `streaming_diloco`. Each non-empty fragment is compiled separately."""


def check(owner: str, quantity: str, value: int, limit: int) -> None:
    """Raises ValueError, naming the quantity and its limit, if `value` is above `limit`."""
    if value > limit:
        raise ValueError(f"{owner}: {quantity} must be at most {limit}; got {value}")


def checked_workers(owner: str, value: Any, name: str = "num_workers") -> int:
    """Returns a number of workers as an int. Raises ValueError unless it is 1 to `MAX_WORKERS`."""
    number = checks.at_least_one(owner, name, value)
    check(owner, name, number, MAX_WORKERS)
    return number
