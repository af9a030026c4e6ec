"""Writes a trained model as a safetensors file, or as the folder that its task defines."""

import contextlib
import json
import os
import secrets
import shutil
import signal
import tempfile
import threading
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import safetensors
import safetensors.numpy
import xxhash
from rich import filesize

import gossip_jax
from gossip_jax.runner.config import Resolved, public
from gossip_jax.runner.storage.trained_model import TrainedModel
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.tasks.user import adapter
from gossip_jax.runner.tasks.user.loading import TaskReference
from gossip_jax.runner.trainer.devices.process_group import ProcessGroup
from gossip_jax.runner.util import keywords, ownership, strict_json
from gossip_jax.runner.util.files import (
    brief,
    exists,
    lock_directory,
    make_directory,
    reason,
    require_renames,
    sync,
    utf8_path,
)
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.interrupts import handling, stop_signals
from gossip_jax.runner.util.messages import progress

SUFFIX = ".safetensors"
_WRITER = "gossip_jax_version"  # the key in the metadata by which an earlier export is recognised
_CHECKSUM = "gossip_jax_xxh128"  # the key in the metadata by which an edit is detected
_BLANK = "?" * 32  # holds the place of the checksum's 32 hex digits until the file has been written
_LENGTH_BYTES = 8  # a file begins with the length of its JSON header

# An export is written into a hidden folder whose name begins and ends like this.
_STAGING_PREFIX = ".export-"
_STAGING_SUFFIX = ".partial"


def is_file(task: Task | None, path: Path | None) -> bool:
    """Returns whether a task's model is written to this path as a file, and not as a folder.

    It is a folder only if the task has an `export` function, and the path does not end in `SUFFIX`.
    `task` is None if the run has no `--task`, and `path` is None if no path has been chosen yet.
    """
    return task is None or task.export is None or (path is not None and path.suffix == SUFFIX)


def require_free(config: Resolved) -> None:
    """Raises ValueError or OSError, before a run trains, if its `--export` could not be written."""
    data = config.data
    path = config.output.export
    assert path is not None
    task = None
    if data.task:
        task = TaskReference(data.task, data.task_args, data.task_dir, data.task_object).load()
    as_file = is_file(task, path)
    _require_free(path, flag("export"), as_file=as_file)
    run_directory = config.output.resume or config.output.out
    if run_directory and run_directory.resolve().is_relative_to(path.resolve()):
        raise ValueError(
            f"{flag('export', path)} would replace the run's directory; name a path in or beside it"
        )
    # Missing directories will be created, so the nearest existing one must be writable.
    nearest = next(parent for parent in path.absolute().parents if exists(parent))
    if not (nearest.is_dir() and os.access(nearest, os.W_OK)):
        raise ValueError(
            f"{flag('export', path)} cannot be used: {nearest} is not a writable directory"
        )
    if not as_file:
        require_renames(path.resolve().parent, flag("export", path))


def is_missing(config: Resolved) -> bool:
    """Returns whether the `--export` of a finished run has yet to be written.

    Only a folder with content counts as written. A file is always written again.
    """
    path = config.output.export
    if path is None:
        return False
    return not (path.is_dir() and any(path.iterdir()))


def is_writer(path: Path | None, processes: ProcessGroup) -> bool:
    """Returns whether this process is to write the export. All processes must call this function.

    Of the processes whose paths lead to the same place on a shared disk, the lowest rank writes. Each
    process puts a marker file with a random token beside its path, and looks for those of the others.
    A process without `--export` passes None, and does not write.
    """
    token = secrets.token_hex(8)
    marker_prefix = None
    if path is not None:
        target = path.resolve()
        marker_prefix = f"{target.parent}/.{target.name}."
        with contextlib.suppress(OSError):  # the export will report it
            target.parent.mkdir(parents=True, exist_ok=True)
            Path(f"{marker_prefix}{token}").touch()
    tokens = processes.barrier(f"the paths of {flag('export')}", token)
    is_first = marker_prefix is not None and not any(
        os.path.exists(f"{marker_prefix}{lower_rank_token}")
        for lower_rank_token in tokens[: processes.rank]
    )
    processes.barrier(f"the writers of {flag('export')}")
    if marker_prefix is not None:
        with contextlib.suppress(OSError):
            os.unlink(f"{marker_prefix}{token}")
    return is_first


