"""Reads optimizer states and schedules that earlier versions stored.

A *fragment* is one of the subsets of the parameters that `streaming_diloco` synchronises in rotation.
"""

import functools
import pickle
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from gossip_jax.protocols._fragments import differs_from_contiguous
from gossip_jax.protocols.corrected_gossip import CorrectionState
from gossip_jax.protocols.streaming_diloco import ChosenState, InterleavedState, StreamingState
from gossip_jax.schedules.peers import _UniformPairing, _UniformPeers, uniform_peers
from gossip_jax.schedules.rounds import Round

__all__ = ["Unpickler", "upgrade_state"]

Path = tuple[str, ...]
"""The names and indices on the way to a leaf, whatever containers they belong to."""

_MODULES = {
    "gossip_jax._base.axis": ["axis"],
    "gossip_jax._base.keys": ["keys"],
    "gossip_jax._training.absence": ["absence"],
    "gossip_jax._training.decentralise": ["decentralise"],
    "gossip_jax._training.health": ["health", "_legacy", "_compat._legacy"],
    "gossip_jax._training.metrics": ["metrics"],
    "gossip_jax._training.overlap": ["overlap"],
    "gossip_jax._training.stacked": ["stacked"],
    "gossip_jax._training.training": ["training"],
    "gossip_jax._training.workers": ["workers"],
    "gossip_jax.schedules.peers": ["draws", "draws.peers"],
    "gossip_jax.schedules.rounds": ["rounds"],
    "gossip_jax.schedules.routes": ["draws.routes"],
    "gossip_jax.schedules.traffic": ["traffic"],
    "gossip_jax.spec._delayed": ["delayed"],
    "gossip_jax.spec._optimizer": ["optimizer"],
    "gossip_jax.spec._protocol": ["protocols._protocol", "_core._protocol"],
}
"""The modules that have moved, each with its earlier names below `gossip_jax`."""
_MOVED = {f"gossip_jax.{old}": new for new, names in _MODULES.items() for old in names}
"""The current name of each moved module, by its earlier name."""

_RENAMED = {
    "Watched": "Tracked",
    "_AtRandom": "_RandomTurn",
    "_CompiledPairing": "_FactorisedPairing",
    "_Every": "_Static",
    "_InTurn": "_RoundRobin",
    "_Independently": "_Bernoulli",
    "_Pairing": "_UniformPairing",
}
"""The classes of those modules that have another name now."""


class Unpickler(pickle.Unpickler):
    """Loads a pickle that names classes of an earlier version: `Unpickler(file).load()`.

    Like `pickle.load`, it runs the code that the file names, so use it only on files that you trust.
    """

    def find_class(self, module: str, name: str) -> Any:
        """Returns the class that a pickle names, from the place that it has now."""
        if module not in _MOVED:
            return super().find_class(module, name)
        current = super().find_class(_MOVED[module], _RENAMED.get(name, name))
        if current in (Round, _UniformPeers, _UniformPairing):  # their fields have changed
            return _upgrading(current)
        return current


@functools.cache
def _upgrading(target: type) -> type:
    """Returns a subclass whose instances become a `target` with the current fields when loaded."""

    def set_state(self: object, fields: dict[str, Any]) -> None:
        if "graph" not in fields and target is Round:  # version 0.1.0 had no graphs
            fields = vars(Round(fields["peer"], fields["step"]))
        elif "graph" not in fields:  # a schedule from before graphs, which chose among all workers
            fields["graph"] = uniform_peers(fields["num_workers"], 1.0).graph
        if "away" in fields:  # version 0.2.0
            fields["inactive"] = fields.pop("away")
        object.__setattr__(self, "__class__", target)
        vars(self).update(fields)

    return type(target.__name__, (target,), {"__setstate__": set_state})


