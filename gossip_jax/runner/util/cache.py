"""What later commands find of this one in the user's cache: compiled programs, and datasets decoded.

What is there may be deleted at any time. Where it cannot be written, nothing is kept.
"""

import contextlib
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

_place: Path | None = None  # none before `use`, nor where it cannot be written


def use() -> None:
    """Has this process keep there what it decodes and, unless JAX has another place, compiles."""
    global _place
    place = user_cache()
    programs = place / "programs"
    try:
        programs.mkdir(parents=True, exist_ok=True)
    except OSError:
        return
    _place = place
    if jax.config.values["jax_compilation_cache_dir"] is not None:
        return
    jax.config.update("jax_compilation_cache_dir", str(programs))
    # XLA's own cache, of what it tries out on GPUs: where it cannot be written, nothing is compiled.
    jax.config.update("jax_persistent_cache_enable_xla_caches", "")
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.0)
    jax.config.update("jax_persistent_cache_min_entry_size_bytes", -1)
    # One that another process is writing, or that a kill has torn, is compiled anew.
    warnings.filterwarnings("ignore", "Error (reading|writing) persistent compilation cache entry")


def directory(name: str) -> Path | None:
    """Returns a folder in the cache, or None if the cache is off or cannot be written."""
    if _place is None:
        return None
    with contextlib.suppress(OSError):
        (_place / name).mkdir(exist_ok=True)
    return _place / name if os.access(_place / name, os.W_OK) else None


def arrays(name: str, source: object, make: Callable[[], Arrays]) -> Arrays:
    """Those that `make` gives, from the cache where they are: then they are read as they are used.

    Args:
      name: of what is kept, as a file may be called.
      source: what it was made of, as JSON holds it; made of anything else, it is made anew.
      make: gives the arrays by name. Its errors are raised.
    """
    if _place is None:
        return make()
    path = _place / "arrays" / name
    with contextlib.suppress(OSError, ValueError, EOFError):
        return _read(path, source)
    made = make()
    with contextlib.suppress(OSError):
        _write(path, source, made)
    return made


def _read(path: Path, source: object) -> Arrays:
    """OSError, ValueError or EOFError where they are not there, damaged, or of another source."""
    content = json.loads((path / "source.json").read_bytes())
    if not isinstance(content, dict) or content.get("source") != json.loads(json.dumps(source)):
        raise ValueError(f"{path} is of another source")
    return {name: np.load(path / f"{name}.npy", mmap_mode="r") for name in content["arrays"]}


def _write(path: Path, source: object, made: Arrays) -> None:
    """Puts them there at once, whole: several processes may do so, and read what was there before."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=path.parent, ignore_cleanup_errors=True) as unfinished:
        new = Path(unfinished, "new")
        new.mkdir()
        for name, array in made.items():
            np.save(new / f"{name}.npy", array)
        content = {"source": source, "arrays": list(made)}
        (new / "source.json").write_text(json.dumps(content), encoding="utf-8")
        sync(new)
        if path.exists():
            path.rename(Path(unfinished, "old"))
        new.rename(path)