def write(
    model: TrainedModel,
    path: Path,
    frozen: bool = True,
    merge: bool = False,
    dtype: str | None = None,
    merge_into: str | None = None,
) -> str:
    """Exports a model as a file or a folder, and returns its warnings and a summary as text.

    `frozen` says whether a file includes the frozen parameters. `merge`, `dtype` and `merge_into` apply
    only to a folder, and are passed to the task's `export` function.
    """
    size_note = ""
    model.require_same_model()
    # The suffix is tested first, because `model.task` loads the task, which a file may not need.
    if path.suffix == SUFFIX or is_file(model.task, path):
        for name, value in {"merge": merge, "dtype": dtype, "merge_into": merge_into}.items():
            if value:
                raise ValueError(
                    f"{flag(name)} needs a task that exports a folder, and a folder as {flag('out')}"
                )
        tensors = write_file(model, path, frozen)
        num_values = sum(tensor.size for tensor in tensors.values())
        size_note = f" ({num_values:,} values, {filesize.decimal(path.stat().st_size)})"
    else:
        write_folder(model, path, merge, dtype, merge_into)
    replica = "the mean replica" if model.worker is None else f"worker {model.worker}"
    warnings = "".join(f"warning: {warning}\n" for warning in model.warnings)
    return f"{warnings}wrote {path}{size_note}: {replica} at {model.describe(model.position)}"


def write_file(model: TrainedModel, path: Path, frozen: bool = True) -> dict[str, np.ndarray]:
    """Writes the model atomically as safetensors, and returns its tensors by name.

    A tensor's name is its path in `load_model`'s result, joined by dots: `params.Dense_0.kernel`.
    An earlier export is replaced, or set aside if it may have been edited.

    Raises:
      ValueError: `path` exists and is not an earlier export, or a leaf cannot be stored.
      OSError: a file cannot be read or written.
    """
    _require_free(path, flag("out"), as_file=True)
    tensors: dict[str, np.ndarray] = {}
    for keys, leaf in model.arrays(frozen):
        name = ".".join(str(key) for key in keys)
        if name in tensors:
            raise ValueError(f"two parameters would have the name {name}; use runner.load_model")
        tensors[name] = np.asarray(leaf, order="C")  # safetensors ignores strides
    entries = metadata(model)
    if model.has_frozen:
        includes_frozen = any(name.partition(".")[0] == "frozen" for name in tensors)
        entries["frozen"] = "included" if includes_frozen else "omitted"
    entries[_CHECKSUM] = _BLANK
    with staged_beside(path) as staged:
        try:
            safetensors.numpy.save_file(tensors, staged, entries)
        except safetensors.SafetensorError as error:
            raise OSError(brief(error)) from error
        # The checksum covers the written file, so it can only now replace its placeholder.
        with staged.open("r+b") as file:
            header, _, checksum = _checksums(file)
            opening_quote = header.index(f'"{_BLANK}"'.encode())
            file.seek(_LENGTH_BYTES + opening_quote + 1)
            file.write(checksum.encode())
        _set_usual_mode(staged)
        if exists(path) and not _is_unedited(path):
            ownership.set_aside(path.resolve(), "may have been edited")
    return tensors


def write_folder(
    model: TrainedModel,
    path: Path,
    merge: bool = False,
    dtype: str | None = None,
    merge_into: str | None = None,
) -> None:
    """Writes a folder with the task's `export` function. The folder appears only when it is complete.

    Raises:
      ValueError: `path` is not new or empty, or the function fails or lacks one of these arguments.
      OSError: a file cannot be read or written.
    """
    task = model.task
    assert task is not None
    assert task.export is not None
    options = {"merge": merge, "dtype": dtype, "merge_into": merge_into}
    for name, value in options.items():
        if value and not keywords.takes(task.export, name):
            raise ValueError(
                f"{flag(name)} has no meaning for this task: its export function takes no {name}"
            )
    _require_free(path, flag("out"), as_file=False)
    variables = model.variables(frozen=keywords.takes(task.export, "frozen"))
    arguments = {"state": variables.get("state", {})}
    arguments |= {name: value for name, value in options.items() if value is not None}
    with staged_beside(path) as staged:
        staged.mkdir()
        # This calls `task.export(params, staged)`, with the further arguments that it names.
        adapter.call_of(
            task, variables.get("frozen"), "export", variables["params"], staged, **arguments
        )
        for file in staged.rglob(f"*{SUFFIX}"):
            _set_usual_mode(file)


def metadata(model: TrainedModel) -> dict[str, str]:
    """Returns the origin and the scores of a model, as the strings that safetensors stores."""
    settings = public(model.config.settings())
    without_effect = model.config.unused | model.config.idle
    values: dict[str, Any] = {
        _WRITER: gossip_jax.__version__,
        "replica": "mean" if model.worker is None else f"worker {model.worker}",
        "workers": model.workers if model.worker is None else [model.worker],
        "epoch": model.position.epoch,
        "position": model.describe(model.position),
        "protocol": settings["protocol"],
        "settings": {name: value for name, value in settings.items() if name not in without_effect},
    }
    if model.accepted:
        values["accepted_changes"] = model.accepted
    if model.validation is not None and model.validation.diverged:
        values["diverged"] = True
    if "preprocessing" in model.provenance:
        values["preprocessing"] = model.provenance["preprocessing"]
    for name, score in model.test_scores.items():
        values[f"test_{name}"] = score
    # The validation's scores of the mean replica (`_aggregate`) describe this model only if it is that
    # mean, and if they were measured at this validation (`mean_age` is 0).
    if model.validation is not None and model.is_scored_mean and not model.validation.mean_age:
        for name, score in model.validation.scores.items():
            if name.endswith("_aggregate"):
                values[name.removesuffix("_aggregate")] = score
    return {
        name: value if isinstance(value, str) else strict_json.dumps(value)
        for name, value in values.items()
    }


