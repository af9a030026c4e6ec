"""The user's cache of compiled programs and decoded datasets.

It may be deleted at any time. If it cannot be written, or closed to other users, nothing is cached.
"""

import contextlib
import errno
import json
import os
import tempfile
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path

import jax
import numpy as np

from gossip_jax.runner.util.files import sync, user_cache

Arrays = Mapping[str, np.ndarray]

_place: Path | None = None  # the cache's folder; None before `use`, or if the cache cannot be used


def private_root() -> Path:
    """Returns the cache's folder, after creating it or closing it to other users.

    It holds copies of private data, the shared secret, and programs that are run without a check.

    Raises:
      OSError: it cannot be created, or it belongs to another user.
    """
    root = user_cache()
    for folder in (root.parent, root):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    status = root.stat()
    if status.st_uid != os.geteuid():
        raise PermissionError(errno.EPERM, f"{root} belongs to another user")
    if status.st_mode & 0o077:  # others can open it
        root.chmod(0o700)
    return root


def use() -> None:
    """Turns the cache on. A compilation cache that the user has configured is left as it is."""
    global _place
    try:
        _place = private_root()
    except OSError:
        return
    programs = directory("programs")
    if programs is None:
        return
    if jax.config.values["jax_compilation_cache_dir"] is not None:
        return
    jax.config.update("jax_compilation_cache_dir", str(programs))
    # XLA's caches are off, because compilation fails if its GPU autotuning cache cannot be written.
    jax.config.update("jax_persistent_cache_enable_xla_caches", "")
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.0)
    jax.config.update("jax_persistent_cache_min_entry_size_bytes", -1)
    # An entry that is being written, or that a kill has truncated, is just compiled again.
    warnings.filterwarnings("ignore", "Error (reading|writing) persistent compilation cache entry")


def directory(name: str) -> Path | None:
    """Returns a folder in the cache, or None if the cache is off or cannot be written."""
    if _place is None:
        return None
    folder = _place / name
    with contextlib.suppress(OSError):
        _place.mkdir(mode=0o700, exist_ok=True)  # the cache may have been deleted since `use`
        folder.mkdir(mode=0o700, exist_ok=True)
    return folder if os.access(folder, os.W_OK) else None


def arrays(name: str, key: object, make: Callable[[], Arrays]) -> Arrays:
    """Returns the result of `make`, memory-mapped from the cache if it is there.

    Args:
      name: the name of the entry, a valid file name.
      key: a JSON value that identifies the input. If it changes, the entry is made again.
      make: returns the arrays by name. Its exceptions propagate.
    """
    folder = directory("arrays")
    if folder is None:
        return make()
    path = folder / name
    with contextlib.suppress(OSError, ValueError, EOFError):
        return _read(path, key)
    result = make()
    with contextlib.suppress(OSError):
        _write(path, key, result)
    return result


def _read(path: Path, key: object) -> Arrays:
    """Maps an entry's arrays.

    Raises OSError, ValueError or EOFError if the entry is missing, damaged or stale.
    """
    content = json.loads((path / "source.json").read_bytes())
    # The round trip through JSON turns tuples into lists, as storing the key did.
    if not isinstance(content, dict) or content.get("source") != json.loads(json.dumps(key)):
        raise ValueError(f"{path} is stale")
    return {name: np.load(path / f"{name}.npy", mmap_mode="r") for name in content["arrays"]}


def _write(path: Path, key: object, named_arrays: Arrays) -> None:
    """Replaces an entry atomically, since other processes may read or write it meanwhile."""
    with tempfile.TemporaryDirectory(dir=path.parent, ignore_cleanup_errors=True) as staging:
        new_entry = Path(staging, "new")
        new_entry.mkdir()
        for name, array in named_arrays.items():
            np.save(new_entry / f"{name}.npy", array)
        content = {"source": key, "arrays": list(named_arrays)}
        (new_entry / "source.json").write_text(json.dumps(content), encoding="utf-8")
        sync(new_entry)
        if path.exists():
            path.rename(Path(staging, "old"))  # The old entry is deleted with the staging folder.
        new_entry.rename(path)
