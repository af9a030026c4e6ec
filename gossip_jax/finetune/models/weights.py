"""Reads Hugging Face safetensors checkpoints, in one file or sharded.

A checkpoint has a *tensor* for each layer, while a *leaf* of `llama.Llama` stacks the tensors of all
layers. NF4 is the 4-bit format of `nf4.py`, in which a weight is codes and scales.
"""

import contextlib
import dataclasses
import functools
import hashlib
import itertools
import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
import safetensors
from flax import traverse_util
from jaxtyping import PyTree

from gossip_jax.finetune.models import hub, llama, nf4
from gossip_jax.finetune.models.architecture import Architecture
from gossip_jax.runner.tasks import paths
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.messages import Reporter

SINGLE = "model.safetensors"
INDEX = "model.safetensors.index.json"
HEAD = "lm_head.weight"
EMBEDDING = "model.embed_tokens.weight"

_DTYPES = {"F32": np.dtype(np.float32), "F16": np.dtype(np.float16), "BF16": np.dtype(jnp.bfloat16)}
_ALIGNMENT = 64  # bytes: JAX uses a host array that is aligned like this on CPU without a copy
# A tensor is read in pieces of this size, since reading a piece takes three times its memory.
_PIECE_BYTES = 2**24


class Tensor(NamedTuple):
    """Where a tensor of a checkpoint is, and what it holds."""

    file: Path
    shape: tuple[int, ...]
    dtype: str  # as safetensors names it


