"""Restores the zero sum of corrected gossip's corrections when the set of workers changes.

A worker's *correction* is the control variate that it adds to its steps. A worker *departs* if it is
lost, or isolated for being non-finite; `Progress.isolated` then maps it to the first step without it.
"""

import math

import jax
import numpy as np

from gossip_jax.protocols.corrected_gossip import centre, is_correction
from gossip_jax.runner.trainer import mean_replica
from gossip_jax.runner.trainer.options import exchanges
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.trainer.tracing.traces import compiled_once
from gossip_jax.runner.trainer.update.optimizer import nodes_of


def next_departure(setup: RunSpec, progress: Progress) -> float:
    """Returns the next step after which a run with corrections isolates a worker, or else infinity."""
    steps_done = setup.engine.steps_done(progress)
    later_departures = [since - 1 for since in progress.isolated.values() if since - 1 > steps_done]
    if later_departures and nodes_of(progress.state.opt_state, is_correction):
        return min(later_departures)
    return math.inf


def after_departure(setup: RunSpec, progress: Progress) -> Progress:
    """Returns the run `centred` if a worker is lost or isolated from its next step on."""
    step = setup.engine.steps_done(progress)
    if step > 0 and step + 1 in progress.isolated.values():
        return centred(setup, progress)
    return progress


def centred(setup: RunSpec, progress: Progress) -> Progress:
    """Subtracts from any corrections their mean over the workers of the next step.

    All processes must call it.
    """
    engine = setup.engine
    shapes = nodes_of(engine.worker_state.opt_state, is_correction)
    if not shapes:
        return progress
    # A pending exchange is completed first: it belongs to the earlier workers, and would change the sum
    # again. `before_end` is dropped, or else training would resume from before that exchange.
    progress = exchanges.ended(setup, progress)._replace(before_end=None)
    placement = engine.program.placement
    step = engine.steps_done(progress) + 1
    is_active = np.array([progress.isolated.get(worker, math.inf) > step for worker in engine.workers])
    arguments = placement.scatter((nodes_of(progress.state.opt_state, is_correction), is_active))
    program = compiled_once(engine.program.cache, "centre", placement.map(centre), *arguments)
    centred_nodes = iter(placement.scatter(jax.block_until_ready(program(*arguments))))
    # This sends as much as a mean replica whose parameters have the shapes of the corrections.
    mean_replica.count_bytes(setup, engine.worker_state._replace(params=shapes, model_state={}))
    state = jax.tree.map(
        lambda node: next(centred_nodes) if is_correction(node) else node,
        progress.state,
        is_leaf=is_correction,
    )
    return progress._replace(state=state)
