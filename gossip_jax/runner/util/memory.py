"""Host memory: its limit, and settings of the garbage collector and of glibc's allocator."""

import atexit
import contextlib
import ctypes
import gc
import os
import resource
from pathlib import Path

_M_MMAP_THRESHOLD = -3  # from malloc.h
_LARGE = 1 << 20  # bytes
_CGROUP_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def freeze_gc() -> None:
    """Exempts the imported modules from garbage collection, and skips the collection at exit."""
    gc.freeze()
    atexit.register(gc.freeze)


def return_large_blocks() -> None:
    """Makes glibc return every freed block above 1 MiB to the system, which lowers the peak memory.

    By default it raises that threshold over time, and a run's parameters then fragment the heap.
    """
    with contextlib.suppress(AttributeError, OSError):
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, _LARGE)


def trim() -> None:
    """Returns free heap memory to the system. XLA leaves much of it after a large compilation."""
    with contextlib.suppress(AttributeError, OSError):
        ctypes.CDLL(None).malloc_trim(0)


def host_limit() -> int:
    """Returns the bytes of memory that this process may use: physical, by cgroup and by rlimit."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for path in _CGROUP_LIMITS:
        with contextlib.suppress(OSError, ValueError):  # absent, or "max"
            limits.append(int(Path(path).read_text()))
    for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA):
        if (limit := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
            limits.append(limit)
    return min(limits)
