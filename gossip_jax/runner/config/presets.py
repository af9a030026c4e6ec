"""Settings for comparing protocols side by side, as the demo and the benchmarks do."""

import math
from typing import Any

from gossip_jax.protocols import SPECS
from gossip_jax.runner.config.sections import ProtocolName

DEFAULT_PROTOCOLS: tuple[ProtocolName, ...] = (
    "no_communication",
    "all_reduce",
    "elastic_gossip",
    "gossiping_sgd",
    "elastic_averaging",
    "dpsgd",
    "push_sum",
    "local_sgd",
)
"""The protocols that are compared if the user names none. Compiling all of them would take minutes."""


def at_frequency(protocol: str, p: float) -> dict[str, Any]:
    """Returns settings with which a protocol communicates at about a share `p` of the steps.

    A protocol that runs on any graph, or with random peers, gets p. The others get a period, unless
    they have none or must communicate at every step: then `p` is ignored.
    """
    spec = SPECS[protocol]
    if spec.rounds == "graph":
        settings = {"p": p, "peers": "graph", "graph": "exponential", "routes": "at_random"}
    elif spec.rounds == "peers":
        settings = {"p": p}
    elif spec.is_of_every_update or (spec.rounds == "none" and not spec.has("period")):
        settings = {}
    else:
        settings = {"period": round(1 / p)}
    if "fragments" in spec.compiled:  # the number of fragments, by default 4, must divide the period
        settings["fragments"] = math.gcd(4, round(1 / p))
    return {"protocol": protocol} | settings
