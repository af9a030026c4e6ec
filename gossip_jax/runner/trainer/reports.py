"""The values that a protocol reports of its state, by a method `report` of the state's class."""

from collections.abc import Mapping

import jax
import jax.numpy as jnp
from jax import Array
from jaxtyping import PyTree

from gossip_jax.runner.tasks import checks
from gossip_jax.runner.tasks.loading import user_code
from gossip_jax.runner.trainer.optimizer import nodes_of


def reporting(opt_state: PyTree) -> list[PyTree]:
    """Returns the parts of an optimizer's state that report values."""
    return nodes_of(opt_state, lambda node: callable(getattr(type(node), "report", None)))


def of(opt_state: PyTree) -> dict[str, Array]:
    """Returns one worker's values by their recorded names, or raises ValueError."""
    found = dict[str, Array]()
    for node in reporting(opt_state):
        with user_code(what := f"{type(node).__name__}.report"):
            values = node.report()
        if not (isinstance(values, Mapping) and all(map(checks.is_scalar, values.values()))):
            raise ValueError(f"{what} must return a dict of scalars")
        named = {f"protocol_{name}": jnp.asarray(one, jnp.float32) for name, one in values.items()}
        if twice := sorted(named.keys() & found.keys()):
            raise ValueError(f"{what}: another part of the state reports {twice[0]} too")
        found |= named
    return found


def of_stacked(parts: list[PyTree]) -> dict[str, list[float]]:
    """Returns each worker's values, given the stacked result of `reporting`."""
    return {name: values.tolist() for name, values in jax.vmap(of)(parts).items()}
