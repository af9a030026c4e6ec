"""Reads optimizer states and schedules that earlier versions stored."""

import pickle
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

__all__ = ["Unpickler", "upgrade_state"]

Path = tuple[str, ...]
"""The names and indices on the way to a leaf, whatever containers they belong to."""

# A state does not record its pattern, and its layout is released. So the last `init` for a model leaves
# a note here, under the paths of the parameters.
_HAS_OLD_FRAGMENTS: dict[tuple[Path, ...], bool] = {}

_MOVED = {
    "draws.peers:_CompiledPairing": "schedules.peers:_FactorisedPairing",
    "draws.peers:_Pairing": "schedules.peers:_UniformPairing",
    "draws.peers:_UniformPeers": "schedules.peers:_UniformPeers",
    "draws.routes:_AtRandom": "schedules.routes:_RandomTurn",
    "draws.routes:_Every": "schedules.routes:_Static",
    "draws.routes:_InTurn": "schedules.routes:_RoundRobin",
    "draws.routes:_Independently": "schedules.routes:_Bernoulli",
    "health:Watched": "health:Tracked",
    "_legacy:Watched": "health:Tracked",
    "_compat._legacy:Watched": "health:Tracked",
}
"""The classes that pickles of earlier versions name, and where they are now, below `gossip_jax`."""


class Unpickler(pickle.Unpickler):
    """Loads a pickle that names classes of an earlier version: `Unpickler(file).load()`.

    Like `pickle.load`, it runs the code that the file names, so use it only on files that you trust.
    """

    def find_class(self, module: str, name: str) -> Any:
        """Returns the class that a pickle names, from the place that it has now."""
        package, _, below = module.partition(".")
        if package == "gossip_jax" and (moved := _MOVED.get(f"{below}:{name}")):
            module, name = f"{package}.{moved}".split(":")
        return super().find_class(module, name)


def _note_fragments(params: Any, are_as_in_0_2_0: bool) -> None:
    """Records whether `streaming_diloco` splits these parameters as version 0.2.0 did."""
    _HAS_OLD_FRAGMENTS[tuple(path for path, _ in _by_path(params))] = are_as_in_0_2_0


def upgrade_state(stored: Any, like: Any) -> Any:
    """Returns a stored state in the structure of the current version.

    Only the state of `streaming_diloco` has changed since version 0.2.0: it had a list of outer states,
    one per fragment, and now has one for the parameters' tree. All other leaves are matched by path and
    returned as they are, so it is safe to pass any state, old or current, through this function.

    Version 0.2.0 always used `pattern="contiguous"`, which is no longer the default for stacked layers.
    Its state is refused if the optimizer that was last initialised for these parameters has a named or
    default pattern that splits them differently.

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
    found, expected = dict(_by_path(stored)), _by_path(like)
    for path, node in jax.tree.leaves_with_path(like, is_leaf=_is_streaming):
        if _is_streaming(node):
            prefix = (*_path(path), "optimizers")
            _check_fragments(stored, prefix, node)
            found = _merge_fragments(found, prefix, node)
    for path, leaf in expected:
        if path not in found:
            raise ValueError(f"upgrade_state: the stored state has no leaf {'/'.join(path)}")
        if np.shape(found[path]) != np.shape(leaf):
            raise ValueError(
                f"upgrade_state: {'/'.join(path)} is stored with shape {np.shape(found[path])}, but "
                f"must have shape {np.shape(leaf)}"
            )
    if extra := found.keys() - dict(expected).keys():
        raise ValueError(f"upgrade_state: the stored leaf {'/'.join(min(extra))} is not expected")
    return jax.tree.unflatten(jax.tree.structure(like), [found[path] for path, _ in expected])


def _is_streaming(node: Any) -> bool:
    return type(node).__name__ == "StreamingState"  # by name, because that module imports this one


def _path(keys: Any) -> Path:
    return tuple(re.findall(r"""[^\[\].'"\\]+""", jax.tree_util.keystr(keys)))


def _by_path(tree: Any) -> list[tuple[Path, Any]]:
    return [(_path(keys), leaf) for keys, leaf in jax.tree.leaves_with_path(tree)]


def _check_fragments(stored: Any, prefix: Path, like: Any) -> None:
    """Raises ValueError if a state of version 0.2.0 would continue with other fragments."""
    if _HAS_OLD_FRAGMENTS.get(tuple(path for path, _ in _by_path(like.params)), True):
        return

    def ends(tree: Any) -> set[Path]:
        """The paths of leaves and of empty containers, which are all that plain SGD stores."""
        nodes = jax.tree.leaves_with_path(
            tree, is_leaf=lambda node: not jax.tree.structure(node).children()
        )
        return {_path(keys) for keys, _ in nodes}

    below = {path[len(prefix) :] for path in ends(stored) if path[: len(prefix)] == prefix}
    if below - ends(like.optimizers):
        raise ValueError(
            "upgrade_state: version 0.2.0 stored this state of streaming_diloco, with whole leaves as "
            'fragments, but the optimizer splits this model differently. Pass pattern="contiguous" to '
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
        leaves, paths = stored_field(field), [field + param for param in params]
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