def upgrade_state(stored: Any, like: Any) -> Any:
    """Returns a stored state in the structure of the current version.

    In version 0.2.0, `streaming_diloco` had a list of outer states, one per fragment, and now has one
    for the parameters' tree. In 0.10.0, the state of `corrected_gossip` lacked the gain, which becomes
    0. All other leaves are matched by path and returned as they are, so it is safe to pass any state,
    old or current, through this function.

    Version 0.2.0 always used `pattern="contiguous"`, which is no longer the default for stacked layers.
    Its state is refused if `like` is that of an optimizer whose named or default pattern may split the
    parameters differently.

    Args:
      stored: a pytree that contains the state, with any containers. For example the result of orbax's
        `restore` without a target, or a flat dictionary keyed by `jax.tree_util.keystr`.
      like: the same pytree in the current version, such as `optimizer.init(params)`, or its shapes. It
        must be stacked over workers if `stored` is.

    Raises:
      ValueError: the two have different leaves or shapes; the message names the first. Or the state
        of `streaming_diloco` has other fragments.

    Examples:
      >>> import gossip_jax as gj
      >>> params = {"bias": jnp.zeros(1), "kernel": jnp.zeros(1)}
      >>> per_fragment = [[{"trace": [jnp.ones(1)]}], [{"trace": [jnp.full(1, 2.0)]}]]
      >>> stored = {"params": params, "optimizers": per_fragment}
      >>> state = upgrade_state(stored, gj.streaming_diloco(fragments=2).init(params))
      >>> state.optimizers[0].trace["kernel"].tolist()
      [2.0]
    """
    stored_leaves = dict(_by_path(stored))
    expected = _by_path(like)
    leading_shapes = {np.shape(leaf)[:1] for _, leaf in expected}
    is_stacked = len(leading_shapes) == 1 and () not in leading_shapes
    protocol_states = jax.tree.leaves_with_path(
        like, is_leaf=lambda node: isinstance(node, StreamingState | CorrectionState)
    )
    for keys, node in protocol_states:
        if isinstance(node, CorrectionState):
            gain_path = (*_path(keys), "gain")
            # The gain is missing or, in an unpickled state, the field's default, which is not stacked.
            # The test holds for both None and 0, which become zeros of the expected shape.
            if not np.any(stored_leaves.get(gain_path)):
                stored_leaves[gain_path] = np.zeros(np.shape(node.gain), np.float32)
        if isinstance(node, StreamingState):
            prefix = (*_path(keys), "optimizers")
            _check_fragments(stored, prefix, node, is_stacked)
            stored_leaves = _merge_fragments(stored_leaves, prefix, node)
    for path, leaf in expected:
        if path not in stored_leaves:
            raise ValueError(f"upgrade_state: the stored state has no leaf {'/'.join(path)}")
        if np.shape(stored_leaves[path]) != np.shape(leaf):
            raise ValueError(
                f"upgrade_state: {'/'.join(path)} is stored with shape "
                f"{np.shape(stored_leaves[path])}, but must have shape {np.shape(leaf)}"
            )
    unexpected_paths = stored_leaves.keys() - dict(expected).keys()
    if unexpected_paths:
        raise ValueError(
            f"upgrade_state: the stored leaf {'/'.join(min(unexpected_paths))} is not expected"
        )
    return jax.tree.unflatten(jax.tree.structure(like), [stored_leaves[path] for path, _ in expected])


def _path(keys: Any) -> Path:
    """Converts a JAX key path to its names and indices. A key that is itself a `keystr` is split."""
    return tuple(re.findall(r"""[^\[\].'"\\]+""", jax.tree_util.keystr(keys)))


def _by_path(tree: Any) -> list[tuple[Path, Any]]:
    return [(_path(keys), leaf) for keys, leaf in jax.tree.leaves_with_path(tree)]


def _is_below(path: Path, prefix: Path) -> bool:
    return path[: len(prefix)] == prefix


