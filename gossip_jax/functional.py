"""Elastic Gossip and the rules that it is compared with, as plain functions on pytrees.

This file needs only jax, so you can copy it. Write the step of one worker, and map it over W workers
with `jax.pmap`, `jax.shard_map` or `jax.vmap`, on an axis named "workers" or a tuple of axes:

    updates, opt_state = optimizer.update(jax.grad(loss)(params, batch), opt_state, params)
    partner, active = draw_pairing(jax.random.fold_in(shared_key, step), num_workers, p)
    params = elastic_exchange(params, partner, active, alpha)
    params = optax.apply_updates(params, updates)

Across devices, all workers must draw with the same key. They then agree on who communicates without
any message; workers that disagree deadlock or mix wrong values. Under `jax.vmap`, all follow worker 0's
round. On CPU devices, two exchanges in one step can deadlock: pass all arrays as one pytree.
For a communication period τ, pass `active & (step % τ == 0)`.

Below, θ_i are the parameters of worker i. Arithmetic is in float32 or wider, and results keep their
dtypes. α and p may be traced, and the rules are differentiable.

Examples:
  >>> def step(params, key):
  ...     partner, active = draw_pairing(key, num_workers=2, p=1.0)
  ...     return elastic_exchange(params, partner, active, alpha=0.25)
  >>> both_workers = jax.vmap(step, in_axes=(0, None), axis_name="workers")
  >>> both_workers(jnp.array([0.0, 4.0]), jax.random.key(0)).tolist()
  [1.0, 3.0]

References:
  S. Pramod, *Elastic Gossip*, 2018 (https://arxiv.org/abs/1812.02407)
"""

from contextlib import suppress
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax
from jax.core import Tracer
from jax.ops import segment_sum
from jax.typing import ArrayLike

__all__ = [
    "corrected_exchange",
    "corrected_update",
    "draw_pairing",
    "draw_peers",
    "easgd_exchange",
    "elastic_exchange",
    "elastic_update",
    "mean_gradient",
    "pull_exchange",
    "push_exchange",
]

type PyTree = Any  # of floating-point or complex arrays
type Axis = str | tuple[str, ...]


def draw_pairing(
    key: Array, num_workers: int, p: ArrayLike, axis_name: Axis = "workers"
) -> tuple[Array, Array]:
    """Pairs the workers at random. Each initiates with probability p; a pair is active if either does.

    It needs no worker axis. If `jax.vmap` maps W workers on `axis_name`, it draws once for all of them.

    Returns:
      `partner`, int [W], and `active`, bool [W]. If W is odd, one worker has itself and is not active.
    """
    order_key, initiates = _toss_coins(key, num_workers, p, axis_name)
    workers = jnp.arange(num_workers)
    pairs = jax.random.permutation(order_key, workers)[num_workers % 2 :].reshape(-1, 2)
    partner = workers.at[pairs].set(pairs[:, ::-1])
    return partner, (initiates | initiates[partner]) & (partner != workers)


def draw_peers(
    key: Array, num_workers: int, p: ArrayLike, axis_name: Axis = "workers"
) -> tuple[Array, Array]:
    """The thesis's draw: each worker selects any other, and contacts it with probability p.

    Returns:
      `partner`, int [W], and `active`, bool [W]. Several workers may select the same partner.
    """
    offset_key, initiates = _toss_coins(key, num_workers, p, axis_name)
    workers = jnp.arange(num_workers)
    partner = (workers + jax.random.randint(offset_key, (num_workers,), 1, num_workers)) % num_workers
    return partner, initiates & (partner != workers)


def elastic_update(params: PyTree, peer_params: PyTree, alpha: ArrayLike) -> PyTree:
    """Moves towards a peer by the moving rate α: `θ + α (θ_peer - θ)`. It needs no worker axis."""
    _check_fraction("alpha", alpha)
    params = _checked("params", params)
    return _add_scaled(params, alpha, _gaps(params, _checked("peer_params", peer_params, like=params)))


