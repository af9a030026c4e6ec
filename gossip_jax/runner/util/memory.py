"""Host memory: its limit, and settings of the garbage collector and of glibc's allocator."""

import atexit
import contextlib
import ctypes
import gc
import os
import resource
from pathlib import Path

_M_MXFAST, _M_TRIM_THRESHOLD, _M_MMAP_MAX, _M_ARENA_MAX = 1, -1, -4, -8  # from malloc.h
_CGROUP_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def freeze_gc() -> None:
    """Exempts the imported modules from garbage collection, and skips the collection at exit."""
    gc.freeze()
    atexit.register(gc.freeze)


def reuse_freed_blocks() -> None:
    """Makes glibc keep freed memory until `trim`. Call it before JAX starts its threads.

    XLA allocates its temporary buffers anew in every step. By default glibc maps large ones from the
    system each time, and their page faults take a fifth of the step or more. Only the main arena can
    hold blocks of any size. Fast bins are off, since their small chunks keep free blocks from merging.
    """
    settings = {_M_ARENA_MAX: 1, _M_MMAP_MAX: 0, _M_TRIM_THRESHOLD: -1, _M_MXFAST: 0}
    with contextlib.suppress(AttributeError, OSError):
        for setting, value in settings.items():
            ctypes.CDLL(None).mallopt(setting, value)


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