def _check_fragments(stored: Any, prefix: Path, like: StreamingState, is_stacked: bool) -> None:
    """Raises ValueError if a state of version 0.2.0 would continue with other fragments.

    `prefix` is the path of the outer optimizers' states in `stored`, and `is_stacked` says whether the
    leaves have a leading worker axis. The class of `like` tells its pattern: `ChosenState` for
    "contiguous" or a user's pattern, which are accepted; `InterleavedState` for "sliced" or "strided",
    which are refused; and `StreamingState` for the default, which is compared with "contiguous".
    """

    def ends(tree: Any) -> set[Path]:
        """The paths of leaves and of empty containers, which are all that plain SGD stores."""
        nodes = jax.tree.leaves_with_path(
            tree, is_leaf=lambda node: not jax.tree.structure(node).children()
        )
        return {_path(keys) for keys, _ in nodes}

    stored_paths = {path[len(prefix) :] for path in ends(stored) if _is_below(path, prefix)}
    old_paths = stored_paths - ends(like.optimizers)
    # An old path starts with the number of its fragment. A current state has no such paths left.
    fragments = [int(path[0]) for path in old_paths if path and path[0].isdigit()]
    if not fragments or isinstance(like, ChosenState):
        return
    num_worker_axes = 1 if is_stacked else 0
    shapes = (np.shape(leaf)[num_worker_axes:] for leaf in jax.tree.leaves(like.params))
    params = [jax.ShapeDtypeStruct(shape, np.float32) for shape in shapes]
    # A flat dictionary lacks the empty fragments at the end, which are at most half of the fragments.
    # So their number is not known exactly, and the patterns must agree for every possible number.
    least_count = max(fragments) + 1
    possible_counts = range(least_count, 2 * least_count + 1)
    if isinstance(like, InterleavedState) or any(
        differs_from_contiguous(params, count, None) for count in possible_counts
    ):
        raise ValueError(
            "upgrade_state: version 0.2.0 stored this state of streaming_diloco, with whole leaves as "
            'fragments, but the optimizer may split them differently. Pass pattern="contiguous" to '
            "streaming_diloco, and take `like` from that optimizer's init"
        )


def _merge_fragments(stored: dict[Path, Any], prefix: Path, like: StreamingState) -> dict[Path, Any]:
    """Replaces the per-fragment outer states under `prefix` by the leaves of `like.optimizers`.

    An old path is (fragment, *field, position in the fragment), and a new one is (*field, *parameter).
    A state that is not stored by fragment is returned as it is.
    """
    old_leaves = {path[len(prefix) :]: leaf for path, leaf in stored.items() if _is_below(path, prefix)}
    expected = dict(_by_path(like.optimizers))
    is_by_fragment = all(path and path[0].isdigit() for path in old_leaves)
    if old_leaves.keys() == expected.keys() or not is_by_fragment:
        return stored

    # A field with a leaf for each parameter, such as a momentum, lists them fragment by fragment.
    old_paths_by_field: dict[Path, list[Path]] = {}
    for path in old_leaves:
        if len(path) > 1 and path[-1].isdigit():
            old_paths_by_field.setdefault(path[1:-1], []).append(path)
    param_paths = [path for path, _ in _by_path(like.params)]
    merged: dict[Path, Any] = {}
    for field, old_paths in old_paths_by_field.items():
        old_paths.sort(key=lambda path: (int(path[0]), int(path[-1])))
        new_paths = [field + param_path for param_path in param_paths]
        if len(old_paths) != len(new_paths):  # a masked optimizer has state for only some parameters
            new_paths = [path for path in new_paths if path in expected]
        if len(old_paths) != len(new_paths):
            continue
        for old_path, new_path in zip(old_paths, new_paths, strict=True):
            if new_path in expected:
                merged[new_path] = old_leaves[old_path]

    # Any other leaf, such as a counter, now has a last axis with an entry for each fragment.
    fragments = sorted({path[0] for path in old_leaves}, key=int)
    for path, target in expected.items():
        shape = np.shape(target)
        if path not in merged:
            copies = [
                old_leaves[fragment, *path] for fragment in fragments if (fragment, *path) in old_leaves
            ]
            if copies:
                merged[path] = _stack(copies)
        elif shape and np.shape(merged[path]) == shape[:-1]:
            # The leaf needs a copy for each fragment, as Adafactor's factors do.
            merged[path] = _stack([merged[path]] * shape[-1])
    others = {path: leaf for path, leaf in stored.items() if not _is_below(path, prefix)}
    return others | {prefix + path: leaf for path, leaf in merged.items()}


def _stack(copies: list[Any]) -> Any:
    """Stacks arrays on a new last axis. NumPy arrays stay NumPy arrays."""
    if isinstance(copies[0], jax.Array):
        return jnp.stack(copies, axis=-1)
    return np.stack(copies, axis=-1)
