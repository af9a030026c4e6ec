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

Below, θ_i are the parameters of worker i, α is the moving rate, and p is the communication probability.
Arithmetic is in float32 or wider, and results keep their dtypes. α and p may be traced, and the rules
are differentiable. The rules come first in this file, and the code that moves arrays follows them.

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

    This function needs no worker axis. If `jax.vmap` maps W workers on `axis_name`, it draws once for
    all of them.

    Returns:
      `partner`, int [W], and `active`, bool [W]. If W is odd, one worker is its own partner, and is not
      active.
    """
    order_key, initiates = _draw_initiators(key, num_workers, p, axis_name)
    workers = jnp.arange(num_workers)
    shuffled = jax.random.permutation(order_key, workers)
    num_unpaired = num_workers % 2
    pairs = shuffled[num_unpaired:].reshape(-1, 2)
    partner = workers.at[pairs].set(pairs[:, ::-1])
    active = (initiates | initiates[partner]) & (partner != workers)
    return partner, active


def draw_peers(
    key: Array, num_workers: int, p: ArrayLike, axis_name: Axis = "workers"
) -> tuple[Array, Array]:
    """Draws peers as in the thesis: each worker selects any other, and contacts it with probability p.

    Returns:
      `partner`, int [W], and `active`, bool [W]. Several workers may select the same partner.
    """
    offset_key, initiates = _draw_initiators(key, num_workers, p, axis_name)
    workers = jnp.arange(num_workers)
    offsets = jax.random.randint(offset_key, (num_workers,), minval=1, maxval=num_workers)
    partner = (workers + offsets) % num_workers
    active = initiates & (partner != workers)
    return partner, active


def elastic_update(params: PyTree, peer_params: PyTree, alpha: ArrayLike) -> PyTree:
    """Moves towards a peer by the moving rate α: `θ + α (θ_peer - θ)`. It needs no worker axis."""
    _check_fraction("alpha", alpha)
    params = _checked("params", params)
    peer_params = _checked("peer_params", peer_params, like=params)
    return _add_scaled(params, alpha, _subtract(peer_params, params))


def elastic_exchange(
    params: PyTree, partner: ArrayLike, active: ArrayLike, alpha: ArrayLike, axis_name: Axis = "workers"
) -> PyTree:
    """Elastic Gossip: `θ_i + α Σ_k (θ_k - θ_i)`, over the k that i contacts or that contact i.

    With a pairing, the two workers of an active pair swap parameters and apply `elastic_update`. Both
    sides move, so the sum over workers is preserved. A worker without a contact keeps its parameters
    bit-exact, and a round without contacts runs no collective.

    Args:
      params: this worker's parameters.
      partner: int [W], whom each worker selected. Equal on all workers.
      active: bool [W], whether each worker contacts its partner. Equal on all workers.
      alpha: the moving rate α, from 0 to 1. At 0.5, a pair averages.
      axis_name: the worker axis.
    """
    _check_fraction("alpha", alpha)
    contacts = _contacts(partner, active, axis_name)
    peers = contacts | contacts.T  # both sides of a contact move, whichever initiated it
    return _move_towards(params, peers, alpha, axis_name)


def corrected_update(
    params: PyTree, correction: PyTree, pull: PyTree, gain: ArrayLike
) -> tuple[PyTree, PyTree]:
    """Applies one step of corrected gossip, given the pull. It needs no worker axis.

    The *pull* d is the move that an exchange asks for, and c is the correction for the worker's drift.
    Returns the new parameters `θ + d + c'`, and the new correction `c' = c + gain d`.
    """
    _check_fraction("gain", gain)
    params = _checked("params", params)
    pull = _widen(_checked("pull", pull, like=params))
    correction = _widen(_checked("correction", correction, like=params))
    new_correction = _add_scaled(correction, gain, pull)
    change = jax.tree.map(jnp.add, pull, new_correction)
    return _add_scaled(params, 1, change), new_correction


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
      correction: this worker's c, shaped like the parameters, in float32 or wider. Start it at zero.
      partner: int [W], whom each worker selected. Equal on all workers.
      active: bool [W], whether each worker contacts its partner. Equal on all workers.
      alpha: the moving rate α.
      gain: from 0 to 1. `gj.corrected_gossip` says how to choose it.
      axis_name: the worker axis.
    """
    before = _widen(_checked("params", params))
    after = elastic_exchange(before, partner, active, alpha, axis_name)
    pull = _subtract(after, before)
    return corrected_update(params, correction, pull, gain)