def elastic_exchange(
    params: PyTree, partner: ArrayLike, active: ArrayLike, alpha: ArrayLike, axis_name: Axis = "workers"
) -> PyTree:
    """Elastic Gossip: `θ_i + α Σ_k (θ_k - θ_i)`, over the k that i contacts or that contact i.

    With a pairing, the two workers of an active pair swap parameters and apply `elastic_update`. Both
    sides move, so the sum over workers is preserved. A worker without a contact stays bit-exact, and a
    round without any runs no collective.

    Args:
      params: this worker's parameters.
      partner: int [W], whom each worker selected. Equal on all workers.
      active: bool [W], whether each worker contacts its partner. Equal on all workers.
      alpha: the moving rate α, from 0 to 1. At 0.5, a pair averages.
      axis_name: the worker axis.
    """
    _check_fraction("alpha", alpha)
    contacts = _contacts(partner, active, axis_name)
    return _move_towards(params, contacts | contacts.T, alpha, axis_name)


def corrected_update(
    params: PyTree, correction: PyTree, pull: PyTree, gain: ArrayLike
) -> tuple[PyTree, PyTree]:
    """Applies a pull d: returns `θ + d + c'` and `c' = c + gain d`. It needs no worker axis."""
    _check_fraction("gain", gain)
    params = _checked("params", params)
    pull = _wide(_checked("pull", pull, like=params))
    correction = _add_scaled(_wide(_checked("correction", correction, like=params)), gain, pull)
    return _add_scaled(params, 1, jax.tree.map(jnp.add, pull, correction)), correction


def corrected_exchange(
    params: PyTree,
    correction: PyTree,
    partner: ArrayLike,
    active: ArrayLike,
    alpha: ArrayLike,
    gain: ArrayLike,
    axis_name: Axis = "workers",
) -> tuple[PyTree, PyTree]:
    """Corrected gossip: `corrected_update` with the pull of `elastic_exchange`. Call it at every step.

    The correction c is the control variate of ProxSkip (Mishchenko et al., 2022). It learns a worker's
    drift on non-IID data, and cancels it. If you scale the learning rate, or lower the gain, multiply
    every worker's c by the same factor. If workers leave, subtract the mean of the others' c from each,
    so that c sums to zero again.

    Args:
      params: this worker's parameters.
      correction: its c, like the parameters but in float32 or wider. Start it at zero.
      partner: as in `elastic_exchange`.
      active: as in `elastic_exchange`.
      alpha: the moving rate α.
      gain: from 0 to 1. `gj.corrected_gossip` says how to choose it.
      axis_name: the worker axis.
    """
    wide = _wide(_checked("params", params))
    pull = _gaps(wide, elastic_exchange(wide, partner, active, alpha, axis_name))
    return corrected_update(params, correction, pull, gain)


def pull_exchange(
    params: PyTree, partner: ArrayLike, active: ArrayLike, axis_name: Axis = "workers"
) -> PyTree:
    """Gossiping SGD (Jin et al., 2016), pull: an active worker moves halfway to its partner."""
    return _move_towards(params, _contacts(partner, active, axis_name), 0.5, axis_name)


def push_exchange(
    params: PyTree, partner: ArrayLike, active: ArrayLike, axis_name: Axis = "workers"
) -> PyTree:
    """Gossiping SGD, push: a worker takes the mean of itself and all workers that contact it."""
    senders = _contacts(partner, active, axis_name).T
    num_senders = senders[lax.axis_index(axis_name)].sum(dtype=float)
    return _move_towards(params, senders, 1 / (1 + num_senders), axis_name)