class Checkpoint:
    """The weight files of a model. Opening checks their headers.

    If the config ties the output layer to the embedding but the files hold a different one, that one
    is used, as in transformers 5.

    Attributes:
      tensors: those that the model uses, by their Hugging Face names. One that is stored in NF4 is
        described as `read` returns it.

    Raises:
      ValueError: a file is missing or damaged, or the tensors do not match the architecture.
    """

    def __init__(self, folder: Path, architecture: Architecture):
        self._folder = folder
        self._architecture = architecture
        self._files = _weight_files(folder)
        self._stored: dict[str, Tensor] = {}
        for file in self._files:
            self._stored.update(header(file))
        self._packed: set[str] = set()  # the names of the weights that are stored in NF4
        if architecture.is_quantised:
            self._packed = {name for name in self._stored if name + nf4.STATE in self._stored}
        nf4_parts = {name + suffix for name in self._packed for suffix in nf4.SUFFIXES}
        available = {name: tensor for name, tensor in self._stored.items() if name not in nf4_parts}
        for name in sorted(self._packed):
            with self._reading(name):
                shape = nf4.parse_state(self._raw(name + nf4.STATE)).shape
            available[name] = Tensor(available[name].file, shape, "F32")
        self.tensors = self._matching(available)
        if HEAD in available and HEAD not in self.tensors:
            # The config ties the output layer to the embedding, but the files hold an output layer.
            # Read it as untied, and return to the tied form if the two are equal.
            self._architecture = dataclasses.replace(architecture, tie_word_embeddings=False)
            tied = self.tensors
            self.tensors = self._matching(available)
            if np.array_equal(self.read(HEAD), self.read(EMBEDDING)):
                self._architecture = architecture
                self.tensors = tied

    @property
    def dtype(self) -> np.dtype:
        """The type of the model, which is taken from its embedding."""
        return _DTYPES[self.tensors[EMBEDDING].dtype]

    @property
    def is_quantised(self) -> bool:
        """Whether any weight is stored in NF4. The config may say so of weights that are not."""
        return bool(self._packed)

    def read(self, name: str, quantise: bool = False) -> np.ndarray:
        """Returns one tensor with the values that `load` gives it. Raises ValueError if it is damaged.

        The result has the stored type, or float32 if the tensor is loaded in 4 bits.
        """
        if self._in_4_bits(name, quantise):
            return self._quantised(name).to_float32(self.tensors[name].shape)
        tensor = self.tensors[name]
        return self._fill(np.empty(tensor.shape, _DTYPES[tensor.dtype]), name)

    def num_bytes(self, quantise: bool = False) -> int:
        """The least memory that the result of `load` takes."""
        total = 0
        for name, tensor in self.tensors.items():
            if self._in_4_bits(name, quantise):
                block_bytes = nf4.BLOCK // 2 + 4  # the codes, and a float32 scale
                total += nf4.num_blocks(tensor.shape) * block_bytes
            else:
                total += math.prod(tensor.shape) * _DTYPES[tensor.dtype].itemsize
        return total

    def load(self, quantise: bool = False) -> PyTree:
        """The "params" collection of `llama.Llama`: host arrays in their stored types.

        bfloat16 arrays are viewed as uint16, so that XLA on CPU does not convert whole stacks of them
        to float32; `llama.cast` restores them. `quantise` converts the projections to NF4, one at a
        time, unless the model was saved in NF4.

        A projection in NF4 has "codes" and "scales" in place of its "weight". If some layers store it
        unquantised, their codes and scales are zero, and their weights are under `llama.UNQUANTISED`.
        """
        loaded = {}
        report = Reporter()
        counter = itertools.count(1)
        note = ", quantising to 4 bits" if quantise else ""

        def report_tensor() -> None:
            report(f"loaded {next(counter):,} of {len(self.tensors):,} tensors{note}")

        def stacked(names: list[str]) -> np.ndarray:
            """Reads tensors into one array: in their type if they share one, and else in float32."""
            dtypes = {_DTYPES[self.tensors[name].dtype] for name in names}
            dtype = dtypes.pop() if len(dtypes) == 1 else _DTYPES["F32"]
            array = _aligned_zeros((len(names), *self.tensors[names[0]].shape), dtype)
            for row, name in enumerate(names):
                self._fill(array[row], name)
                report_tensor()
            return array.view(np.uint16) if array.dtype == _DTYPES["BF16"] else array

        for path, leaf in flat_shapes(self._architecture).items():
            names = names_of(path, leaf.shape)
            module = path[:-1]
            unquantised = [name for name in names if not self._in_4_bits(name, quantise)]
            # Only stacks of matrices stay in 4 bits. A quantised output layer is dequantised here.
            if unquantised == names or leaf.ndim < 3:
                loaded[path] = stacked(names).reshape(leaf.shape)
                continue
            blocks = nf4.num_blocks(leaf.shape[1:])
            codes = _aligned_zeros((len(names), blocks * nf4.BLOCK // 2), np.dtype(np.uint8))
            scales = _aligned_zeros((len(names), blocks), _DTYPES["F32"])
            for layer, name in enumerate(names):
                if name not in unquantised:
                    codes[layer], scales[layer] = self._quantised(name)
                    report_tensor()
            loaded[*module, "codes"] = codes
            loaded[*module, "scales"] = scales
            if unquantised:  # "row" is each layer's index among the unquantised ones, or -1
                rows = [unquantised.index(name) if name in unquantised else -1 for name in names]
                loaded[*module, "row"] = np.array(rows, np.int32)
                loaded[llama.UNQUANTISED, module[-1]] = stacked(unquantised)
        return traverse_util.unflatten_dict(loaded)

    @functools.cached_property
    def checksum(self) -> str:
        """A digest of all bytes of the weight files. It is cached until one of them changes."""
        name = f"weights-{hashlib.sha256(bytes(self._folder.resolve())).hexdigest()[:16]}"
        return str(cache.arrays(name, paths.fingerprint(self._files), self._checksum)["sha256"][0])

    def _checksum(self) -> cache.Arrays:
        """Computes the checksum, and verifies files from the Hub's cache on the way."""
        combined = hashlib.sha256()
        report = Reporter()
        for file in self._files:
            file_hash = hashlib.sha256()
            file_bytes = file.stat().st_size
            with file.open("rb") as opened:
                while piece := opened.read(2**20):
                    file_hash.update(piece)
                    report(f"checksum of {file.name}: {opened.tell() / file_bytes:.0%}")
            digest = file_hash.hexdigest()
            # The cache links each large file to a blob that is named after its SHA-256.
            blob = file.readlink() if file.is_symlink() else file
            is_cached = blob.parent.name == "blobs" and re.fullmatch("[0-9a-f]{64}", blob.name)
            if is_cached and blob.name != digest:
                raise _damaged(file, "its checksum differs from that on Hugging Face")
            combined.update(digest.encode())
        return {"sha256": np.array([combined.hexdigest()[:16]])}

    def _fill(self, array: np.ndarray, name: str) -> np.ndarray:
        """Reads a tensor into an array of its shape, and returns that."""
        if name in self._packed:
            array[...] = self.read(name)
            return array
        rows_per_piece = max(_PIECE_BYTES // array[0].nbytes, 1)
        for start in range(0, len(array), rows_per_piece):
            rows = slice(start, min(start + rows_per_piece, len(array)))
            array[rows] = read(self.tensors[name].file, name, rows)
        return array

    def _in_4_bits(self, name: str, quantise: bool) -> bool:
        """Returns whether a tensor is loaded in NF4. A model stored in NF4 ignores `quantise`."""
        if self._packed:
            return name in self._packed
        return quantise and name.endswith("_proj.weight")

    def _quantised(self, name: str) -> nf4.Quantised:
        """Returns a weight in NF4: as it is stored, or else quantised now."""
        if name not in self._packed:
            return nf4.quantise(self.read(name))
        with self._reading(name):
            return nf4.assemble(lambda suffix: self._raw(name + suffix))

    def _raw(self, name: str) -> np.ndarray:
        """Reads a tensor as it is stored, such as a part of an NF4 weight, without checking it."""
        if name not in self._stored:
            raise ValueError(f"{name} is missing")
        return _unchecked(self._stored[name].file, name)

    def _reading(self, name: str) -> contextlib.AbstractContextManager[None]:
        """Returns a context that adds the file and the tensor's name to the message of an error."""
        return prefixed(f"{self._stored[name].file}: {name} cannot be read")

    def _matching(self, available: dict[str, Tensor]) -> dict[str, Tensor]:
        """Returns the tensors that the architecture uses. Raises ValueError if they do not match it."""
        problem = f"the weights in {self._folder} do not match {hub.CONFIG}"
        if self._architecture.num_hidden_layers > len(available):
            raise ValueError(f"{problem}: there are fewer tensors than layers")
        tensors = {}
        for path, leaf in flat_shapes(self._architecture).items():
            shape = leaf.shape[1:] if path[0] == "layers" else leaf.shape
            for name in names_of(path, leaf.shape):
                tensors[name] = require(available, name, shape, problem)
        for name in sorted(available.keys() - tensors.keys()):
            # Some checkpoints store a copy of a tied embedding, or the RoPE frequencies.
            if name != HEAD and not name.endswith("rotary_emb.inv_freq"):
                raise ValueError(f"{problem}: {name} is not part of such a model")
        return tensors


def read(file: Path, name: str, rows: slice | None = None) -> np.ndarray:
    """A tensor of a file, or some rows, in its stored type; raises ValueError if it is not finite."""
    tensor = _unchecked(file, name, rows)
    if not np.isfinite(tensor).all():
        raise _damaged(file, f"{name} contains NaN or infinity")
    return tensor


def _unchecked(file: Path, name: str, rows: slice | None = None) -> np.ndarray:
    # The file is opened for each tensor, because the pages of an open file count as resident memory.
    with safetensors.safe_open(file, framework="numpy") as opened:
        return opened.get_tensor(name) if rows is None else opened.get_slice(name)[rows]


def require(tensors: Mapping[str, Tensor], name: str, shape: tuple[int, ...], problem: str) -> Tensor:
    """Returns the float tensor of this name and shape, or raises ValueError with `problem`."""
    if name not in tensors:
        raise ValueError(f"{problem}: {name} is missing")
    tensor = tensors[name]
    if tensor.dtype not in _DTYPES:
        raise ValueError(f"{tensor.file}: {name} has type {tensor.dtype}, not {' or '.join(_DTYPES)}")
    if tensor.shape != shape:
        raise ValueError(f"{problem}: {name} has shape {tensor.shape}, not {shape}")
    return tensor


def unstack(tree: PyTree) -> dict[str, np.ndarray]:
    """The leaves of a collection of `llama.Llama` by their Hugging Face names, layer by layer."""
    flat: Any = traverse_util.flatten_dict(tree)
    tensors = {}
    for path, leaf in flat.items():
        layers = list(leaf) if path[0] == "layers" else [leaf]
        tensors.update(zip(names_of(path, leaf.shape), layers, strict=True))
    return tensors


def flat_shapes(architecture: Architecture) -> dict[Any, Any]:
    """The leaves of `llama.weight_shapes` by their paths."""
    return traverse_util.flatten_dict(llama.weight_shapes(architecture))


def names_of(path: tuple[str, ...], shape: tuple[int, ...]) -> list[str]:
    """The Hugging Face names of a leaf: one for each layer if it is stacked."""
    if path[0] == "layers":
        return [".".join(("model.layers", str(layer), *path[1:])) for layer in range(shape[0])]
    return [".".join(path if path[0] == "lm_head" else ("model", *path))]


def _weight_files(folder: Path) -> list[Path]:
    if (folder / SINGLE).exists():
        return [folder / SINGLE]
    if not (folder / INDEX).exists():
        raise ValueError(
            f"the model in {folder} has neither {SINGLE} nor {INDEX}; convert other formats with "
            f"`save_pretrained` of transformers"
        )
    weight_map = hub.read_json(folder / INDEX).get("weight_map")
    if not isinstance(weight_map, dict) or not all(map(_is_file_name, weight_map.values())):
        raise ValueError(f"{folder / INDEX} is damaged: weight_map must name files in its folder")
    return [folder / name for name in sorted(set(weight_map.values()))]


def _is_file_name(name: object) -> bool:
    return isinstance(name, str) and name == Path(name).name


def header(file: Path) -> dict[str, Tensor]:
    """The tensors of a safetensors file; raises ValueError if it is missing or damaged."""
    if not file.is_file():
        raise ValueError(f"{file} is missing, although {INDEX} lists it")
    with file.open("rb") as raw:
        if raw.read(64).startswith(b"version https://git-lfs"):
            raise ValueError(f"{file} is a Git LFS pointer; run `git lfs pull` in its folder")
    try:
        with safetensors.safe_open(file, framework="numpy") as opened:
            views = {name: opened.get_slice(name) for name in opened.keys()}  # noqa: SIM118
            return {
                name: Tensor(file, tuple(view.get_shape()), view.get_dtype())
                for name, view in views.items()
            }
    except safetensors.SafetensorError as error:
        raise _damaged(file, str(error)) from error


def _damaged(file: Path, reason: str) -> ValueError:
    return ValueError(f"{file} is damaged ({reason}); delete {file.resolve()} and download it again")


def _aligned_zeros(shape: tuple[int, ...], dtype: np.dtype) -> np.ndarray:
    """Returns zeros whose address is a multiple of `_ALIGNMENT`."""
    num_bytes = math.prod(shape) * dtype.itemsize
    raw = np.zeros(num_bytes + _ALIGNMENT, np.uint8)
    offset = -raw.ctypes.data % _ALIGNMENT
    return raw[offset : offset + num_bytes].view(dtype).reshape(shape)
