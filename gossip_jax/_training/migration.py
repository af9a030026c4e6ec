"""Reads optimizer states and schedules that earlier versions stored."""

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
        found = super().find_class(_MOVED[module], _RENAMED.get(name, name))
        return _upgrading(found) if found in (Round, _UniformPeers, _UniformPairing) else found


@functools.cache
def _upgrading(kind: type) -> type:
    """Returns a subclass whose instances become a `kind`, with today's fields, as they are loaded."""

    def set_state(self: object, fields: dict[str, Any]) -> None:
        if "graph" not in fields and kind is Round:  # version 0.1.0 had no graphs
            fields = vars(Round(fields["peer"], fields["step"]))
        elif "graph" not in fields:
            fields["graph"] = uniform_peers(fields["num_workers"], 1.0).graph
        if "away" in fields:  # version 0.2.0
            fields["inactive"] = fields.pop("away")
        object.__setattr__(self, "__class__", kind)
        vars(self).update(fields)

    return type(kind.__name__, (kind,), {"__setstate__": set_state})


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
    found = dict(_by_path(stored))
    expected = _by_path(like)
    leading = {np.shape(leaf)[:1] for _, leaf in expected}
    is_stacked = len(leading) == 1 and () not in leading
    for path, node in jax.tree.leaves_with_path(
        like, is_leaf=lambda one: isinstance(one, StreamingState | CorrectionState)
    ):
        # An unpickled state has the field's default, which is not stacked.
        if isinstance(node, CorrectionState) and not np.any(found.get(gain := (*_path(path), "gain"))):
            found[gain] = np.zeros(np.shape(node.gain), np.float32)
        if isinstance(node, StreamingState):
            prefix = (*_path(path), "optimizers")
            _check_fragments(stored, prefix, node, is_stacked)
            found = _merge_fragments(found, prefix, node)
    for path, leaf in expected:
        if path not in found:
            raise ValueError(f"upgrade_state: the stored state has no leaf {'/'.join(path)}")
        if np.shape(found[path]) != np.shape(leaf):
            raise ValueError(
                f"upgrade_state: {'/'.join(path)} is stored with shape {np.shape(found[path])}, but "
                f"must have shape {np.shape(leaf)}"
            )
    extra = found.keys() - dict(expected).keys()
    if extra:
        raise ValueError(f"upgrade_state: the stored leaf {'/'.join(min(extra))} is not expected")
    return jax.tree.unflatten(jax.tree.structure(like), [found[path] for path, _ in expected])


def _path(keys: Any) -> Path:
    return tuple(re.findall(r"""[^\[\].'"\\]+""", jax.tree_util.keystr(keys)))


def _by_path(tree: Any) -> list[tuple[Path, Any]]:
    return [(_path(keys), leaf) for keys, leaf in jax.tree.leaves_with_path(tree)]


def _check_fragments(stored: Any, prefix: Path, like: StreamingState, is_stacked: bool) -> None:
    """Raises ValueError if a state of version 0.2.0 would continue with other fragments."""

    def ends(tree: Any) -> set[Path]:
        """The paths of leaves and of empty containers, which are all that plain SGD stores."""
        nodes = jax.tree.leaves_with_path(
            tree, is_leaf=lambda node: not jax.tree.structure(node).children()
        )
        return {_path(keys) for keys, _ in nodes}

    below = {path[len(prefix) :] for path in ends(stored) if path[: len(prefix)] == prefix}
    numbers = [int(path[0]) for path in below - ends(like.optimizers) if path and path[0].isdigit()]
    if not numbers or isinstance(like, ChosenState):
        return
    shapes = (np.shape(leaf)[is_stacked:] for leaf in jax.tree.leaves(like.params))
    params = [jax.ShapeDtypeStruct(shape, np.float32) for shape in shapes]
    # A flat dictionary lacks the empty fragments at the end, which are at most half of all.
    counts = range(max(numbers) + 1, 2 * max(numbers) + 3)
    if isinstance(like, InterleavedState) or any(
        differs_from_contiguous(params, one, None) for one in counts
    ):
        raise ValueError(
            "upgrade_state: version 0.2.0 stored this state of streaming_diloco, with whole leaves as "
            'fragments, but the optimizer may split them differently. Pass pattern="contiguous" to '
            "streaming_diloco, and take `like` from that optimizer's init"
        )


def _merge_fragments(found: dict[Path, Any], prefix: Path, like: Any) -> dict[Path, Any]:
    """Replaces the per-fragment outer states under `prefix` by the leaves of `like.optimizers`."""
    below = {path[len(prefix) :]: leaf for path, leaf in found.items() if path[: len(prefix)] == prefix}
    expected = dict(_by_path(like.optimizers))
    if below.keys() == expected.keys() or not all(path and path[0].isdigit() for path in below):
        return found
    params = [path for path, _ in _by_path(like.params)]
    fragments = sorted({path[0] for path in below}, key=int)

    # An old path is (fragment, *field, position in the fragment), a new one (*field, *parameter).
    def stored_field(field: Path) -> list[Any]:
        paths = [path for path in below if path[1:-1] == field and len(path) > 1 and path[-1].isdigit()]
        return [below[path] for path in sorted(paths, key=lambda path: (int(path[0]), int(path[-1])))]

    merged: dict[Path, Any] = {}
    fields = {path[1:-1] for path in below if len(path) > 1 and path[-1].isdigit()}
    for field in fields:
        leaves = stored_field(field)
        paths = [field + param for param in params]
        if len(leaves) != len(paths):  # a masked optimizer has state for only some parameters
            paths = [path for path in paths if path in expected]
        if len(leaves) == len(paths):
            merged |= {path: leaf for path, leaf in zip(paths, leaves, strict=True) if path in expected}
    for path, target in expected.items():
        copies = [below[fragment, *path] for fragment in fragments if (fragment, *path) in below]
        if path in merged and np.shape(merged[path]) == np.shape(target)[:-1] != np.shape(target):
            merged[path] = _stack([merged[path]] * np.shape(target)[-1])  # such as Adafactor's factors
        elif path not in merged and copies:
            merged[path] = _stack(copies)
    others = {path: leaf for path, leaf in found.items() if path[: len(prefix)] != prefix}
    return others | {prefix + path: leaf for path, leaf in merged.items()}


def _stack(copies: list[Any]) -> Any:
    return (jnp if isinstance(copies[0], jax.Array) else np).stack(copies, axis=-1)
