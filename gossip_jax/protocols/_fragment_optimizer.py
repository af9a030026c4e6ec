"""An outer optimizer that steps one fragment at a time, and always sees the parameters' whole tree.

Its state has the structure of the outer optimizer's own. Arrays that mirror a parameter, such as a
momentum, are stored once, and each fragment changes only its pieces of them. Every other array, such as
a step count, has a copy for each fragment, along a new last axis.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array

from gossip_jax.protocols._fragments import Piece
from gossip_jax.protocols._outer import outer_update


def init(outer: optax.GradientTransformation, params: Any, num_fragments: int) -> Any:
    """Returns the initial state."""
    state = outer.init(params)
    leaves, structure = jax.tree.flatten(state)
    return structure.unflatten(
        jnp.stack([leaf] * num_fragments, axis=-1) if mirrored is None else leaf
        for leaf, mirrored in zip(leaves, _mirrored_parameters(state, params), strict=True)
    )


def step(
    outer: optax.GradientTransformation,
    fragment: int,
    pieces: Sequence[Piece],
    gradients: Sequence[Array],
    state: Any,
    params: Any,
) -> tuple[list[Array], Any]:
    """Steps one fragment. The outer gradient is zero elsewhere, and XLA drops the work done there.

    Args:
      outer: the outer optimizer.
      fragment: the fragment's number.
      pieces: its pieces.
      gradients: the outer gradient of each piece.
      state: from `init` or an earlier step.
      params: the outer parameters.

    Returns:
      The new outer parameters of each piece, and the new state.
    """
    mirrored = _mirrored_parameters(jax.eval_shape(outer.init, params), params)
    stored, structure = jax.tree.flatten(state)
    own = [leaf[..., fragment] if i is None else leaf for leaf, i in zip(stored, mirrored, strict=True)]
    padded, params_structure = jax.tree.flatten(jax.tree.map(jnp.zeros_like, params))
    for piece, gradient in zip(pieces, gradients, strict=True):
        padded[piece.leaf] = piece.replace(padded[piece.leaf], gradient)
    new_params, new_state = outer_update(
        outer, params_structure.unflatten(padded), structure.unflatten(own), params
    )
    by_leaf = {piece.leaf: piece for piece in pieces}

    def store(old: Array, new: Array, index: int | None) -> Array:
        if index is None:
            return old.at[..., fragment].set(new)
        piece = by_leaf.get(index)
        return old if piece is None else piece.replace(old, piece.select(new))

    new_leaves = jax.tree.leaves(new_params)
    state = structure.unflatten(map(store, stored, jax.tree.leaves(new_state), mirrored))
    return [piece.select(new_leaves[piece.leaf]) for piece in pieces], state


def _mirrored_parameters(state: Any, params: Any) -> list[int | None]:
    """Returns, for each leaf of an optimizer state, the index of the parameter that it mirrors."""

    def is_masked(node: Any) -> bool:
        return isinstance(node, optax.MaskedNode)

    slots, structure = jax.tree.flatten(params, is_leaf=is_masked)

    def is_like_params(node: Any) -> bool:
        return jax.tree.structure(node, is_leaf=is_masked) == structure

    found: list[int | None] = []
    for node in jax.tree.leaves(state, is_leaf=is_like_params):
        if not is_like_params(node):
            found.append(None)
            continue
        index = 0
        for leaf, param in zip(jax.tree.leaves(node, is_leaf=is_masked), slots, strict=True):
            if not is_masked(leaf):
                is_mirror = not is_masked(param) and jnp.shape(leaf) == jnp.shape(param)
                found.append(index if is_mirror else None)
            index += not is_masked(param)
    return found
