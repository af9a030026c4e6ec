"""Weighted sums between the workers of one device on a dense graph, as one matrix product.

The R workers of the device are the rows of each leaf's stack. The product multiplies that stack by the
[R, R] matrix of the weights, in which entry [i, k] is the weight that receiver i gives to source k.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jaxtyping import Float

from gossip_jax._base import _finite, axis, wire
from gossip_jax.exchange._conditional import in_any_run
from gossip_jax.exchange._fold import MAX_UNROLLED_ROUTES
from gossip_jax.exchange._local import Contacts, Term
from gossip_jax.schedules.rounds import Round

_PRODUCT_SPEEDUP = 24  # a product does about so many multiplications in the time of one gathered term
# All sums are computed at this scale, so that differences and their weighted sums do not overflow.
# `weighted_sums` divides by it at the end, which is exact for a power of two.
_SCALE = 0.25


def is_dense(round: Round) -> bool:
    """Returns whether a round uses so many edges of one connected graph that a product is faster.

    Equal replicas must stay exactly equal. A product ensures that only if all rows are equal (see
    `_centred`). So it does not suit a graph of several components, each of which may agree on another
    value.
    """
    graph = round.graph
    if round.peer is not None:  # in such a round, each worker picks at most one peer
        return False
    # `round.num_routes` is the range of how many routes may be in use. It must be all, unless silent.
    possible_counts = set(round.num_routes) - {0}
    if possible_counts != {graph.num_routes}:
        return False
    if graph.num_routes <= MAX_UNROLLED_ROUTES:  # XLA fuses a few routes into one pass over the rows
        return False
    mean_degree = graph.receives.sum() / graph.num_workers
    return bool(mean_degree > max(2, graph.num_workers / _PRODUCT_SPEEDUP)) and graph.is_connected


def weighted_sums(
    stacks: list[Array],
    contacts: Contacts,
    term: Term,
    wire_dtype: np.dtype | None,
    of_differences: bool,
) -> list[Array]:
    """Returns the sum of each receiver's terms for every leaf, [R, ...], in float32 or wider.

    Args:
      stacks: the values of each leaf, [R, ...].
      contacts: the edges.
      term: `(mine, theirs, weight) -> array`, what an edge adds. It runs only if a value is not finite.
      wire_dtype: the dtype to whose precision `term` rounds the values.
      of_differences: whether a term is `weight * (theirs - mine)`, or else `weight * theirs`.
    """
    num_rows = len(stacks[0])
    # This changes no value. It makes the derivative with respect to a weight of 0 vanish, as in `term`.
    weight = jnp.where(contacts.weight != 0, contacts.weight, 0)
    matrix = jnp.zeros((num_rows, num_rows), weight.dtype)
    matrix = matrix.at[contacts.receiver, contacts.source].add(weight)

    def products(stacks: list[Array], matrix: Array) -> list[Array]:
        values = [wire.at_least_float32(wire.round_to(stack, wire_dtype)) for stack in stacks]
        if not of_differences:  # entries of `-inf` or `finfo.min` (masks) count as 0
            return [_product(matrix, _SCALE * _finite.without_masks(stack)) for stack in values]
        samples = _sample_rows(matrix)
        # Σ_k w_ik (x_k - x_i) is row i of this matrix times x.
        laplacian = matrix - jnp.diag(matrix.sum(axis=1))
        return [_product(laplacian, _centred(stack, samples)) for stack in values]

    @jax.custom_jvp
    def repaired(stacks: list[Array], matrix: Array) -> list[Array]:
        return _recompute_if_nonfinite(products(stacks, matrix), stacks, matrix, term)

    # The repair is a while loop, which has no reverse-mode derivative, so the derivative skips it.
    repaired.defjvp(functools.partial(jax.jvp, products))
    return [scaled / _SCALE for scaled in repaired(stacks, matrix)]


def _product(matrix: Float[Array, "R R"], stack: Array) -> Array:
    return jnp.tensordot(matrix.astype(stack.dtype), stack, 1, precision=lax.Precision.HIGHEST)


def _sample_rows(matrix: Float[Array, "R R"]) -> Array:
    """Returns the rows from which `_centred` picks its centre, as three indices.

    They are the first, the middle and the last of the workers that receive anything.
    """
    receivers_so_far = jnp.cumsum((matrix != 0).any(axis=1))
    num_receivers = receivers_so_far[-1]
    ordinals = jnp.stack([jnp.ones_like(num_receivers), (num_receivers + 1) // 2, num_receivers])
    # The n-th receiver is the first row at which the running count reaches n.
    return jax.vmap(lambda ordinal: jnp.argmax(receivers_so_far >= ordinal))(ordinals)


@axis.per_leaf
def _centred(stack: Array, samples: Array) -> Array:
    """Subtracts the same vector, the centre, from every row, and multiplies the result by `_SCALE`.

    That changes no difference between rows, but makes the product exactly 0 where the rows agree, and
    its rounding error small where they nearly do. Each entry of the centre is the smallest in magnitude
    among the rows `samples`, so that a diverging worker costs the others no precision.
    """
    centre, *others = lax.stop_gradient(stack[samples])
    for other in others:
        centre = lax.select(jnp.abs(other) < jnp.abs(centre), other, centre)
    centre = jnp.broadcast_to(centre, stack.shape)
    # Parameters may hold a constant mask of -inf, and -inf minus -inf would be NaN.
    is_mask = (jnp.abs(centre) == jnp.inf) & (stack == centre)
    return lax.select(is_mask, jnp.zeros_like(stack), _SCALE * stack - _SCALE * centre)


def _recompute_if_nonfinite(
    sums: list[Array], stacks: list[Array], matrix: Float[Array, "R R"], term: Term
) -> list[Array]:
    """Computes the sums again, term by term, if a non-finite value has spread through a product.

    `0 * NaN` is NaN, so such a value reaches every row of a product, and it is enough to check the
    first. The loop adds the terms of one source to all receivers at a time, and has no iterations if
    all is finite. Both `sums` and the result are multiplied by `_SCALE`.
    """
    are_finite = jnp.stack([jnp.isfinite(scaled[0]).all() for scaled in sums]).all()

    @axis.per_leaf
    def add(scaled: Array, stack: Array, source: Array, weights: Array, are_finite: Array) -> Array:
        terms = jax.vmap(term, (0, None, 0))(stack, stack[source], _SCALE * weights)
        # The first iteration discards the result of the product.
        partial_sum = jnp.where(source == 0, 0, scaled) + terms.astype(scaled.dtype)
        # Under a `vmap` over runs, the loop also executes for the runs whose sums are finite.
        return jnp.where(are_finite, scaled, partial_sum)

    def add_source(source: Array, sums: list[Array]) -> list[Array]:
        # Without the barrier, XLA hoists work out of the loop, where every step would pay for it.
        held_stacks, source = lax.optimization_barrier((stacks, source))
        return [
            add(scaled, stack, source, matrix[:, source], are_finite)
            for scaled, stack in zip(sums, held_stacks, strict=True)
        ]

    num_sources = jnp.where(in_any_run(~are_finite), len(matrix), 0)
    return lax.fori_loop(0, num_sources, add_source, sums)
