"""Threads that run compiled programs as their caller would."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

import jax

Result = TypeVar("Result")


def start(function: Callable[[], Result]) -> Future[Result]:
    """Calls a function in a new thread, with the thread-local settings that JAX reads at run time."""
    for setting in (jax.enable_x64, jax.debug_nans, jax.debug_infs):
        function = setting(setting.value)(function)
    thread = ThreadPoolExecutor(1)
    future = thread.submit(function)
    thread.shutdown(wait=False)
    return future