def easgd_exchange(
    params: PyTree, center: PyTree, active: ArrayLike, alpha: ArrayLike, axis_name: Axis = "workers"
) -> tuple[PyTree, PyTree]:
    """Synchronous EASGD (Zhang et al., 2015): returns `θ_i + α (c - θ_i)` and `c + α Σ_k (θ_k - c)`.

    Args:
      params: this worker's parameters.
      center: the centre variable c, equal on all workers. Start it at the initial parameters.
      active: a bool, equal on all workers, such as `step % τ == 0`. If false, nothing is sent or moved.
      alpha: the moving rate α. The authors use 0.9 / W; from 2 / (W + 1) on, the replicas diverge.
      axis_name: the worker axis. A single worker does not move.
    """
    _check_fraction("alpha", alpha)
    params, center = _checked("params", params), _checked("center", center, like=params)
    active = _checked_array("active", active, "bool", ()) & (_num_workers(axis_name) > 1)
    active = _rows(active, axis_name)[0]
    params = _varying(params, axis_name)

    def exchange() -> tuple[PyTree, PyTree]:
        gaps = jax.tree.map(lambda gap: jnp.where(active, gap, 0), _gaps(params, center))
        totals = jax.tree.map(lambda gap: -_sum(gap, axis_name), gaps)
        return _add_scaled(params, alpha, gaps), _add_scaled(center, alpha, totals)

    return lax.cond(_in_any_run(active), exchange, lambda: (params, center))


def mean_gradient(grads: PyTree, axis_name: Axis = "workers") -> PyTree:
    """All-reduce SGD: the mean of the workers' gradients. Call it before the optimizer."""
    grads = _checked("grads", grads)
    size = _num_workers(axis_name)
    if jax.tree.leaves(grads) and lax.axis_size(_equal_along(grads, _axes(axis_name)[0])) > 1:
        raise ValueError("jax.shard_map has summed grads already: give each worker its own parameters")
    return jax.tree.map(lambda g: (_sum(_wide(g), axis_name) / size).astype(g.dtype), grads)


def _toss_coins(key: Array, num_workers: int, p: ArrayLike, axis_name: Axis) -> tuple[Array, Array]:
    """Returns a key for choosing the partners, and bool [W]: who initiates."""
    if num_workers < 1:
        raise ValueError(f"num_workers must be at least 1; got {num_workers}")
    _check_fraction("p", p)
    with suppress(NameError):  # there is no such axis
        key = _rows(key, axis_name)[0] if lax.axis_size(axis_name) == num_workers else key
    key, coin_key = jax.random.split(key)
    return key, jax.random.bernoulli(coin_key, jnp.asarray(p, jnp.float32), (num_workers,))


def _contacts(partner: ArrayLike, active: ArrayLike, axis_name: Axis) -> Array:
    """Returns bool [W, W], whose entry [i, k] says whether worker i contacts another worker k."""
    size = _num_workers(axis_name)
    selected = _rows(_checked_array("partner", partner, "integer", (size,)), axis_name)[0]
    active = _rows(_checked_array("active", active, "bool", (size,)), axis_name)[0]
    if not isinstance(partner, Tracer) and not all(0 <= k < size for k in jax.device_get(partner)):
        raise ValueError(f"partner must hold workers from 0 to {size - 1}; got {partner}")
    return jax.nn.one_hot(selected, size, dtype=bool) & active[:, None] & ~jnp.eye(size, dtype=bool)


def _move_towards(params: PyTree, peers: Array, rate: ArrayLike, axis_name: Axis) -> PyTree:
    """Returns `θ_i + rate Σ_k (θ_k - θ_i)` on worker i, over the k for which `peers[i, k]` is true."""
    params = _checked("params", params)
    rate = jnp.asarray(rate, float)
    on_devices, in_vmap = _axes(axis_name)
    if on_devices and not in_vmap:
        return _move_by_ppermute(_varying(params, axis_name), peers, rate, on_devices)
    if lax.axis_size(on_devices) > 1:
        raise ValueError(f"{axis_name} has several workers a device: use the optax form with gj.place")
    rows = jax.tree.map(lambda leaf: _rows(leaf, axis_name), params)
    return _move_by_gather(params, rows, peers, rate, lax.axis_index(axis_name))


