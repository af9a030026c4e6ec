"""Measures a worker's health, the norms of its layers, and the values that its protocol reports.

A state is healthy if it has no NaN, and infinities only where its initial value allows them.
"""

import functools
from collections.abc import Mapping

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax._base._mesh import on_own_mesh
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.tasks.user import checks
from gossip_jax.runner.tasks.user.loading import user_code
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.update.optimizer import nodes_of
from gossip_jax.runner.util import xla

_CHECKED_BYTES = 2**20  # the most that NumPy checks at once


@jax.tree_util.register_static
class Infinite(frozenset[str]):
    """The paths of the arrays in a `WorkerState` that may hold infinities. NaN is a fault anywhere."""

    @classmethod
    def of(cls, has_infinity: WorkerState) -> Infinite:
        """Returns the paths, given the result of `infinities` for the initial state."""
        names = {name for name, flags in _leaves(has_infinity) if np.any(flags)}
        # Protocols keep copies of the parameters in the optimizer's state.
        if any(name.startswith(".params") for name in names):
            names |= {name for name, _ in _leaves(has_infinity) if name.startswith(".opt_state")}
        return cls(names)


def infinities(state: WorkerState) -> WorkerState:
    """Returns whether each floating-point array holds an infinity, and None for any other array."""
    return jax.tree.map(lambda leaf: jnp.isinf(leaf).any() if _is_float(leaf) else None, state)


def is_healthy(state: WorkerState, infinite: Infinite) -> Array:
    """Returns whether a worker's state has no NaN, and infinities only where they belong."""
    floats = _float_leaves(state)
    return jnp.stack([_is_sound(leaf, name in infinite) for name, leaf in floats]).all()


def healthy_workers(
    local: gj.Placement, stacked: WorkerState, infinite: Infinite, jit: xla.Jits
) -> np.ndarray:
    """Returns `is_healthy` for each of this process's workers.

    Args:
      local: the placement of these workers.
      stacked: their state. An array has a row for each worker, or one that a device's workers share.
      infinite: the arrays that may hold infinities.
      jit: a replacement for `jax.jit` that caches what it compiles.
    """
    if not axis.is_on_cpu():
        healthy_rows = jax.device_get(on_own_mesh(jit(_healthy_rows))(stacked, infinite))
    else:  # NumPy reads the same memory, and compiles nothing
        floats = _float_leaves(stacked)
        healthy_rows = [_healthy_on_host(local.gather(leaf), name in infinite) for name, leaf in floats]
    # `healthy_rows` has a vector for each array. A worker is healthy if its row of every array is.
    # `for_each_worker` repeats the entry of a row that several workers share.
    return np.all([layout.for_each_worker(rows, local.num_workers) for rows in healthy_rows], axis=0)


def _healthy_rows(stacked: WorkerState, infinite: Infinite) -> list[Array]:
    """Returns for each floating-point array whether each of its rows is healthy."""
    floats = _float_leaves(stacked)
    return [
        jax.vmap(functools.partial(_is_sound, may_be_infinite=name in infinite))(leaf)
        for name, leaf in floats
    ]


def _is_sound(array: Array, may_be_infinite: bool) -> Array:
    return ~jnp.isnan(array).any() if may_be_infinite else jnp.isfinite(array).all()


