"""Estimates how much work a worker's step is, which decides how steps are compiled and launched.

The estimate reads the traced loss and measures no time, so it is the same on every machine.
"""

import math
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn

from gossip_jax.runner.trainer.tracing.traces import equations

# A step is light if it is within both light limits, and large if it exceeds either large limit. The
# operations are those of one worker's forward pass.
_LIGHT_OPERATIONS = 2**24  # such a step takes about a millisecond on a core
_LIGHT_STATE = 2**22  # bytes that a conditional can copy in negligible time
_LARGE_OPERATIONS = 2**38  # fifteen times those of ResNet-18 for 32 images of CIFAR-10
_LARGE_STATE = 2**30  # bytes


class Workload(NamedTuple):
    """What a worker's step is like."""

    is_light: bool
    """Whether the step is so short that launching it takes much of the time, even on a CPU."""
    has_convolution: bool
    is_large: bool = False
    """Whether the step takes far longer than launching it, even on an accelerator."""
    workers_at_once: int = 1
    """How many such workers together stay within the light limits, and so are worth batching.

    It is 0 if one worker exceeds them, and 1 for a step with a convolution or of unknown cost.
    """


def of(loss: Jaxpr, state_bytes: int, micro_batches: int = 1) -> Workload:
    """Classifies a step by the traced loss of a micro-batch, and the size of a worker's state."""
    repeated_equations = list(equations(loss, micro_batches))  # each with how often it runs in a step
    names = {equation.primitive.name for equation, _ in repeated_equations}
    # Light steps run in a compiled loop. A step with a convolution is never light, because inside a
    # loop, XLA on CPU computes the convolution's gradient with slow code.
    has_convolution = "conv_general_dilated" in names
    has_unknown_cost = any(name == "while" or name.endswith(("callback", "ffi_call")) for name in names)
    operations = sum(times * _operations(equation) for equation, times in repeated_equations)
    is_light = operations <= _LIGHT_OPERATIONS and state_bytes <= _LIGHT_STATE
    is_large = operations > _LARGE_OPERATIONS or state_bytes > _LARGE_STATE
    if has_convolution or has_unknown_cost:
        return Workload(False, has_convolution, is_large)
    workers_at_once = min(_LIGHT_OPERATIONS // max(operations, 1), _LIGHT_STATE // max(state_bytes, 1))
    return Workload(is_light, has_convolution, is_large, workers_at_once)


def _operations(equation: JaxprEqn) -> int:
    """Estimates the operations of an equation: the size of its results, times the length of any sum."""
    shapes: list[tuple[int, ...]] = [getattr(result.aval, "shape", ()) for result in equation.outvars]
    num_entries = sum(math.prod(shape) for shape in shapes)
    if equation.primitive.name == "dot_general":
        (_, summed_axes), _ = equation.params["dimension_numbers"]
    elif equation.primitive.name == "conv_general_dilated":
        summed_axes = equation.params["dimension_numbers"].rhs_spec[1:]  # all but the output features
    else:
        return num_entries
    right_shape: list[int] = list(getattr(equation.invars[1].aval, "shape", ()))
    return num_entries * math.prod(right_shape[axis] for axis in summed_axes)