def _require_free(path: Path, option: str, *, as_file: bool) -> None:
    """Raises ValueError unless an export may be written to `path`, the value of the flag `option`."""
    if exists(path) and as_file and not _is_replaceable(path):
        raise ValueError(f"{option} {path} exists and is not an exported model file; name a new file")
    if exists(path) and not as_file and (not path.is_dir() or any(path.iterdir())):
        raise ValueError(f"{option} {path} exists; name a new or an empty folder")
    if os.path.ismount(path.resolve()):
        raise ValueError(
            f"{option} {path} is a mount point, which cannot be replaced; name a path in it"
        )


def _is_replaceable(path: Path) -> bool:
    """Returns whether `path` is an empty file or an earlier export."""
    if not path.is_file():
        return False
    with (
        contextlib.suppress(safetensors.SafetensorError),
        utf8_path(path) as readable,
        safetensors.safe_open(readable, "numpy") as file,
    ):
        return _WRITER in (file.metadata() or {})
    return path.stat().st_size == 0


def _is_unedited(path: Path) -> bool:
    """Returns whether a file is empty, or an export whose content matches its checksum."""
    if path.stat().st_size == 0:
        return True
    if not _is_replaceable(path):
        return False
    with path.open("rb") as file:
        _, stored, actual = _checksums(file)
    return stored == actual


def _checksums(file: BinaryIO) -> tuple[bytes, str | None, str]:
    """Returns an export's header, the checksum in it, and the checksum of all else in the file."""
    header_length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
    header = file.read(header_length)
    entries = json.loads(header)
    stored = entries["__metadata__"].pop(_CHECKSUM, None)
    # The keys are sorted because safetensors orders the metadata at random.
    digest = xxhash.xxh128(json.dumps(entries, sort_keys=True).encode())
    while chunk := file.read(2**20):
        digest.update(chunk)
    return header, stored, digest.hexdigest()


def _set_usual_mode(file: Path) -> None:
    """Applies the umask to a file that safetensors made private. A link's target is left as it is."""
    umask = os.umask(0o077)  # the umask can only be read by setting it
    os.umask(umask)
    if not file.is_symlink() and file.is_file() and file.stat().st_nlink <= 1:
        with contextlib.suppress(OSError):  # some mounts have no modes
            file.chmod(0o666 & ~umask)


@contextlib.contextmanager
def staged_beside(path: Path) -> Iterator[Path]:
    """Yields a path in a hidden folder, and moves what was written there to `path` on success."""
    make_directory(path.parent, flag("out"))
    target = path.resolve()
    name_hash = zlib.crc32(os.fsencode(target.name))  # the name itself may be too long
    prefix = f"{_STAGING_PREFIX}{name_hash:08x}-"
    _clear_leftovers(target.parent, prefix)
    try:
        staging = Path(tempfile.mkdtemp(_STAGING_SUFFIX, prefix, target.parent))
        try:
            with _deleted_on_signal(staging), lock_directory(staging), utf8_path(staging) as writable:
                yield writable / "model"
                sync(staging)
                os.replace(staging / "model", target)
        finally:
            shutil.rmtree(staging, ignore_errors=True)
    except OSError as error:
        raise OSError(f"{flag('out', path)} cannot be written: {reason(error)}") from error


def _clear_leftovers(directory: Path, prefix: str) -> None:
    """Deletes the staging folders of killed exports to the same path, and warns of other unused ones.

    The folders of exports to other paths stay: they may be in use on another machine, which a lock does
    not reach on every file system.
    """
    for folder in directory.glob(f"{_STAGING_PREFIX}*{_STAGING_SUFFIX}"):
        with contextlib.suppress(OSError):  # the folder is another user's, or has just been completed
            if folder.is_symlink() or not (folder / "model").exists():
                continue
            with lock_directory(folder, patience=0) as is_unused:
                pass
            if is_unused and folder.name.startswith(prefix):
                shutil.rmtree(folder)
            elif is_unused:
                progress.warning(
                    f"{folder} holds an unfinished export; delete it unless that is running"
                )


def _deleted_on_signal(folder: Path) -> contextlib.AbstractContextManager[None]:
    """Deletes a folder before a signal that nothing handles, such as SIGTERM, ends the process."""

    def delete_and_exit(number: int) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        os._exit(128 + number)  # the status that a shell reports for death by this signal

    unhandled = []
    if threading.current_thread() is threading.main_thread():  # no other thread may set a handler
        unhandled = [number for number in stop_signals() if signal.getsignal(number) == signal.SIG_DFL]
    return handling(unhandled, delete_and_exit)
