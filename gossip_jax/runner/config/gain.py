"""The default gain of corrected gossip: the later a worker learns of its drift, the smaller it is.

The *gain* is the fraction of each pull towards a peer that a worker adds to its correction for drift.
"""

import functools

import jax
import numpy as np
from jax.typing import ArrayLike

from gossip_jax._base import keys
from gossip_jax.protocols.elastic_gossip import highest_rate
from gossip_jax.runner.config.resolved import Resolved
from gossip_jax.schedules.rounds import CommunicationSchedule

GAIN_TIMES_LAG = 1 / 8  # replicas can diverge from about twice this


def derive(config: Resolved, p: ArrayLike, alpha: ArrayLike) -> np.ndarray:
    """Returns a stable gain for each value of p and α.

    The gain is an eighth of the inverse of the lag. The lag is the mean number of steps between two
    exchanges of the worker that has the fewest, plus twice the delay of `--overlap`. An α above half
    of its limit overshoots, and lowers the gain further. That limit is 1 for pairs, and less on a graph
    where a worker has several peers at once.
    """
    # The margin is 1 up to half of the limit of α, and then falls to 0 at the limit.
    margin = np.clip(2 - 2 * np.asarray(alpha) / _limit_of_alpha(config.draw), 0, 1)

    # Each worker's expected number of contacts in a round with p = 1.
    contacts = config.schedule(p=1.0, period=1).contact_probability().sum(axis=1)
    # Workers without any contact are left out.
    fewest_contacts = min(contacts[contacts > 0], default=0)
    contact_rate = fewest_contacts * np.asarray(p if config.depends_on_p else 1.0)
    # The share of the steps that the slowest worker does not skip.
    share_present = (1 - config["drop_rate"]) / max(config["pace"], default=1)
    exchanges_per_step = np.minimum(contact_rate, 1) * share_present / config["period"]

    # The delay is measured in intervals between exchanges. It ends at the next exchange at the latest.
    delay = np.minimum(config["overlap"] * exchanges_per_step, 1)
    return GAIN_TIMES_LAG * exchanges_per_step / (1 + 2 * delay) * margin


@functools.lru_cache(maxsize=8)  # if p or α changes, the trainer derives gains many times in a run
def _limit_of_alpha(schedule: CommunicationSchedule) -> float:
    round_shapes = jax.eval_shape(lambda: schedule(keys.run_key(0), 1))
    return min(highest_rate(round_shapes), 1)


def default(config: Resolved) -> dict[str, float]:
    """Returns the gain as a setting, if it is missing and the other settings determine it.

    If p or α changes, or a user's code makes the graph, the trainer derives each step's gain.
    """
    if "gain" not in config.spec.traced or config["gain"] is not None:
        return {}
    if config.has_own_peers or config.has_own_graph or config.varies("p") or config.varies("alpha"):
        return {}
    gain = derive(config, config["p"], config["alpha"])
    return {"gain": float(f"{gain:.3g}")}  # rounded to three significant digits
