"""What Python's collector looks at, and what glibc's allocator keeps of freed memory.

On the MNIST run of 4 workers the latter lower the peak by about 100 MB of 790; elsewhere than with
glibc they do nothing.
"""

import atexit
import contextlib
import ctypes
import gc
import os
import resource
from pathlib import Path

_M_MMAP_THRESHOLD = -3  # of malloc.h
_LARGE = 1 << 20  # bytes
_CGROUP_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def spare_imported() -> None:
    """Has the collector leave what is there by now alone, and everything at the end: 0.6 s of a run."""
    gc.freeze()
    atexit.register(gc.freeze)


def return_large_blocks() -> None:
    """Has every block above a MiB go back to the system once freed.

    By default glibc raises that bound as it goes, and a run's parameters then fragment its heap.
    """
    with contextlib.suppress(AttributeError, OSError):
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, _LARGE)


def trim() -> None:
    """Returns what is free within the heap, which is much after XLA has compiled a large program."""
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
