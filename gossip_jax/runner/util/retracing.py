"""Makes each Python call trace the user's code again, so that an edit since the last one takes effect.

JAX caches the trace of a function under `jit`, `scan`, `cond`, `checkpoint` or `eval_shape`, and does
not notice if a value that the function reads has changed. The cache keys include a context, to which
each call gives a new value. Outside `anew`, the caller's functions keep their traces and programs.

A call here is one call of the runner's Python API, such as `runner.train`.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator

import jax

CALLS_BETWEEN_CLEARING = 100
"""JAX keeps the traces of its own functions for every past call, which takes 0.6 MB a call or more."""

_CONTEXT = jax.make_user_context()
_calls = 0


def begin_call() -> None:
    """Outdates all traces that were made under `anew`, and all results of `once_per_call`."""
    global _calls
    _calls += 1
    # JAX cannot free only the outdated traces, so all its caches are cleared from time to time.
    if _calls % CALLS_BETWEEN_CLEARING == 0:
        jax.clear_caches()


@contextlib.contextmanager
def anew() -> Iterator[None]:
    """Within this context or decorator, JAX reuses only the traces of the present call.

    Use it wherever a user's function is traced. Keep eager operations outside it, since those would be
    compiled again in each call.
    """
    with _CONTEXT(_calls):
        yield


def once_per_call[T](function: Callable[[], T]) -> Callable[[], T]:
    """Caches the result of a function without arguments until the next call begins."""

    @functools.lru_cache(maxsize=1)
    def result_of_call(call_number: int) -> T:
        return function()

    return lambda: result_of_call(_calls)
