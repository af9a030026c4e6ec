"""Finds which results of a traced function of a key are computed from the same random numbers."""

from collections.abc import Hashable

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, Literal, Var


def related(jaxpr: Jaxpr, chosen: set[int]) -> set[int]:
    """Returns the results that share random numbers with the `chosen` ones, also through other results.

    Args:
      jaxpr: takes one typed key.
      chosen: indices of its results.
    """
    draws = _draws(jaxpr)
    found = set[int]()
    shared = {draw for index in chosen for draw in draws[index]}
    while more := {index for index, own in enumerate(draws) if own & shared} - found:
        found |= more
        shared = shared.union(*(draws[index] for index in more))
    return found - chosen


def _draws(jaxpr: Jaxpr) -> list[frozenset[Hashable]]:
    """Returns, for each result, the numbers of the derived keys from which it was drawn.

    Keys that are derived in the same way get the same number, as in two calls of `nnx.Rngs(key)`.
    """
    numbers = dict[Var, int]()
    described = dict[Hashable, int]()
    draws = dict.fromkeys(jaxpr.invars, frozenset[Hashable]())  # of all that depends on the key

    def number(variable: Var | Literal) -> Hashable:
        if isinstance(variable, Literal):
            return np.asarray(variable.val).tobytes()
        return numbers.get(variable, variable)

    def is_key(variable: Var) -> bool:
        return jnp.issubdtype(getattr(variable.aval, "dtype", bool), jax.dtypes.prng_key)

    for equation in jaxpr.eqns:
        operation = equation.primitive, *equation.params.items(), *map(number, equation.invars)
        sources = [one for one in equation.invars if isinstance(one, Var) and one in draws]
        inherited = frozenset[Hashable]().union(*(draws[one] for one in sources))
        keys = {number(one) for one in sources if is_key(one)}
        for place, result in enumerate(equation.outvars):
            numbers[result] = described.setdefault((operation, place), len(described))
            if sources:
                draws[result] = inherited if is_key(result) else inherited | keys
    return [
        frozenset() if isinstance(one, Literal) else draws.get(one, frozenset())
        for one in jaxpr.outvars
    ]