def _move_by_ppermute(params: PyTree, peers: Array, rate: Array, axes: tuple[str, ...]) -> PyTree:
    """Across devices, `lax.ppermute` needs its permutation at compile time, but the pairs are random.

    So W matchings are compiled: matching m swaps worker i with worker (m - i) mod W, which puts every
    pair into exactly one. A round runs only those with one of its pairs, and all their workers send.
    """
    # `ppermute` numbers the workers in the order of the mesh's axes, so renumber them in that order.
    size = len(peers)
    names = tuple(name for name in _mesh_axes() if name in axes)
    workers = jnp.arange(size)
    me = lax.axis_index(names)
    order = (
        workers.reshape(list(map(lax.axis_size, axes))).transpose(list(map(axes.index, names))).ravel()
    )
    is_peer = peers[order[None], order[(workers[:, None] - workers[None]) % size]]  # [matching, worker]
    matchings = [[(i, (m - i) % size) for i in range(size)] for m in range(size)]
    swaps = [partial(lax.ppermute, axis_name=names, perm=matching) for matching in matchings]
    # All devices of a mesh enter a `ppermute` together, also those of other runs, such as other seeds.
    runs = tuple(name for name in _mesh_axes() if name not in axes + _equal_along(peers, _mesh_axes()))
    in_use = _in_any_run(is_peer.any(axis=1))
    in_use = lax.psum(in_use, runs) > 0 if lax.axis_size(runs) > 1 else in_use

    def add_matching(m: Array, gaps: PyTree) -> PyTree:
        def swap_and_add() -> PyTree:
            added = jax.tree.map(jnp.add, gaps, _gaps(params, lax.switch(m, swaps, params)))
            return _select(is_peer[m, me], added, gaps)

        return lax.cond(in_use[m], swap_and_add, lambda: gaps)

    def exchange() -> PyTree:  # not unrolled: CPU devices could enter conditionals in different orders
        gaps = lax.fori_loop(0, size, add_matching, jax.tree.map(jnp.zeros_like, _wide(params)))
        return _select(is_peer[:, me].any(), _add_scaled(params, rate, gaps), params)

    return lax.cond(in_use.any(), exchange, lambda: params)


@jax.custom_jvp
def _move_by_gather(params: PyTree, rows: PyTree, peers: Array, rate: Array, me: Array) -> PyTree:
    """Under `jax.vmap` nothing is sent: a worker reads its peers' rows, one at a time."""
    size = len(peers)
    workers = jnp.arange(len(peers))

    def add_next_peer(_: ArrayLike, carry: tuple[ArrayLike, PyTree]) -> tuple[Array, PyTree]:
        previous, moved = carry
        k = jnp.where(peers[me] & (workers > previous), workers, size).min()
        added = _add_scaled(moved, rate, _gaps(params, jax.tree.map(lambda leaf: leaf[k], rows)))
        return k, _select(k < size, added, moved)

    first = add_next_peer(0, (-1, _wide(params)))  # a pairing needs only this gather
    _, moved = lax.fori_loop(1, peers.sum(axis=1).max(), add_next_peer, first)
    return jax.tree.map(lambda new, old: new.astype(old.dtype), moved, params)


@_move_by_gather.defjvp
def _(primals: PyTree, tangents: PyTree) -> tuple[PyTree, PyTree]:
    def move(params: PyTree, rows: PyTree, peers: Array, rate: Array, me: Array) -> PyTree:
        """The same as one sum, since a loop of traced length has no reverse-mode derivative."""
        i, k = jnp.nonzero(peers, size=2 * len(peers), fill_value=len(peers))
        gaps = jax.tree.map(lambda x: segment_sum(_gaps(x[i], x[k]), i, len(x))[me], rows)
        return _add_scaled(params, rate, gaps)

    return jax.jvp(move, primals, tangents)


def _gaps(params: PyTree, others: PyTree) -> PyTree:
    return jax.tree.map(jnp.subtract, _wide(others), _wide(params))


def _add_scaled(tree: PyTree, rate: ArrayLike, gaps: PyTree) -> PyTree:
    """Returns `tree + rate * gaps`, rounded once to the dtypes of `tree`."""

    def add(leaf: Array, gap: Array) -> Array:
        return (leaf.astype(gap.dtype) + jnp.asarray(rate, gap.dtype) * gap).astype(leaf.dtype)

    return jax.tree.map(add, tree, gaps)


def _select(flag: Array, new: PyTree, old: PyTree) -> PyTree:
    return jax.tree.map(partial(jnp.where, flag), new, old)  # a product with a mask would let NaN in


