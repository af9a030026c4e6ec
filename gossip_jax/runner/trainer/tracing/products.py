"""Computes matrix products without the kernels that each machine chooses for itself."""

import functools
import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
from jax import Array, lax
from jax.core import eval_jaxpr
from jax.extend.core import JaxprEqn
from jaxtyping import PyTree

from gossip_jax.runner.trainer.tracing.lowering import rewritten
from gossip_jax.runner.trainer.tracing.traces import shape_of


def in_fixed_order(function: Callable[..., PyTree]) -> Callable[..., PyTree]:
    """Returns the function with a loop in place of each matrix product, which adds one term at a time.

    That is much slower, but compiles to the same program on every machine. Call it while JAX traces.
    """

    def with_loops(*arguments: PyTree) -> PyTree:
        traced, shapes = jax.make_jaxpr(lambda: function(*arguments), return_shape=True)()
        results = eval_jaxpr(rewritten(traced.jaxpr, _as_loop), traced.consts)
        return jax.tree.structure(shapes).unflatten(results)

    return with_loops


def _as_loop(equation: JaxprEqn) -> JaxprEqn:
    """Replaces a `dot_general` equation by a call of `_product`, unless an operand is empty."""
    if equation.primitive is not lax.dot_general_p:
        return equation
    operands = [variable.aval for variable in equation.invars]
    if any(0 in shape_of(operand).shape for operand in operands):
        return equation
    loop = jax.jit(functools.partial(_product, equation))
    (call,) = jax.make_jaxpr(loop)(*operands).eqns
    return equation.replace(primitive=call.primitive, params=call.params)


def _product(equation: JaxprEqn, left: Array, right: Array) -> Array:
    """Returns the result of a `dot_general` equation, as a sum of outer products."""
    (left_summed, right_summed), (left_batch, right_batch) = equation.params["dimension_numbers"]
    result = shape_of(equation.outvars[0].aval)
    is_narrow = jnp.issubdtype(result.dtype, jnp.floating) and result.dtype.itemsize < 4
    dtype = jnp.float32 if is_narrow else result.dtype
    columns = _by_term(left, left_summed, left_batch).astype(dtype)
    rows = _by_term(right, right_summed, right_batch).astype(dtype)

    def term(index: Array | int) -> Array:
        return columns[index][:, :, None] * rows[index][:, None, :]

    total = lax.fori_loop(1, len(rows), lambda index, total: total + term(index), term(0))
    return total.reshape(result.shape).astype(result.dtype)


def _by_term(operand: Array, summed: Sequence[int], batch: Sequence[int]) -> Array:
    """Returns an operand as [terms of the sum, batch, its other entries]."""
    others = [axis for axis in range(operand.ndim) if axis not in (*summed, *batch)]
    sizes = [math.prod(operand.shape[axis] for axis in axes) for axes in (summed, batch, others)]
    return operand.transpose((*summed, *batch, *others)).reshape(sizes)
