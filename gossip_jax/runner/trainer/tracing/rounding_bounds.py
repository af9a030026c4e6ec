"""Estimates how far rounding can move the results of a traced function.

A result's own size does not tell that: a difference of two means is as inexact as those means. So the
errors are carried through sums, products and quotients, as in a running error analysis (Higham,
Accuracy and Stability of Numerical Algorithms). Any other operation drops its operands' errors.
"""

from collections.abc import Sequence
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
from jax import Array
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var
from jax.typing import ArrayLike
from jaxtyping import PyTree

from gossip_jax.runner.trainer.tracing.traces import Trace

_LEAST_ERROR = 1e-4  # relative, for one operation; a long sum in float32 may reach that
_ADDING = {"add", "add_any", "sub", "neg", "abs", "max", "min", "convert_element_type", "copy"}
_LINEAR = {"reduce_sum", "broadcast_in_dim", "reshape", "squeeze", "slice", "transpose", "concatenate"}


class _Inexact(NamedTuple):
    """A value, and a bound on its absolute error in float32."""

    value: Array
    error: Array


def errors(trace: Trace, *arguments: PyTree) -> PyTree:
    """Returns a bound on the absolute rounding error of each result of `trace(*arguments)`."""
    inputs = [_exact(value) for value in (*trace.constants, *jax.tree.leaves(arguments))]
    bounds = [result.error for result in _evaluate(trace.jaxpr, inputs)]
    return jax.tree.unflatten(jax.tree.structure(trace.result), bounds)


def _exact(value: ArrayLike) -> _Inexact:
    return _Inexact(cast(Array, value), jnp.zeros(jnp.shape(value), jnp.float32))


def _evaluate(jaxpr: Jaxpr, inputs: Sequence[_Inexact]) -> list[_Inexact]:
    """Evaluates a jaxpr, given its constants and then its arguments."""
    known = dict(zip((*jaxpr.constvars, *jaxpr.invars), inputs, strict=True))

    def read(variable: Var | Literal) -> _Inexact:
        return _exact(variable.val) if isinstance(variable, Literal) else known[variable]

    for equation in jaxpr.eqns:
        operands = [read(variable) for variable in equation.invars]
        if equation.primitive.name in ("jit", "remat2"):
            body = equation.params["jaxpr"]
            constants = [_exact(constant) for constant in getattr(body, "consts", ())]
            results = _evaluate(getattr(body, "jaxpr", body), constants + operands)
        else:
            values = _apply(equation, *(operand.value for operand in operands))
            results = [_Inexact(value, _error(equation, operands, value)) for value in values]
        known.update(zip(equation.outvars, results, strict=True))
    return [read(variable) for variable in jaxpr.outvars]


def _apply(equation: JaxprEqn, *operands: Array) -> list[Array]:
    primitive = equation.primitive
    with equation.ctx.manager:
        results = primitive.bind(*operands, **primitive.get_bind_params(equation.params))
    return results if primitive.multiple_results else [results]


def _error(equation: JaxprEqn, operands: list[_Inexact], result: Array) -> Array:
    """Returns a bound on a result's error, from the operation's rounding and its operands' errors."""
    dtype = jax.typeof(result).dtype
    if not jnp.issubdtype(dtype, jnp.floating):
        return _exact(result).error
    name = equation.primitive.name
    operand_errors = [operand.error for operand in operands]
    error = max(float(jnp.finfo(dtype).eps) / 2, _LEAST_ERROR) * _magnitude(result)
    if name in _ADDING:
        return error + sum(operand_errors)
    if name in _LINEAR:  # These sum or rearrange entries, and do the same to the entries' errors.
        return jnp.maximum(error, *_apply(equation, *operand_errors))
    if name == "select_n":  # The first operand chooses among the others, and so among their errors.
        return _apply(equation, operands[0].value, *operand_errors[1:])[0]
    if name == "mul":
        return (
            error
            + operand_errors[0] * _magnitude(operands[1].value)
            + operand_errors[1] * _magnitude(operands[0].value)
        )
    if name == "div":
        return error + (operand_errors[0] + operand_errors[1] * _magnitude(result)) / _magnitude(
            operands[1].value
        )
    return error


def _magnitude(value: Array) -> Array:
    return jnp.abs(jnp.asarray(value, jnp.float32))