def _wide(tree: PyTree) -> PyTree:
    return jax.tree.map(lambda x: x.astype(jnp.float32) if x.dtype.itemsize < 4 else x, tree)


# The next functions hide the differences between jax.vmap, jax.pmap and jax.shard_map.


def _mesh_axes() -> tuple[str, ...]:
    return jax.sharding.get_abstract_mesh().manual_axes


def _axes(axis_name: Axis) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the worker axes across devices, and those of `jax.vmap` with more than one worker."""
    names = axis_name if isinstance(axis_name, tuple | list) else [axis_name]
    on_devices = tuple(name for name in names if name in _mesh_axes())
    return on_devices, tuple(n for n in names if n not in on_devices and lax.axis_size(n) > 1)


def _stack(value: Array, axis_name: Axis) -> Array:
    """Stacks the values of the workers that `jax.vmap` maps together. Nothing is sent."""
    stack = value[None]
    for name in reversed(_axes(axis_name)[1]):
        if _equal_along(0, _mesh_axes()):
            raise ValueError("workers under jax.vmap inside jax.shard_map need its check_vma=False")
        stack = lax.all_gather(stack, name, tiled=True)
    return stack


def _rows(value: Array, axis_name: Axis) -> Array:
    """`_stack`, for reading single rows."""
    if jax.typeof(stack := _stack(value, axis_name)).sharding.spec[0]:
        raise ValueError("the workers of jax.vmap are sharded over devices: map them by jax.shard_map")
    return stack


def _sum(value: Array, axis_name: Axis) -> Array:
    return lax.psum(_stack(value, axis_name).sum(axis=0), _axes(axis_name)[0])


@jax.custom_batching.custom_vmap
def _in_any_run(flags: Array) -> Array:
    """Under a `jax.vmap` over runs, their union: with a batched flag, `lax.cond` runs both branches."""
    return flags


_in_any_run.def_vmap(lambda _size, _is_batched, flags: (_in_any_run(flags.any(axis=0)), False))


def _varying(tree: PyTree, axis_name: Axis) -> PyTree:
    """Changes no value, but tells `jax.shard_map` that the leaves may differ between workers."""
    return jax.tree.map(lambda leaf: jnp.where(lax.axis_index(axis_name) >= 0, leaf, leaf), tree)


def _equal_along(tree: PyTree, names: tuple[str, ...]) -> tuple[str, ...]:
    """Those axes along which `jax.shard_map`, with check_vma=True, knows all leaves to be equal."""
    leaves = lax.axis_index(names), *jax.tree.leaves(tree)
    checked, *varying = (jax.typeof(leaf).manual_axis_type.varying for leaf in leaves)
    return tuple(checked.difference(*varying))


# The remaining functions check arguments, while JAX traces.


def _num_workers(axis_name: Axis) -> int:
    try:
        return lax.axis_size(axis_name)
    except NameError:
        raise ValueError(
            f"no worker axis named {axis_name!r}: call this under jax.pmap, jax.shard_map or jax.vmap, "
            f"with one axis of that name, or pass axis_name="
        ) from None


def _checked(name: str, tree: PyTree, like: PyTree = None) -> PyTree:
    def leaf(path: jax.tree_util.KeyPath, own: ArrayLike, value: ArrayLike) -> Array:
        return _checked_array(name + jax.tree_util.keystr(path), value, "floating", jnp.shape(own))

    return jax.tree.map_with_path(leaf, tree if like is None else like, tree)


def _checked_array(name: str, value: ArrayLike, kind: str, shape: tuple[int, ...]) -> Array:
    array = jnp.asarray(value)
    kinds = {"floating": jnp.inexact, "integer": jnp.integer, "bool": bool}
    if not jnp.issubdtype(array.dtype, kinds[kind]):
        raise TypeError(f"{name} must hold {kind} values; got {array.dtype}")
    if array.shape != shape:
        raise ValueError(f"{name} must have shape {shape}; got {array.shape}")
    return array


def _check_fraction(name: str, value: Any) -> None:
    if jnp.ndim(value) or not (isinstance(value, Tracer) or 0 <= float(value) <= 1):
        raise ValueError(f"{name} must be one number from 0 to 1; got {value}")