def pull_exchange(
    params: PyTree, partner: ArrayLike, active: ArrayLike, axis_name: Axis = "workers"
) -> PyTree:
    """Gossiping SGD (Jin et al., 2016), pull: an active worker moves halfway to its partner."""
    contacts = _contacts(partner, active, axis_name)
    return _move_towards(params, contacts, 0.5, axis_name)


def push_exchange(
    params: PyTree, partner: ArrayLike, active: ArrayLike, axis_name: Axis = "workers"
) -> PyTree:
    """Gossiping SGD, push: a worker takes the mean of itself and all workers that contact it."""
    senders = _contacts(partner, active, axis_name).T  # entry [i, k]: whether k contacts i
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
    params = _checked("params", params)
    center = _checked("center", center, like=params)
    active = _checked_array("active", active, "bool", ()) & (_num_workers(axis_name) > 1)
    active = _of_first_worker(active, axis_name)
    params = _mark_varying(params, axis_name)

    def exchange() -> tuple[PyTree, PyTree]:
        to_center = _subtract(center, params)  # c - θ_i
        # An inactive run must not move: under a `jax.vmap` over runs, such as seeds, it takes this
        # branch too if another run is active.
        to_center = jax.tree.map(lambda gap: jnp.where(active, gap, 0), to_center)
        to_workers = jax.tree.map(lambda gap: -_sum_over_workers(gap, axis_name), to_center)
        return _add_scaled(params, alpha, to_center), _add_scaled(center, alpha, to_workers)

    return lax.cond(_in_any_run(active), exchange, lambda: (params, center))


def mean_gradient(grads: PyTree, axis_name: Axis = "workers") -> PyTree:
    """All-reduce SGD: the mean of the workers' gradients. Call it before the optimizer."""
    grads = _checked("grads", grads)
    num_workers = _num_workers(axis_name)
    device_axes, _ = _split_axes(axis_name)
    # `jax.shard_map` sums the gradient of parameters that the devices share. It is then replicated.
    if jax.tree.leaves(grads) and lax.axis_size(_replicated_axes(grads, device_axes)) > 1:
        raise ValueError("jax.shard_map has summed grads already: give each worker its own parameters")

    def mean(grad: Array) -> Array:
        total = _sum_over_workers(_widen(grad), axis_name)
        return (total / num_workers).astype(grad.dtype)

    return jax.tree.map(mean, grads)


# The next functions decide who communicates, and move parameters between the workers.


def _draw_initiators(
    key: Array, num_workers: int, p: ArrayLike, axis_name: Axis
) -> tuple[Array, Array]:
    """Returns a key for choosing the partners, and bool [W]: which workers initiate a contact."""
    if num_workers < 1:
        raise ValueError(f"num_workers must be at least 1; got {num_workers}")
    _check_fraction("p", p)
    with suppress(NameError):  # raised if there is no worker axis, which a draw does not need
        if lax.axis_size(axis_name) == num_workers:
            key = _of_first_worker(key, axis_name)
    partner_key, coin_key = jax.random.split(key)
    initiates = jax.random.bernoulli(coin_key, jnp.asarray(p, jnp.float32), (num_workers,))
    return partner_key, initiates


def _contacts(partner: ArrayLike, active: ArrayLike, axis_name: Axis) -> Array:
    """Returns bool [W, W], whose entry [i, k] says whether worker i contacts another worker k."""
    num_workers = _num_workers(axis_name)
    selected = _checked_array("partner", partner, "integer", (num_workers,))
    selected = _of_first_worker(selected, axis_name)
    active = _checked_array("active", active, "bool", (num_workers,))
    active = _of_first_worker(active, axis_name)
    if not isinstance(partner, Tracer) and not all(
        0 <= k < num_workers for k in jax.device_get(partner)
    ):
        raise ValueError(f"partner must hold workers from 0 to {num_workers - 1}; got {partner}")
    contacts = jax.nn.one_hot(selected, num_workers, dtype=bool) & active[:, None]
    return contacts & ~jnp.eye(num_workers, dtype=bool)  # no worker contacts itself


