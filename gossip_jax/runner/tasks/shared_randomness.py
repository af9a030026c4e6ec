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
    draws = _draws_of_results(jaxpr)
    sharing: set[int] = set()
    shared_draws = {draw for index in chosen for draw in draws[index]}
    while True:
        added = {index for index, drawn in enumerate(draws) if drawn & shared_draws} - sharing
        if not added:
            return sharing - chosen
        sharing |= added
        for index in added:
            shared_draws |= draws[index]


def _draws_of_results(jaxpr: Jaxpr) -> list[frozenset[Hashable]]:
    """Returns, for each result, the IDs of the derived keys from which it was drawn.

    This is value numbering: two variables get the same ID if the same operation computes them from
    inputs with the same IDs. So keys that are derived in the same way count as one key, as in two
    calls of `nnx.Rngs(key)`.
    """
    ids: dict[Var, int] = {}
    id_of_operation: dict[Hashable, int] = {}
    # This has an entry for each variable that depends on the key.
    draws = dict.fromkeys(jaxpr.invars, frozenset[Hashable]())

    def id_of(variable: Var | Literal) -> Hashable:
        """Returns a variable's ID. That of a literal is its bytes, and an input is its own ID."""
        if isinstance(variable, Literal):
            return np.asarray(variable.val).tobytes()
        return ids.get(variable, variable)

    def is_key(variable: Var) -> bool:
        return jnp.issubdtype(getattr(variable.aval, "dtype", bool), jax.dtypes.prng_key)

    for equation in jaxpr.eqns:
        operation = equation.primitive, *equation.params.items(), *map(id_of, equation.invars)
        random_inputs = [
            variable for variable in equation.invars if isinstance(variable, Var) and variable in draws
        ]
        inherited = frozenset[Hashable]().union(*(draws[variable] for variable in random_inputs))
        keys = {id_of(variable) for variable in random_inputs if is_key(variable)}
        for position, result in enumerate(equation.outvars):
            ids[result] = id_of_operation.setdefault((operation, position), len(id_of_operation))
            if random_inputs:
                # Deriving a key from another draws nothing. Any other result draws from its input keys.
                draws[result] = inherited if is_key(result) else inherited | keys
    return [
        frozenset() if isinstance(variable, Literal) else draws.get(variable, frozenset())
        for variable in jaxpr.outvars
    ]
