"""The files of one checkpoint: named arrays and JSON notes in orbax's layout, a format, checksums.

| format | written by | content |
| --- | --- | --- |
| 1 | 0.1.0 and 0.2.0 | no `format.json`; `migrations` converts its leaves |
| 2 | 0.3.0 | protocol states keep the tree of the parameters |
| 3 | 0.4.0 | several processes write parts (see `parts`); notes and metrics count all other bytes |

Every future format must keep `format.json`, so that this version can refuse it.
"""

import contextlib
import json
import logging
import os
import shutil
import stat
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jax
import numpy as np

from gossip_jax.runner.util import strict_json
from gossip_jax.runner.util.files import checksum, files_below, sync, utf8_path

if TYPE_CHECKING:
    import orbax.checkpoint as ocp

FORMAT = 3
"""Increase it whenever a leaf or a note changes its name or meaning, and add a migration."""

_FORMAT_FILE = "format.json"
_CHECKSUMS_FILE = "sha256.json"
_OVERHEAD_BYTES = 1_000_000  # of all files, beside the arrays


def write(path: Path, leaves: Mapping[str, np.ndarray], notes: bytes) -> None:
    """Writes a checkpoint into a new directory and flushes it. Orbax may raise any exception."""
    import orbax.checkpoint as ocp  # as slow as all other imports of a command together

    content = {"leaves": dict(leaves), "notes": np.frombuffer(notes, np.uint8)}
    _require_space(path.parent, content)
    with _checkpointer(path) as (checkpointer, target):
        checkpointer.save(target, args=ocp.args.PyTreeSave(content))
    if jax.process_index():
        read_notes(path)  # raises if orbax has skipped the arrays after all
    (path / _FORMAT_FILE).write_text(json.dumps({"format": FORMAT}), encoding="utf-8")
    (path / _CHECKSUMS_FILE).write_text(json.dumps(_checksums(path)), encoding="utf-8")
    sync(path)  # some file systems report a full disk only now


def verify(path: Path) -> int:
    """Checks every file against its checksum, and returns the format.

    Orbax 0.12 has no checksums of arrays, and its threads print tracebacks if they meet a damaged file.
    Additional files, such as those of macOS's Finder and `tar`, are ignored. A newer format is returned
    unverified, since its checksums may be stored differently.

    Raises:
      ValueError: a file is damaged or missing.
      OSError: a file cannot be read.
    """
    found, number = _checksums(path), _declared_format(path)
    try:
        written = _written_checksums(path)
    except ValueError:
        if number > FORMAT:
            return number
        raise
    for name, digest in sorted(written.items()):
        if found.get(name) != digest and (number <= FORMAT or name == _FORMAT_FILE):
            raise ValueError(f"its file {name} is {'damaged' if name in found else 'missing'}")
    return number


def read_notes(path: Path) -> Any:
    """Returns the JSON metadata of a checkpoint: its settings, metrics and provenance."""
    return strict_json.loads(_restore(path, {"notes": 0})["notes"].tobytes())


def read_leaves(path: Path, prefixes: tuple[str, ...]) -> dict[str, np.ndarray]:
    """Returns the arrays whose names start with one of the prefixes."""
    with _checkpointer(path) as (checkpointer, source):
        stored: Any = checkpointer.metadata(source).item_metadata
    names = [name for name in stored.tree["leaves"] if name.startswith(prefixes)]
    return _restore(path, {"leaves": dict.fromkeys(names, 0)})["leaves"] if names else {}


def _restore(path: Path, selection: dict[str, Any]) -> dict[str, Any]:
    import orbax.checkpoint as ocp

    as_numpy = jax.tree.map(lambda _: ocp.RestoreArgs(restore_type=np.ndarray), selection)
    arguments = ocp.args.PyTreeRestore(item=selection, restore_args=as_numpy, partial_restore=True)
    with _checkpointer(path) as (checkpointer, source):
        return checkpointer.restore(source, args=arguments)


@contextlib.contextmanager
def _checkpointer(path: Path) -> Iterator[tuple["ocp.Checkpointer", Path]]:
    """Yields a checkpointer that waits for no other process, and `path` in a form that it accepts."""
    import orbax.checkpoint as ocp

    for name in ("absl", "asyncio"):  # they log tracebacks of errors that are also raised
        logging.getLogger(name).setLevel(logging.CRITICAL)
    alone = ocp.options.MultiprocessingOptions(primary_host=0, active_processes={0})
    arrays = ocp.type_handlers.NumpyHandler(deepcopy_host_arrays=False)  # they are copies already
    handler = ocp.PyTreeCheckpointHandler(
        multiprocessing_options=alone,
        use_compression=False,  # it would save 7% of the disk, and need another copy in memory
        type_handler_registry=ocp.type_handlers.create_type_handler_registry((np.ndarray, arrays)),
    )
    with (
        _as_process_0(),
        utf8_path(path.parent) as parent,
        ocp.Checkpointer(handler, multiprocessing_options=alone) as checkpointer,
    ):
        yield checkpointer, parent / path.name


@contextlib.contextmanager
def _as_process_0() -> Iterator[None]:
    """Lets orbax take this process for process 0. On any other, it silently writes no NumPy array."""
    import orbax.checkpoint as ocp

    if not jax.process_index():
        yield
        return
    module: Any = sys.modules[ocp.multihost.process_index.__module__]
    original, module.process_index = module.process_index, lambda: 0
    try:
        yield
    finally:
        module.process_index = original


def _declared_format(path: Path) -> int:
    """Returns the number in the format file; 1 if it is missing or damaged, which `verify` detects."""
    try:
        return int(strict_json.read(path / _FORMAT_FILE)["format"])
    except (FileNotFoundError, ValueError, TypeError, KeyError, OverflowError):
        return 1


def _written_checksums(path: Path) -> dict[str, str]:
    if not os.path.lexists(path / _CHECKSUMS_FILE):
        raise ValueError(f"its file {_CHECKSUMS_FILE} is missing")
    with contextlib.suppress(ValueError):
        if isinstance(written := strict_json.read(path / _CHECKSUMS_FILE), dict):
            return written
    raise ValueError(f"its file {_CHECKSUMS_FILE} is damaged")


def _checksums(path: Path) -> dict[str, str]:
    return {
        file.relative_to(path).as_posix(): checksum(file)
        for file in files_below(path)
        if file.name != _CHECKSUMS_FILE and stat.S_ISREG(file.stat().st_mode)
    }


def _require_space(directory: Path, content: Any) -> None:
    """Raises OSError if the disk is too full; orbax would first print tracebacks from its threads."""
    needed = sum(leaf.nbytes for leaf in jax.tree.leaves(content)) + _OVERHEAD_BYTES
    free = shutil.disk_usage(directory).free
    if free < needed:
        raise OSError(f"it takes up to {needed / 1e6:.0f} MB, and {free / 1e6:.0f} MB are free")
