"""Reads inputs and labels from an .npz file, without unpickling, and checking sizes first."""

import math
import re
import tokenize
import zipfile
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import IO, NamedTuple

import numpy as np

from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.tasks.images import arrays, layout
from gossip_jax.runner.util.files import brief

_INPUTS = ("x", "images", "image", "inputs", "features", "data")
_LABELS = ("y", "labels", "label", "targets", "target")
_SPLITS = layout.SPLIT_NAMES | {"train": ("train", "", "training")}
_PARTIAL_SPLITS = {
    "train": ("train", ""),
    "validation": ("val", "valid", "validation"),
    "test": ("test",),
}
_BLOCK_BYTES = 2**22


class _Header(NamedTuple):
    shape: tuple[int, ...]
    is_fortran: bool
    stored: np.dtype
    loaded: np.dtype


def read(path: Path, is_partial: bool = False) -> dict[str, Examples]:
    """Returns the arrays of each split that the file has.

    The keys are x_train, y_train, x_test, y_test and optionally x_val, y_val, or common variants such
    as X_train and train_images. Other arrays, such as class names, are ignored, unless they look like
    inputs. With `is_partial`, those are ignored too, as by `Reader.PARTIAL`.

    Raises:
      ValueError: the file is no .npz, is damaged or too large, lacks a key, or holds pickled objects
        or inputs of no split.
      OSError: it cannot be read.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            members = _members(archive.namelist(), _PARTIAL_SPLITS if is_partial else _SPLITS)
            headers = {}
            for names in members.values():
                for name, is_input in zip(names, (True, False), strict=True):
                    with archive.open(name) as stream:
                        headers[name] = _header(stream, archive.getinfo(name), is_input)
            for name in () if is_partial else sorted({*archive.namelist()} - headers.keys()):
                _check_unused(archive, name, headers[members["train"][0]].shape)
            size = sum(math.prod(one.shape) * one.loaded.itemsize for one in headers.values())
            arrays.check_size(size, "use fewer examples, or save images as uint8")
            return {
                split: Examples(*(_array(archive, name, headers[name]) for name in names))
                for split, names in members.items()
            }
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError) as error:
        raise ValueError(
            f"it is not a complete .npz file, as numpy.savez writes: {brief(error)}"
        ) from error


def _members(names: list[str], known: Mapping[str, tuple[str, ...]]) -> dict[str, tuple[str, str]]:
    """The names of each split's inputs and labels in the archive."""
    keys = {re.sub(r"[^a-z0-9]", "", name.lower().removesuffix(".npy")): name for name in names}

    def find(roles: tuple[str, ...], splits: tuple[str, ...]) -> str | None:
        spellings = (key for split in splits for role in roles for key in (role + split, split + role))
        return next((keys[key] for key in spellings if key in keys), None)

    members = {}
    for split, words in known.items():
        inputs, labels = find(_INPUTS, words), find(_LABELS, words)
        if inputs and labels:
            members[split] = inputs, labels
        elif inputs or labels or split == "train":
            present = ", ".join(name.removesuffix(".npy") for name in names[:12]) or "none"
            raise ValueError(
                f"it has no array {'y' if inputs else 'x'}_{words[0]} (it has {present}); save it with "
                f"numpy.savez(FILE, x_train=..., y_train=..., x_test=..., y_test=...)"
            )
    return members


def _check_unused(archive: zipfile.ZipFile, name: str, train: tuple[int, ...]) -> None:
    """Refuses an array that is not read, if it has the shape or the name of inputs."""
    key = name.removesuffix(".npy")
    try:
        with archive.open(name) as stream:
            shape, _, dtype, _ = _header(stream, archive.getinfo(name), is_input=True)
    except ValueError:  # such as a pickled description
        return
    words = re.findall(r"[A-Z]?[a-z]+|[A-Z]", key)
    is_named = len(shape) == len(train) and any(word.lower() in _INPUTS for word in words)
    is_alike = math.prod(shape[1:]) == math.prod(train[1:]) > 1
    if dtype.kind in "biuf" and shape[:1] > (1,) and (is_named or is_alike):
        raise ValueError(
            f"{key} looks like inputs, but is not its training, validation or test set; name the "
            f"arrays x_train, y_train, x_val, y_val, x_test and y_test, and leave out other examples"
        )


def _header(stream: IO[bytes], member: zipfile.ZipInfo, is_input: bool) -> _Header:
    key = member.filename.removesuffix(".npy")
    try:
        is_first_version = np.lib.format.read_magic(stream) == (1, 0)
        formats = np.lib.format
        read = formats.read_array_header_1_0 if is_first_version else formats.read_array_header_2_0
        shape, is_fortran, dtype = read(stream)
    except (ValueError, TypeError, SyntaxError, tokenize.TokenError) as error:
        raise ValueError(f"{key} is not a NumPy array: {brief(error)}") from error
    if dtype.hasobject:
        raise ValueError(
            f"{key} holds pickled Python objects, which are unsafe to load; save it with "
            f".astype({'float' if is_input else 'str'}), all examples in one shape"
        )
    if not dtype.itemsize or math.prod(shape) * dtype.itemsize != member.file_size - stream.tell():
        raise ValueError(f"{key} is damaged: its size does not match its shape {shape}")
    is_wide = is_input and dtype.kind in "iuf" and dtype.itemsize > 4
    loaded = np.dtype(np.float32) if is_wide else dtype.newbyteorder("=")
    return _Header(shape, is_fortran, dtype, loaded)


def _array(archive: zipfile.ZipFile, name: str, header: _Header) -> np.ndarray:
    """Converts block by block, so that 64-bit inputs are never in memory whole."""
    flat = np.empty(math.prod(header.shape), header.loaded)
    step = max(_BLOCK_BYTES // header.stored.itemsize, 1)
    with archive.open(name) as stream, np.errstate(over="ignore"):
        stream.read(archive.getinfo(name).file_size - flat.size * header.stored.itemsize)
        for start in range(0, flat.size, step):
            block = stream.read(step * header.stored.itemsize)
            flat[start : start + step] = np.frombuffer(block, header.stored)
    return flat.reshape(header.shape, order="F" if header.is_fortran else "C")
