"""The folder in which the tests keep compiled programs between runs. As a script, it prints that."""

import contextlib
import hashlib
import os
import platform
import re
import shutil
from pathlib import Path

VARIABLE = "GOSSIP_JAX_TEST_CACHE"
_MOST_BYTES = 2**30
_CPU_INFO = Path("/proc/cpuinfo")


def root() -> Path:
    """The folder that the variable names, or one in the user's cache."""
    default = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "gossip_jax-tests")
    return Path(os.environ.get(VARIABLE) or default).expanduser().absolute()


def folder() -> Path:
    """Each processor model has its own, since a program uses the instructions of its processor."""
    first = _CPU_INFO.read_text().partition("\n\n")[0] if _CPU_INFO.exists() else ""
    # A virtual machine may give many models one name.
    model = re.findall(r"^(?:model|cpu family|flags|CPU part|Features)\b.*", first, re.MULTILINE)
    digest = hashlib.sha256("\n".join(model or [platform.processor()]).encode()).hexdigest()
    return root() / f"{platform.machine()}-{digest[:12]}"


def use() -> None:
    """Gives the cache to this process, if it has yet to import JAX, and to all that it starts."""
    os.environ[VARIABLE] = str(root())
    _empty_if_full()
    os.environ["JAX_COMPILATION_CACHE_DIR"] = str(folder())
    # Even the smallest program loads several times faster than it compiles.
    os.environ["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
    os.environ["JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES"] = "-1"
    # An entry that is being written, or that a kill has truncated, is just compiled again.
    os.environ["PYTHONWARNINGS"] = "ignore:Error reading persistent compilation cache entry"


def _empty_if_full() -> None:
    """JAX's own size limit would scan the whole cache at every write."""
    with contextlib.suppress(OSError):  # the tests of another checkout may be emptying it
        if sum(file.stat().st_size for file in folder().iterdir()) > _MOST_BYTES:
            shutil.rmtree(folder())


if __name__ == "__main__":
    print(folder())
