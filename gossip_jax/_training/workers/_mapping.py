"""Checks on the function given to `Placement.map`, on its arguments and on its results.

They run when the function is traced, so they add nothing to a compiled call.
"""

import functools
import itertools
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import numpy as np

_ARRAYS = jax.Array | np.ndarray | np.generic | int | float | complex
_CLOSED_OVER_MESH = re.compile("Closing over inputs to shard_map|should match the aval mesh")

Axes = int | tuple[int | None, ...] | None
"""0 or None for each argument, or a single 0 or None for all arguments."""


class Wrapped:
    """A mapped function that is called and lowered through `run(method, arguments, keywords)`.

    The method is "__call__" or "lower". All other attributes are those of the function `jitted`.
    """

    def __init__(self, run: Callable[[str, tuple[Any, ...], dict[str, Any]], Any], jitted: Any = None):
        self._run = run
        self._jitted = jitted

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self._run("__call__", arguments, keywords)

    def lower(self, *arguments: Any) -> jax.stages.Lowered:
        """Lowers the function for these arguments, like the method of a jitted function."""
        return self._run("lower", arguments, {})

    def __getattr__(self, name: str) -> Any:
        # `self._jitted` would recurse for ever on an instance that is not initialised yet.
        return getattr(object.__getattribute__(self, "_jitted"), name)


def checked_axes(in_axes: int | Sequence[int | None] | None) -> Axes:
    """Returns `in_axes` with a sequence as a tuple. Raises ValueError unless all are 0 or None."""
    in_axes = tuple(in_axes) if isinstance(in_axes, Sequence) else in_axes
    if any(in_axis not in (0, None) for in_axis in axes_per_argument(in_axes, 1)):
        raise ValueError(f"map: in_axes must hold 0 or None for each argument; got {in_axes}")
    return in_axes


def axes_per_argument(in_axes: Axes, num_arguments: int) -> tuple[int | None, ...]:
    """Expands `in_axes` to one entry for each argument."""
    return in_axes if isinstance(in_axes, tuple) else (in_axes,) * num_arguments


def as_arrays(owner: str, tree: Any) -> Any:
    """Converts other libraries' arrays in a tree to NumPy arrays.

    Raises:
      TypeError: a leaf is not an array.
    """

    def checked(path: Any, leaf: Any) -> Any:
        if isinstance(leaf, _ARRAYS) or hasattr(leaf, "__jax_array__"):
            return leaf
        if hasattr(leaf, "__array__"):  # such as a PyTorch tensor
            return np.asarray(leaf)
        raise TypeError(
            f"{owner}: only arrays are placed on devices; {jax.tree_util.keystr(path)} is {leaf!r}, of "
            f"type {type(leaf).__name__}. Keep it outside, as equinox.partition(model, "
            f"equinox.is_array) does for a module"
        )

    return jax.tree_util.tree_map_with_path(checked, tree)


