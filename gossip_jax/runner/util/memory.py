"""Host memory: its limit, and settings of glibc's allocator."""

import contextlib
import ctypes
import functools
import os
import re
import resource
from pathlib import Path

import jax

from gossip_jax.runner.util import plugins

# Parameters of `mallopt`, from malloc.h.
_M_MXFAST = 1
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8

# The bytes of the largest freed block that glibc keeps. The thesis's ResNet needs no larger one.
LARGEST_KEPT = 2**30
_LARGEST_KEPT_BEFORE_GLIBC_2_35 = 2**25
_CGROUPS = Path("/sys/fs/cgroup")
_OWN_CGROUPS = Path("/proc/self/cgroup")
# The (controller, name) of each file that holds a cgroup's limit; the controller "" means version 2.
# memory.high counts as a limit, since the kernel throttles a process above it almost to a standstill.
_LIMIT_FILES = (("", "memory.max"), ("", "memory.high"), ("memory", "memory.limit_in_bytes"))


def reuse_freed_blocks(largest: int = LARGEST_KEPT) -> None:
    """Makes glibc keep freed blocks up to a size until `trim`. Call it before JAX starts threads.

    XLA allocates its temporary buffers anew in every step. By default glibc maps large ones from the
    system each time, and their page faults take a fifth of the step or more.

    Blocks above `largest` bytes still go back to the system, or the heap would hold several copies of
    each buffer: an aligned allocation asks for a few bytes more than it frees, so it often fails to
    reuse its own block.

    If JAX may use an accelerator, this does nothing: no step would gain, and all threads would share
    the lock of one arena.
    """
    platforms = jax.config.values["jax_platforms"] or ""
    if not platforms.startswith("cpu") and plugins.installed():
        return
    settings = [
        (_M_ARENA_MAX, 1),  # All threads use the main arena, since only it holds blocks of any size.
        (_M_TRIM_THRESHOLD, -1),  # The heap never shrinks by itself.
        (_M_MXFAST, 0),  # No fast bins, whose small chunks keep free blocks from merging.
        # glibc ignores a threshold that it does not support, so the first of these two is a fallback.
        (_M_MMAP_THRESHOLD, _LARGEST_KEPT_BEFORE_GLIBC_2_35),
        (_M_MMAP_THRESHOLD, largest),
    ]
    with contextlib.suppress(AttributeError, OSError):
        for setting, value in settings:
            ctypes.CDLL(None).mallopt(setting, value)


def trim() -> None:
    """Returns free heap memory to the system. XLA leaves much of it after a large compilation."""
    with contextlib.suppress(AttributeError, OSError):
        ctypes.CDLL(None).malloc_trim(0)


def physical() -> int:
    """Returns the bytes of this machine's memory."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def cgroup_folders(controller: str) -> list[Path]:
    """Returns the folders of this process's cgroup and of its parents, up to the root.

    Args:
      controller: its name in version 1 of cgroups, or "" for version 2.
    """
    cgroup_paths: dict[str, str] = {}  # the path of this process's cgroup, by controller
    with contextlib.suppress(OSError):
        for line in _OWN_CGROUPS.read_text(errors="surrogateescape").splitlines():
            _, controllers, path = line.split(":", 2)
            for name in controllers.split(","):
                cgroup_paths[name] = path.lstrip("/")
    innermost = Path(cgroup_paths.get(controller, ""))
    return [_CGROUPS / controller / cgroup for cgroup in (innermost, *innermost.parents)]


def cgroup_limits() -> dict[str, int]:
    """Returns the limits of this process's cgroups and their parents, as SLURM and systemd set them.

    The values are bytes. A key only identifies a limit: the processes of a machine that have a key in
    common share that limit.
    """
    namespace = ""
    limits: dict[str, int] = {}
    with contextlib.suppress(OSError):
        namespace = os.readlink("/proc/self/ns/cgroup")  # each container has another root
    for controller, name in _LIMIT_FILES:
        folders = cgroup_folders(controller)
        for folder in folders:
            # Without a namespace, a container sees its own cgroup at the root, the last folder.
            # The root's key therefore names the process's cgroup, so that containers do not share it.
            key = f"{folders[0]} at the root" if folder == folders[-1] else folder
            with contextlib.suppress(OSError, ValueError):  # absent, or "max"
                limits[f"{namespace} {key} {name}"] = _limit_in(folder / name)
    return limits


@functools.cache  # the kernel is slow to write the statistics, and a table asks for each run
def _limit_in(file: Path) -> int:
    """Reads a cgroup's limit. In version 1, its statistics also give the limit of invisible parents."""
    inherited: list[str] = []
    with contextlib.suppress(OSError):
        statistics = file.with_name("memory.stat").read_text()
        inherited = re.findall(r"^hierarchical_memory_limit (\d+)$", statistics, re.MULTILINE)
    return min(int(limit) for limit in (file.read_text(), *inherited))


def host_limit() -> int:
    """Returns the bytes of memory that this process may use: physical, by cgroup and by rlimit."""
    limits = [physical(), *cgroup_limits().values()]
    for rlimit in (resource.RLIMIT_AS, resource.RLIMIT_DATA):
        soft_limit, _ = resource.getrlimit(rlimit)
        if soft_limit != resource.RLIM_INFINITY:
            limits.append(soft_limit)
    return min(limits)