def _move_towards(params: PyTree, peers: Array, rate: ArrayLike, axis_name: Axis) -> PyTree:
    """Returns `θ_i + rate Σ_k (θ_k - θ_i)` on worker i, over the k for which `peers[i, k]` is true."""
    params = _checked("params", params)
    rate = jnp.asarray(rate, float)
    device_axes, vmap_axes = _split_axes(axis_name)
    if device_axes and not vmap_axes:
        return _move_by_ppermute(_mark_varying(params, axis_name), peers, rate, device_axes)
    if lax.axis_size(device_axes) > 1:
        raise ValueError(f"{axis_name} has several workers a device: use the optax form with gj.place")
    replicas = jax.tree.map(lambda leaf: _stack_for_indexing(leaf, axis_name), params)
    return _move_by_gather(params, replicas, peers, rate, lax.axis_index(axis_name))


def _move_by_ppermute(params: PyTree, peers: Array, rate: Array, axes: tuple[str, ...]) -> PyTree:
    """Implements `_move_towards` for one worker on each device. `peers` is bool [W, W].

    `lax.ppermute` needs its permutation at compile time, but the pairs are random. So W matchings are
    compiled: matching m swaps worker i with worker (m - i) mod W, which puts every pair into exactly
    one matching. A round runs only the matchings that hold one of its pairs. In those, all workers
    send, and a worker ignores what it receives unless the sender is its peer.
    """
    num_workers = len(peers)
    workers = jnp.arange(num_workers)

    # `ppermute` numbers the workers in the order of the mesh's axes, which may differ from the order
    # in `axes`. This function numbers them as `ppermute` does; `index_in_peers` converts back.
    mesh_axes = _mesh_axes()
    ordered_axes = tuple(name for name in mesh_axes if name in axes)
    me = lax.axis_index(ordered_axes)
    grid = workers.reshape([lax.axis_size(name) for name in axes])
    index_in_peers = grid.transpose([axes.index(name) for name in ordered_axes]).ravel()

    # `is_peer[m, i]` says whether worker i moves towards the worker that matching m gives it.
    receivers = index_in_peers[None]
    senders = index_in_peers[(workers[:, None] - workers[None]) % num_workers]
    is_peer = peers[receivers, senders]

    swaps = []
    for m in range(num_workers):
        matching = [(i, (m - i) % num_workers) for i in range(num_workers)]
        swaps.append(partial(lax.ppermute, axis_name=ordered_axes, perm=matching))

    # All devices of a mesh enter a `ppermute` together, also those of other runs, such as other seeds.
    # So a matching is in use if any run needs it. `run_axes` are the mesh's other axes along which
    # `peers` may differ.
    run_axes = tuple(
        name for name in mesh_axes if name not in axes + _replicated_axes(peers, mesh_axes)
    )
    in_use = _in_any_run(is_peer.any(axis=1))
    if lax.axis_size(run_axes) > 1:
        in_use = lax.psum(in_use, run_axes) > 0

    def add_matching(m: Array, gaps: PyTree) -> PyTree:
        def swap_and_add() -> PyTree:
            received = lax.switch(m, swaps, params)
            added = jax.tree.map(jnp.add, gaps, _subtract(received, params))
            return _select(is_peer[m, me], added, gaps)

        return lax.cond(in_use[m], swap_and_add, lambda: gaps)

    def exchange() -> PyTree:
        zeros = jax.tree.map(jnp.zeros_like, _widen(params))
        # If this loop were unrolled, CPU devices could enter its conditionals in different orders.
        gaps = lax.fori_loop(0, num_workers, add_matching, zeros)  # Σ_k (θ_k - θ_i)
        has_peer = is_peer[:, me].any()
        return _select(has_peer, _add_scaled(params, rate, gaps), params)

    return lax.cond(in_use.any(), exchange, lambda: params)


