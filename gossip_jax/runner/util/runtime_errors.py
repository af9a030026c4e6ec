"""Classifies the errors of JAX's runtime.

A failed execution is raised as a `JaxRuntimeError` at a function's first call, and as a plain
`ValueError` on jaxlib's fast path afterwards. Only the status code that starts the message tells the
latter from bad input.
"""

import re

import jax

_STATUS = re.compile(
    # JAX wraps the status if a peer is lost while the processes exchange their devices.
    r"(Unable to initialize backend '\w+': (?=UNAVAILABLE|DEADLINE_EXCEEDED))?"
    r"(ABORTED|CANCELLED|DATA_LOSS|DEADLINE_EXCEEDED|FAILED_PRECONDITION|INTERNAL|RESOURCE_EXHAUSTED"
    r"|UNAVAILABLE|UNKNOWN): "
)
# The cause may be nested in another status. An "illegal memory access" is not a lack of memory.
_OUT_OF_MEMORY = re.compile(r"RESOURCE_EXHAUSTED|[Oo]ut of memory")


def is_runtime_failure(error: BaseException) -> bool:
    """Returns whether an execution failed, as it does in gloo, NCCL or on a TPU when a peer is lost."""
    if isinstance(error, jax.errors.JaxRuntimeError):
        return True
    return isinstance(error, ValueError | RuntimeError) and bool(_STATUS.match(str(error)))


def is_out_of_memory(error: BaseException) -> bool:
    """Returns whether the host or a device ran out of memory."""
    if isinstance(error, MemoryError):
        return True
    return is_runtime_failure(error) and bool(_OUT_OF_MEMORY.search(str(error)))
