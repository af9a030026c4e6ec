"""Lets a protocol fail before anything is written or compiled."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax.runner.config import Resolved, own
from gossip_jax.runner.tasks.loading import user_code
from gossip_jax.runner.util.spelling import flag
from gossip_jax.schedules.rounds import silent_round


def own_flags(config: Resolved) -> str:
    """Returns the flags that put a user's code into the protocol; empty if there are none."""
    return " ".join(
        f"--{one} {config[one]}" for one in ("protocol", "compressor") if own.is_own(config[one])
    )


def check_options(config: Resolved, key: Array) -> None:
    """Raises ValueError if the protocol refuses its options or its rounds."""
    round = jax.eval_shape(config.draw, key, 1)
    config.spec.check(round, **config.protocol_options)  # in the program, α is traced
    if not own_flags(config):
        _trace(config, jax.ShapeDtypeStruct((1,), jnp.float32), round)


def check_own(config: Resolved, key: Array, params: PyTree) -> None:
    """Traces a user's code for the shapes of one worker's parameters. Raises ValueError if it fails."""
    what, silent = own_flags(config), silent_round(config.training.workers, 1)
    rounds = [config.draw(key, 1), silent] if config.spec.needs_schedule else [silent]
    for round in rounds if 0 in rounds[0].num_routes else rounds[:1]:
        try:
            with user_code("it"):
                before, after = _trace(config, params, round)
        except ValueError as error:
            raise ValueError(f"{what} cannot take a step: {error}") from error
        if _types(before) != _types(after):
            raise ValueError(
                f"{what}: update must return (updates, state) with the structure and the shapes that "
                f"it got, and the same dtypes in the state"
            )
    stacked = jax.tree.map(lambda leaf: np.asarray(leaf)[None], rounds[0])
    config.spec.count(stacked, params, **config.protocol_options)
    if config.exchanges_apart:
        protocol = config.spec.build(**config.protocol_options)
        weights = config["worker_weights"]
        is_weighted = weights == "examples" or (weights == "steps" and config["balance"])
        if protocol.place != "after" or (is_weighted and not protocol.allows_weights):
            raise ValueError(
                f"{what}: can_overlap needs a protocol that goes after the optimizer, and "
                f"{flag('worker_weights', 'equal')}, unless it is one of the library's"
            )


def _trace(config: Resolved, params: PyTree, round: gj.Round) -> tuple[PyTree, PyTree]:
    """Returns the shapes of the parameters and the state, before and after a step."""
    protocol = config.spec.join(optax.identity(), **config.protocol_options)

    def step(params: PyTree, round: gj.Round) -> tuple[PyTree, PyTree]:
        state = protocol.init(params)
        updates, new_state = protocol.update(params, state, params, round=round)
        return (params, state), (optax.apply_updates(params, updates), new_state)

    stacked = jax.tree.map(
        lambda leaf: jax.ShapeDtypeStruct((round.num_workers, *leaf.shape), leaf.dtype), params
    )
    return jax.eval_shape(jax.vmap(step, in_axes=(0, None), axis_name="workers"), stacked, round)


def _types(tree: PyTree) -> tuple[object, ...]:
    return jax.tree.structure(tree), *((leaf.shape, leaf.dtype) for leaf in jax.tree.leaves(tree))