def _healthy_on_host(rows: np.ndarray, may_be_infinite: bool) -> np.ndarray:
    """Returns whether each row is healthy. It checks a few rows at a time, to need little memory."""
    num_parts = min(len(rows), 1 + rows.nbytes // _CHECKED_BYTES)
    verdicts = []
    for part in np.array_split(rows.reshape(len(rows), -1), num_parts):
        entries = ~np.isnan(part) if may_be_infinite else np.isfinite(part)
        verdicts.append(entries.all(axis=1))
    return np.concatenate(verdicts)


def _is_float(leaf: Array) -> bool:
    return jnp.issubdtype(leaf.dtype, jnp.inexact)


def _float_leaves(tree: PyTree) -> list[tuple[str, Array]]:
    return [(name, leaf) for name, leaf in _leaves(tree) if _is_float(leaf)]


def _leaves(tree: PyTree) -> list[tuple[str, Array]]:
    return [(jax.tree_util.keystr(path), leaf) for path, leaf in jax.tree.leaves_with_path(tree)]


def layers_by_name(tree: PyTree, stacked: PyTree, axis: int = 0) -> dict[str, Array]:
    """Returns each array by its path, as in "Dense_0/kernel".

    `stacked` has a flag for each array, or is None if all are false. The flag says that the array is a
    stack of layers, not of workers. Such an array is split on `axis`, into NAME/0, NAME/1 and so on.
    """
    leaves = jax.tree.leaves_with_path(tree)
    marks = jax.tree.leaves(stacked) or [False] * len(leaves)
    layers: dict[str, Array] = {}
    for (path, leaf), is_stacked in zip(leaves, marks, strict=True):
        name = jax.tree_util.keystr(path, simple=True, separator="/") or "params"
        if is_stacked:
            for index, layer in enumerate(jnp.unstack(leaf, axis=axis)):
                layers[f"{name}/{index}"] = layer
        else:
            layers[name] = leaf
    return layers


def gradient_norms(grads: PyTree, stacked: PyTree) -> dict[str, Array]:
    """Returns the Euclidean norm of a gradient and of each of its layers, by their recorded names.

    `stacked` marks the arrays that hold several layers, as in `layers_by_name`.
    """
    squares = {
        f"gradient_norm/{name}": jnp.sum(jnp.abs(layer).astype(jnp.float32) ** 2)
        for name, layer in layers_by_name(grads, stacked).items()
    }
    squares["gradient_norm"] = jnp.stack(list(squares.values())).sum()
    return {name: jnp.sqrt(squares[name]) for name in sorted(squares)}


def reporting(opt_state: PyTree, method: str = "report") -> list[PyTree]:
    """Returns the parts of an optimizer's state whose class has this method."""
    return nodes_of(opt_state, lambda node: callable(getattr(type(node), method, None)))


def reported(opt_state: PyTree) -> dict[str, Array]:
    """Returns the values that one worker's protocol reports, by their recorded names.

    Raises:
      ValueError: a method `report` fails, returns no dict of scalars, or repeats a name.
    """
    recorded: dict[str, Array] = {}
    for node in reporting(opt_state):
        method = f"{type(node).__name__}.report"
        with user_code(method):
            values = node.report()
        if not isinstance(values, Mapping) or not all(
            checks.is_scalar(value) for value in values.values()
        ):
            raise ValueError(f"{method} must return a dict of scalars")
        named = {f"protocol_{name}": jnp.asarray(value, jnp.float32) for name, value in values.items()}
        repeated = sorted(named.keys() & recorded.keys())
        if repeated:
            raise ValueError(f"{method}: another part of the state reports {repeated[0]} too")
        recorded.update(named)
    return recorded


def sent_by_worker(parts: list[PyTree]) -> np.ndarray:
    """Returns [workers, 2]: each worker's exchanges and bytes so far, as its protocol counts them.

    `parts` is the result of `reporting(opt_state, "sent")` for a stacked state. The method `sent` is
    called on each worker's row of each part, and the counts are summed over the parts.
    """
    part_counts = []
    for part in parts:
        method = f"{type(part).__name__}.sent"
        worker_counts = []
        with user_code(method):
            num_workers = len(jax.tree.leaves(part)[0])
            for row in range(num_workers):
                worker_part = jax.tree.map(functools.partial(_wide_row, row), part)
                worker_counts.append(worker_part.sent())
        if not all(np.shape(sent) == (2,) for sent in worker_counts):
            raise ValueError(f"{method} must return two numbers: the exchanges and the bytes so far")
        part_counts.append(worker_counts)
    return np.array(part_counts, float).sum(axis=0)


def _wide_row(row: int, leaf: Array) -> object:
    """Returns one worker's row of a stacked array, with a numeric scalar widened to a Python number.

    `sent` may multiply a counter by the size of a message, which could overflow in int32.
    """
    is_counter = leaf.ndim == 1 and jnp.issubdtype(leaf.dtype, jnp.number)
    return np.asarray(leaf)[row].item() if is_counter else leaf[row]