@jax.custom_jvp
def _move_by_gather(params: PyTree, replicas: PyTree, peers: Array, rate: Array, me: Array) -> PyTree:
    """Implements `_move_towards` under `jax.vmap`, where nothing is sent.

    `replicas` holds the parameters of all workers, as leaves [W, ...]. Worker `me` reads the rows of
    its peers, one at a time.
    """
    num_workers = len(peers)
    workers = jnp.arange(num_workers)

    def add_next_peer(_: ArrayLike, carry: tuple[ArrayLike, PyTree]) -> tuple[Array, PyTree]:
        previous_peer, moved = carry
        is_remaining = peers[me] & (workers > previous_peer)
        peer = jnp.where(is_remaining, workers, num_workers).min()  # W if no peer remains
        peer_params = jax.tree.map(lambda leaf: leaf[peer], replicas)
        added = _add_scaled(moved, rate, _subtract(peer_params, params))
        return peer, _select(peer < num_workers, added, moved)

    # The first peer is read outside the loop, which a pairing then never enters. -1 precedes all peers.
    carry = add_next_peer(0, (-1, _widen(params)))
    max_peers = peers.sum(axis=1).max()
    _, moved = lax.fori_loop(1, max_peers, add_next_peer, carry)
    return jax.tree.map(lambda new, old: new.astype(old.dtype), moved, params)


@_move_by_gather.defjvp
def _move_by_gather_jvp(primals: PyTree, tangents: PyTree) -> tuple[PyTree, PyTree]:
    """Differentiates the move as one sum, since a loop of traced length has no reverse mode."""

    def move(params: PyTree, replicas: PyTree, peers: Array, rate: Array, me: Array) -> PyTree:
        num_workers = len(peers)
        # Worker i[n] moves towards worker k[n]. There are at most 2 W such moves, since each worker
        # initiates at most one contact, which moves at most two workers. The unused entries are out of
        # range, so `segment_sum` drops them.
        i, k = jnp.nonzero(peers, size=2 * num_workers, fill_value=num_workers)

        def sum_gaps(rows: Array) -> Array:
            mine = rows[i]
            theirs = rows[k]
            return segment_sum(_subtract(theirs, mine), i, len(rows))[me]

        return _add_scaled(params, rate, jax.tree.map(sum_gaps, replicas))

    return jax.jvp(move, primals, tangents)


# The next functions are arithmetic on pytrees.


def _subtract(tree: PyTree, other: PyTree) -> PyTree:
    """Returns `tree - other`, in float32 or wider."""
    return jax.tree.map(jnp.subtract, _widen(tree), _widen(other))


def _add_scaled(tree: PyTree, rate: ArrayLike, gaps: PyTree) -> PyTree:
    """Returns `tree + rate * gaps`, rounded once to the dtypes of `tree`."""

    def add(leaf: Array, gap: Array) -> Array:
        return (leaf.astype(gap.dtype) + jnp.asarray(rate, gap.dtype) * gap).astype(leaf.dtype)

    return jax.tree.map(add, tree, gaps)


def _select(flag: Array, new: PyTree, old: PyTree) -> PyTree:
    """Returns `new` if the flag is set, and otherwise `old`. A product with a mask would let NaN in."""
    return jax.tree.map(partial(jnp.where, flag), new, old)


def _widen(tree: PyTree) -> PyTree:
    """Converts the leaves that are narrower than float32 to float32."""
    return jax.tree.map(
        lambda leaf: leaf.astype(jnp.float32) if leaf.dtype.itemsize < 4 else leaf, tree
    )


# The next functions hide the differences between jax.vmap, jax.pmap and jax.shard_map.


def _mesh_axes() -> tuple[str, ...]:
    """Returns the names of the axes that `jax.pmap` or `jax.shard_map` maps over devices."""
    return jax.sharding.get_abstract_mesh().manual_axes