def with_result_checks(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps a function of one worker: its results must be arrays, and no mutation may be lost.

    flax.nnx modules are updated in place. A function mapped by JAX receives copies, so an update is
    lost unless the function returns it. Modules that it closes over cannot be updated at all.
    """

    @functools.wraps(function)
    def checked(*arguments: Any) -> Any:
        objects_before_call = _nnx_objects(arguments)
        try:
            result = function(*arguments)
        except Exception as error:
            if _CLOSED_OVER_MESH.search(str(error)):
                error.add_note(
                    "map: the function may be closing over an array that was created after "
                    "jax.set_mesh of a mesh with Explicit axes, which jax.shard_map does not support. "
                    "Pass the array as an argument, with None in in_axes, or keep it in NumPy"
                )
            if "flax.nnx" not in sys.modules or "different trace level" not in str(error):
                raise  # not flax's error about mutating a closed-over object
            raise ValueError(_lost_mutation("an nnx object that it closes over")) from error
        _check_mutations_returned(objects_before_call, jax.tree.leaves(result))
        for path, leaf in jax.tree_util.tree_leaves_with_path(result):
            if not isinstance(leaf, _ARRAYS):
                raise ValueError(
                    f"map: the results of a mapped function are stacked, so they must be arrays; "
                    f"result{jax.tree_util.keystr(path)} is {leaf!r}, of type {type(leaf).__name__}"
                )
        return result

    return checked


def _nnx_objects(arguments: Any) -> list[tuple[Any, list[Any]]]:
    """The nnx objects among the arguments, each with its current leaves."""
    nnx = sys.modules.get("flax.nnx")
    if nnx is None:  # never imported, so there are none
        return []
    nnx_types = tuple(getattr(nnx, name) for name in ("Pytree", "Variable") if hasattr(nnx, name))
    nodes = jax.tree.leaves(arguments, is_leaf=lambda node: isinstance(node, nnx_types))

    may_be_lost = nnx.RngState, nnx.Cache  # these also change during evaluation
    objects = [
        node for node in nodes if isinstance(node, nnx_types) and not isinstance(node, may_be_lost)
    ]
    return [(node, jax.tree.leaves(node)) for node in objects]


def _check_mutations_returned(objects: list[tuple[Any, list[Any]]], result: list[Any]) -> None:
    """Raises ValueError if an object has a new leaf that is neither returned nor used for a result.

    `objects` holds each nnx object with its leaves from before the call, and `result` holds the leaves
    that the call returned.

    A value derived from a new leaf, such as its mean over workers, is recognised only by its shape and
    dtype.
    """
    new_leaves = [_excluding(jax.tree.leaves(node), before) for node, before in objects]
    old_leaves = [before for _, before in objects]
    object_leaves = itertools.chain(*new_leaves, *old_leaves)
    derived = _count_by_type(_excluding(result, object_leaves))
    for (node, _), leaves in zip(objects, new_leaves, strict=True):
        unreturned = _count_by_type(_excluding(leaves, result))
        if not unreturned <= derived:
            raise ValueError(_lost_mutation(f"its argument of type {type(node).__name__}"))
        derived -= unreturned  # a result stands for only one leaf


def _excluding(leaves: list[Any], known: Iterable[Any]) -> list[Any]:
    """The leaves that are not among the known ones, by identity."""
    ids = {id(leaf) for leaf in known}
    return [leaf for leaf in leaves if id(leaf) not in ids]


def _count_by_type(leaves: list[Any]) -> Counter[Any]:
    """Counts the leaves of each shape and dtype."""
    return Counter((np.shape(leaf), getattr(leaf, "dtype", None)) for leaf in leaves)


def _lost_mutation(what: str) -> str:
    return (
        f"map: the function changes {what} in place, and JAX would lose the change, so that nothing "
        f"trains. Return what changed; or split the object (graph, state = nnx.split(model)), map a "
        f"function of the state that merges it (nnx.merge(graph, state)) and returns the new one, as "
        f"nnx.vmap does"
    )


def check_arguments(
    arguments: Sequence[Any], keywords: dict[str, Any], in_axes: Axes, num_workers: int
) -> None:
    """Raises ValueError unless the arguments match `in_axes` and the number of workers."""
    if keywords:
        raise ValueError(
            f"map: a mapped function takes its arguments by position, as in_axes counts them; got "
            f"{', '.join(sorted(keywords))} by keyword"
        )
    in_axes = axes_per_argument(in_axes, len(arguments))
    if len(arguments) != len(in_axes):
        raise ValueError(
            f"map: in_axes has one entry for each argument; got {len(in_axes)} entries, "
            f"{in_axes}, and {len(arguments)} arguments"
        )
    for number, (argument, axis) in enumerate(zip(arguments, in_axes, strict=True)):
        if axis is None:
            continue
        for path, leaf in jax.tree_util.tree_leaves_with_path(argument):
            shape = np.shape(leaf)
            if not shape or shape[0] != num_workers:
                raise ValueError(
                    f"map: a stacked value has a leading axis of {num_workers}, a row for each worker; "
                    f"argument {number}{jax.tree_util.keystr(path)} has shape {shape}. Stack it "
                    f"(replicate, split), or share it with None in in_axes"
                )
