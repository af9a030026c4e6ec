"""All-reduce with one model on each device, however many workers the device holds.

Under All-reduce, all workers have the same parameters and the same optimizer state. So these arrays
have one row for each device, and the device differentiates the mean of its workers' losses. Batches,
keys, losses and the model's state keep a row for each worker.

A batch's units are what its loss is a mean over, such as tokens. A task's `count` gives their number.
"""

import functools
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
from jax import Array, lax
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax._training.training import WorkerState
from gossip_jax._training.workers import Mapped
from gossip_jax.runner.tasks.spec import Learner
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.update import accumulation
from gossip_jax.runner.trainer.update.accumulation import Gradient, OnceAStep

_REPLICAS = axis.replica_axis_name("workers")

# The `out_axes` of a step's results: None if the workers of a device share a value, and otherwise 0.
_UPDATE_AXES = (WorkerState(params=None, opt_state=None, model_state=0), 0)
_GRADIENT_AXES = Gradient(loss=0, grads=None, units=0, values=0, model_state=0)  # pyright: ignore[reportArgumentType]


def map_workers(
    placement: gj.Placement,
    function: Callable[..., PyTree],
    in_axes: Sequence[int | None],
    donate_argnums: int,
) -> Mapped:
    """Like `Placement.map`, for a part of a step whose arrays may have one row for each device.

    Args:
      placement: where the workers run. Each device has several.
      function: either takes a `WorkerState` first, and returns one with a tally; or returns a
        `Gradient`.
      in_axes: for each argument, 0 if it is stacked, and None if all workers share it.
      donate_argnums: the argument whose buffers may be reused for the results.
    """

    def on_device(*arguments: PyTree) -> PyTree:
        values = []
        axes = []
        for argument, in_axis in zip(arguments, in_axes, strict=True):
            if in_axis is None:
                values.append(argument)
                axes.append(None)
            else:  # An array with a single row belongs to all workers of the device, and is not mapped.
                values.append(jax.tree.map(lambda rows: rows[0] if len(rows) == 1 else rows, argument))
                axes.append(jax.tree.map(lambda rows: None if len(rows) == 1 else 0, argument))
        out_axes = _UPDATE_AXES if isinstance(arguments[0], WorkerState) else _GRADIENT_AXES
        count = placement.workers_per_device
        results = jax.vmap(function, tuple(axes), out_axes, _REPLICAS, axis_size=count)(*values)
        return jax.tree.map(_as_rows, out_axes, results, is_leaf=lambda out_axis: out_axis is None)

    return layout.over_devices(placement, on_device, in_axes, donate_argnums)


def _as_rows(out_axis: int | None, result: PyTree) -> PyTree:
    """Gives a result that the workers of a device share a single row. The others have rows already."""
    return layout.as_row(result) if out_axis is None else result


def for_each_worker(placement: gj.Placement, stacked: PyTree) -> PyTree:
    """Gives each worker a copy of its device's row of stacked arrays."""

    def repeated(rows: PyTree) -> PyTree:
        count = placement.workers_per_device
        return jax.tree.map(lambda row: jnp.broadcast_to(row, (count, *row.shape[1:])), rows)

    if not jax.tree.leaves(stacked):
        return stacked
    return layout.over_devices(placement, repeated, [0])(stacked)


def of_micro_batch(
    learner: Learner,
    micro_batches: int,
    params: PyTree,
    model_state: PyTree,
    batch: PyTree,
    key: Array,
    index: Array | int,
    once_a_step: OnceAStep,
    *,
    weighs_workers: bool,
) -> Gradient:
    """Returns a worker's result for a micro-batch, with `grads` averaged over the device's workers.

    The arguments are those of `accumulation.of_micro_batch`, which runs micro-batch `index` of `batch`.
    With `weighs_workers`, each worker is weighted by the units of its batch.
    """
    # `backward` replaces the learner's gradient, so `worker_loss` runs only a forward pass.
    forward = learner._replace(backward=functools.partial(_without_gradient, learner))

    def worker_loss(
        params: PyTree, model_state: PyTree, batch: PyTree, key: Array
    ) -> tuple[Array, Gradient]:
        result = accumulation.of_micro_batch(
            forward, micro_batches, params, model_state, batch, key, index, once_a_step
        )
        if learner.count is None or not weighs_workers:
            return result.loss, result
        units = learner.count(batch)
        weight = accumulation.ratio(units, mean_on_device(units))
        return accumulation.scaled(result.loss, weight), result

    # Under the worker axis, `jax.grad` would compute a separate gradient for each worker. So the
    # workers' inputs are stacked, and mapped again inside the function that is differentiated.
    workers = axis.bound("workers")
    inputs = jax.tree.map(lambda leaf: axis.stack_replicas(leaf, workers), (model_state, batch, key))

    def mean_loss(params: PyTree) -> tuple[Array, Gradient]:
        losses, results = jax.vmap(functools.partial(worker_loss, params), axis_name=_REPLICAS)(*inputs)
        return losses.mean(), results

    with jax.named_scope("gradient"):
        grads, results = jax.grad(mean_loss, has_aux=True)(params)
    if results.units is not None:  # a mean over nothing may be NaN
        has_units = (results.units > 0).any()
        grads = jax.tree.map(lambda leaf: jnp.where(has_units, leaf, 0), grads)
    if micro_batches > 1:
        grads = jax.tree.map(lambda leaf: leaf.astype(accumulation.wide_dtype(leaf)), grads)
    worker_result = jax.tree.map(lambda leaf: leaf[lax.axis_index(_REPLICAS)], results)
    return worker_result._replace(grads=grads)


def _without_gradient(
    learner: Learner, params: PyTree, model_state: PyTree, batch: PyTree, key: Array
) -> tuple[PyTree, None]:
    """Returns `((loss, aux), None)`, which is the result of `jax.value_and_grad` without the gradient.

    The loss of a batch without units is discarded, but a NaN in it would still reach the gradient. So
    such a worker computes on the inputs of a worker that has units.
    """
    inputs = (model_state, batch, key)
    if learner.count is not None:
        units = learner.count(batch)
        fullest = lax.all_gather(units, _REPLICAS).argmax()
        donor = jnp.where(units > 0, lax.axis_index(_REPLICAS), fullest.astype(jnp.int32))
        inputs = jax.tree.map(lambda leaf: lax.all_gather(leaf, _REPLICAS)[donor], inputs)
    return learner.loss(params, *inputs), None


def mean_on_device(scalar: Array) -> Array:
    """Returns the mean of a scalar over the workers of this device."""
    return lax.pmean(scalar, _REPLICAS)


def as_one_worker[Result](function: Callable[[], Result]) -> Result:
    """Calls a function once for the workers of this device, as if the device had a single worker.

    The axis within the device is bound again with size 1, so collectives only combine the devices.
    """
    results = jax.vmap(function, in_axes=None, axis_name=_REPLICAS, axis_size=1)()
    return layout.first_row(results)