def _split_axes(axis_name: Axis) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the worker axes across devices, and those of `jax.vmap` with more than one worker."""
    names = axis_name if isinstance(axis_name, tuple | list) else [axis_name]
    device_axes = tuple(name for name in names if name in _mesh_axes())
    vmap_axes = tuple(name for name in names if name not in device_axes and lax.axis_size(name) > 1)
    return device_axes, vmap_axes


def _stack(value: Array, axis_name: Axis) -> Array:
    """Stacks the values of the workers that `jax.vmap` maps together. Nothing is sent."""
    stack = value[None]
    _, vmap_axes = _split_axes(axis_name)
    for name in reversed(vmap_axes):
        # This detects `jax.shard_map` with check_vma=True: only there is a constant known to be
        # replicated.
        if _replicated_axes(0, _mesh_axes()):
            raise ValueError("workers under jax.vmap inside jax.shard_map need its check_vma=False")
        stack = lax.all_gather(stack, name, tiled=True)
    return stack


def _stack_for_indexing(value: Array, axis_name: Axis) -> Array:
    """Stacks the workers' values. Raises ValueError if the rows are sharded, and cannot be indexed."""
    stack = _stack(value, axis_name)
    if jax.typeof(stack).sharding.spec[0]:
        raise ValueError("the workers of jax.vmap are sharded over devices: map them by jax.shard_map")
    return stack


def _of_first_worker(value: Array, axis_name: Axis) -> Array:
    """Returns worker 0's value under `jax.vmap`. Across devices, each worker keeps its value."""
    return _stack_for_indexing(value, axis_name)[0]


def _sum_over_workers(value: Array, axis_name: Axis) -> Array:
    device_axes, _ = _split_axes(axis_name)
    return lax.psum(_stack(value, axis_name).sum(axis=0), device_axes)


@jax.custom_batching.custom_vmap
def _in_any_run(flags: Array) -> Array:
    """Returns the flags; under a `jax.vmap` over runs, such as seeds, whether any run sets each flag.

    The result is not batched. With a batched predicate, `lax.cond` would always run both branches.
    """
    return flags


@_in_any_run.def_vmap
def _in_any_run_vmap(_size: int, _is_batched: PyTree, flags: Array) -> tuple[Array, bool]:
    # The recursive call serves an enclosing `jax.vmap`. False says that the result is not batched.
    return _in_any_run(flags.any(axis=0)), False


def _mark_varying(tree: PyTree, axis_name: Axis) -> PyTree:
    """Changes no value, but tells `jax.shard_map` that the leaves may differ between workers."""
    # The condition is always true. It only makes each leaf depend on the worker's index.
    return jax.tree.map(lambda leaf: jnp.where(lax.axis_index(axis_name) >= 0, leaf, leaf), tree)


def _replicated_axes(tree: PyTree, names: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the axes among `names` along which `jax.shard_map` knows all leaves to be equal.

    It knows that only with check_vma=True. Otherwise no value is typed as varying, not even an axis
    index, and the result is empty.
    """
    tracked = jax.typeof(lax.axis_index(names)).manual_axis_type.varying
    varying = [jax.typeof(leaf).manual_axis_type.varying for leaf in jax.tree.leaves(tree)]
    return tuple(tracked.difference(*varying))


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
    """Converts the leaves to arrays, and checks that they are real or complex floats.

    If `like` is given, they must also have its shapes. `name` names the argument in an error.
    """

    def check_leaf(path: jax.tree_util.KeyPath, template: ArrayLike, leaf: ArrayLike) -> Array:
        return _checked_array(name + jax.tree_util.keystr(path), leaf, "floating", jnp.shape(template))

    templates = tree if like is None else like
    return jax.tree.map_with_path(check_leaf, templates, tree)


def _checked_array(name: str, value: ArrayLike, kind: str, shape: tuple[int, ...]) -> Array:
    array = jnp.asarray(value)
    kinds = {"floating": jnp.inexact, "integer": jnp.integer, "bool": bool}
    if not jnp.issubdtype(array.dtype, kinds[kind]):
        raise TypeError(f"{name} must hold {kind} values; got {array.dtype}")
    if array.shape != shape:
        raise ValueError(f"{name} must have shape {shape}; got {array.shape}")
    return array


def _check_fraction(name: str, value: Any) -> None:
    """Raises ValueError unless the value is a scalar from 0 to 1. A traced scalar always passes."""
    if jnp.ndim(value) or not (isinstance(value, Tracer) or 0 <= float(value) <= 1):
        raise ValueError(f"{name} must be one number from 0 to 1; got {value}")
