"""Defines one worker's training step and its parts, as pure functions.

`steps/` compiles them, so they run only while JAX traces. `Step.on_batch` is the place to start.

A batch's units are what its loss is a mean over, such as tokens. A task's `count` gives their number.
A traced setting, such as the learning rate, is an argument of the programs, and is not compiled in.
"""

import dataclasses
import enum
import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array, lax
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax import exchange
from gossip_jax._base import axis, checks, keys
from gossip_jax._base.keys import Purpose
from gossip_jax._training import training
from gossip_jax._training.absence import skip_inactive
from gossip_jax._training.training import WorkerState
from gossip_jax.protocols._outer import equal_starts
from gossip_jax.protocols.corrected_gossip import faded
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.config.user_protocol import OwnSpec
from gossip_jax.runner.tasks.spec import Learner
from gossip_jax.runner.tasks.user.adapter import OWN
from gossip_jax.runner.trainer.devices.resident import batch_at
from gossip_jax.runner.trainer.tracing import products
from gossip_jax.runner.trainer.update import (
    accumulation,
    measurements,
    one_model,
    optimizer,
    optimizer_needs,
    shared_state,
)
from gossip_jax.runner.trainer.update.accumulation import Gradient, OnceAStep
from gossip_jax.runner.trainer.update.measurements import Infinite, is_healthy
from gossip_jax.runner.trainer.update.optimizer import GRADIENTS_ONLY, Inputs, Optimizer, Usage
from gossip_jax.runner.util import retracing
from gossip_jax.schedules.rounds import silent_round
from gossip_jax.spec import Protocol, _accumulation
from gossip_jax.spec._protocol import Correcting, Turns

# The argument `traced` of a program holds the traced settings, and also these two keys.
WORKERS = "workers"  # int32 [W]: the original IDs of the program's workers, if some are missing
FROZEN = "frozen"  # the task's frozen parameters, if it has any

Traced = dict[str, PyTree]


class Column(enum.IntEnum):
    """The index of each quantity that a step measures. The values of `Program.measured` follow."""

    LOSS = 0  # of the batches of all workers, if their gradients are averaged by their counts
    UNITS = 1  # the task's `count` of the worker's batch; 0 without one
    OWN_LOSS = 2  # of the worker's batch
    STEPS = 3  # 1; in a step that the worker skips, all columns are 0
    LARGEST_LOSS = 4  # OWN_LOSS again; a tally stores its maximum instead of its sum


class Tally(NamedTuple):
    """The measurements that a worker accumulates while it trains."""

    totals: Array  # float32: the sum of each `Column` and of each other measurement over the steps
    first_nonfinite: Array | np.ndarray | None = None  # int32: the step, or 0; None unless checked
    infinite: Infinite | None = None  # the arrays that may hold infinities, if the state is checked


class Shared(NamedTuple):
    """What all workers know about a block of K consecutive steps."""

    rounds: gj.Round  # [K]
    absent: Array | None  # bool [K, W]: who skips which step; None if nobody can
    key: Array  # the run's key
    settings: Traced  # the run's traced settings
    common: Traced  # `WORKERS` and `FROZEN`, which runs that train together share
    varying: Traced | None = None  # float32 [K] of each traced setting that changes from step to step

    def traced_at(self, index: Array) -> Traced:
        """Returns all `traced` arguments, with the values of one step."""
        return self.common | self.settings | _at_step(self.varying or {}, index)


OVER_RUNS = Shared(rounds=0, absent=0, key=0, settings=0, common=None, varying=0)  # pyright: ignore[reportArgumentType]
"""The `in_axes` with which `vmap` maps a `Shared` over a group of runs."""


class SeparateState(NamedTuple):
    """The protocol's state, if exchanges run in a program of their own, as with `--overlap`."""

    state: PyTree
    correction: PyTree  # the result of the last exchange; None without --overlap


class Trained(NamedTuple):
    """The optimizer's state, if the model is not the point at which gradients are taken.

    `WorkerState.params` is always the model, so scoring and exporting need no optimizer.
    """

    params: PyTree
    state: PyTree


def trained_params(state: WorkerState) -> PyTree:
    """Returns the point at which gradients are taken."""
    return state.opt_state.params if isinstance(state.opt_state, Trained) else state.params


@dataclasses.dataclass(frozen=True)
class Step:
    """The functions of a step. `batches` are a block of several steps, and `index` selects one.

    Attributes:
      config: the settings that are compiled in.
      learner: `(frozen, step=1) -> Learner`, the task's functions with these frozen parameters.
      updates_per_epoch: the length of an epoch, for the learning-rate schedule.
      usage: how to call the task's optimizer, and its wrapper, such as `optax.contrib.schedule_free`.
      values: the names of the additional values that the loss returns, sorted.
      shared: the indices of the leaves of the model state that are averaged with the gradients.
      once_a_step: the leaves of the model state that micro-batches do not advance.
      holds_one_model: whether the workers of a device share their parameters. See `one_model`.
      orders_products: whether programs with collectives compute matrix products in a fixed order.
    """

    config: Resolved
    learner: Callable[..., Learner]
    updates_per_epoch: int
    usage: Usage = GRADIENTS_ONLY
    values: tuple[str, ...] = ()
    shared: tuple[int, ...] = ()
    once_a_step: OnceAStep = OnceAStep()  # noqa: RUF009
    holds_one_model: bool = False
    orders_products: bool = False

    @functools.cached_property
    def _parts(self) -> tuple[optax.ScalarOrSchedule, Protocol]:
        """The learning rate and the protocol, with placeholders for the traced settings."""
        return self.parts(optimizer.placeholders(self.config))

    @property
    def turns(self) -> Turns | None:
        """The steps at which the protocol exchanges, or None if its rounds decide that.

        The period is a placeholder. `RunSpec.turns` has a run's true period.
        """
        _, protocol = self._parts
        return protocol.turns

    @property
    def correcting(self) -> Correcting | None:
        """The functions of a protocol that corrects every step, as corrected gossip does; else None."""
        _, protocol = self._parts
        return protocol.correcting

    @functools.cached_property
    def averages_until(self) -> float:
        """The last step at which the workers average their gradients: 0 if never, inf if always."""
        if self.config.spec.name == "post_local_sgd" and self.config.spec.has("start"):
            return self.config["start"]
        return math.inf if self.config.spec.averages_gradients else 0

    @property
    def sums_until(self) -> float:
        """The last step at which gradients are all-reduced, for counting the traffic.

        Unlike `averages_until`, it also recognises a built-in protocol from a user's factory.
        """
        _, protocol = self._parts
        name, arguments = protocol.origin or ("", {})  # of the built-in factory that made it, if any
        if name == "all_reduce":
            return math.inf
        if name == "post_local_sgd" and arguments.get("start"):
            return arguments["start"]
        return self.averages_until

    @property
    def needs_only_mean_gradient(self) -> bool:
        """Whether this is All-reduce, and nothing reads, rounds or sums a single worker's gradient."""
        config = self.config
        if config.communication.protocol != "all_reduce":
            return False
        # `usage.calls` is not empty if the optimizer evaluates the loss or the gradient again.
        if config["wire_dtype"] or config.training.layer_metrics or self.usage.calls:
            return False
        return self._multi_steps_updates(1) is None

    def portable(self, function: Callable[..., PyTree]) -> Callable[..., PyTree]:
        """Returns a function with collectives in a form that compiles equally in all processes."""
        return products.in_fixed_order(function) if self.orders_products else function

    def exchanged(self, params: PyTree) -> PyTree:
        """Returns the shapes of what the protocol exchanges in a step, given those of the parameters.

        If the optimizer computes further gradients, as SAM does, and the protocol averages gradients,
        the result is a tuple with the shapes of each gradient.
        """
        if self.usage.is_around:  # The protocol is inside the wrapper, and gets what that passes on.
            rate, _ = self._parts
            params = optimizer_needs.inside_wrapper(self.config, rate, params)
        num_extra_gradients = self.usage.calls.count("grad_fn")
        if num_extra_gradients and self.config.spec.averages_gradients:
            return (params,) * (1 + num_extra_gradients)
        return params

    def shared_leaves(self, model_state: PyTree) -> shared_state.Leaves:
        """Returns the arrays of a model state that are averaged with the gradients."""
        leaves = jax.tree.leaves(model_state)
        return {index: leaves[index] for index in self.shared}

    def completes_gradient(self, steps: np.ndarray) -> np.ndarray:
        """Returns whether All-reduce sends at each step. `optax.MultiSteps` makes it skip some."""
        _, protocol = self._parts
        # A user's protocol is chained in front of the optimizer, so it sends at every step.
        is_chained = type(protocol) is Protocol and protocol.place == "before"
        update_steps = None if is_chained else self._multi_steps_updates(int(steps.max()))
        if update_steps is None:
            return np.ones(steps.shape, bool)
        return np.isin(steps, update_steps)

    def num_gradients(self, steps: int) -> int:
        """Returns how often All-reduce would send in a run's first steps."""
        update_steps = self._multi_steps_updates(steps)
        if update_steps is None:
            return steps
        return int((update_steps <= steps).sum())

    def _multi_steps_updates(self, count: int) -> np.ndarray | None:
        """Returns the first `count` steps at which the task's `optax.MultiSteps` updates.

        Returns None if the optimizer is no `optax.MultiSteps`, or if the task has a wrapper.
        """
        is_built_in = self.config.optimization.optimizer != OWN
        has_wrapper = self.usage.accepted_by_wrapper is not None
        if is_built_in or has_wrapper:
            return None
        rate, _ = self._parts
        local = optimizer.local_optimizer(self.config, rate, self.usage)
        multi_steps = _accumulation.as_multi_steps(local)
        if multi_steps is None:
            return None
        with retracing.anew():
            lengths = jax.vmap(multi_steps._every_k_schedule)(np.arange(count, dtype=np.int32))
        return np.cumsum(np.asarray(lengths, np.int64))

    def update_variants(self, rounds: gj.Round, is_group: bool) -> dict[str, range | None]:
        """Returns the variants of `update` to compile for these rounds, by name.

        The value is the possible numbers of routes in the variant's rounds, or None if it is silent.
        """
        counts = rounds.num_routes
        if self.config.has_separate_exchanges:  # The exchanges have a program of their own.
            return {"silent": None}
        if self.turns is not None:  # The step's number decides, whatever routes its round has.
            return {"silent": None, "exchange": counts}
        if not self.config.spec.needs_schedule or 0 not in counts:
            return {"exchange": counts}
        if len(counts) == 1:
            return {"silent": None}
        # A single run launches "exchange" only for a round with a route, so the count 0 is left out. A
        # group launches it if any of its runs communicates, and the others may be silent then.
        return {"silent": None, "exchange": counts if is_group else counts[1:]}

    def init(self, params: PyTree, model_state: PyTree, traced: Traced) -> WorkerState:
        """Returns the state before the first step."""

        def join(local: optax.GradientTransformation, protocol: Protocol) -> Optimizer:
            """Joins the two for initialisation only: the update does nothing."""
            joined = optimizer.decentralised(self.config, _with_widened_state(local), protocol)
            return Optimizer(joined.init, lambda updates, state, *_, **__: (updates, state))

        # These are dummies for optax's extra arguments, such as `value` and `value_fn`.
        inputs = optimizer_needs.stand_ins(jnp.zeros((), self.usage.value_dtype or float))
        full_optimizer = self._optimizer(traced, None, inputs, join)
        with equal_starts():  # The replicas are equal, so a protocol's `init` need not send anything.
            if self.usage.is_around:  # `join` does not see a wrapper that goes around the protocol.
                full_optimizer = _with_widened_state(full_optimizer)
            state: PyTree = full_optimizer.init(params)
        if self.usage.evaluated is not None:  # The model is computed from the optimizer's state.
            model_of = functools.partial(optimizer.eval_params, self.config, self.usage)
            jax.eval_shape(model_of, params, state)  # A faulty `eval_params` fails before training.
            state = Trained(jax.tree.map(jnp.copy, params), state)
        if self.config.has_separate_exchanges:
            correction = optax.tree.zeros_like(params) if self.config.communication.overlap else None
            # The state is that of a chain: the local optimizer's, and then the protocol's.
            state = state[0], SeparateState(state=state[1], correction=correction)
        return WorkerState(params, state, model_state)

    def parts(
        self, traced: Traced, key: Array | None = None
    ) -> tuple[optax.ScalarOrSchedule, Protocol]:
        """Returns the learning rate and the protocol."""
        settings = _settings(traced)
        return optimizer.make_parts(self.config, settings, self.updates_per_epoch, key, self.usage)

    @retracing.anew()
    def on_batch(
        self,
        traced: Traced,
        run_key: Array,
        state: WorkerState,
        batch: PyTree,
        round: gj.Round,
        key: Array,
    ) -> tuple[WorkerState, Array]:
        """Computes a batch's gradient and applies it. Returns the state and the step's `Column`s.

        All workers share `run_key`, which the protocol gets. `key` is for the loss of this worker and
        step.
        """
        learner = self.learner(traced.get(FROZEN), round.step)

        def gradient_at(params: PyTree) -> Gradient:
            of_micro_batch = functools.partial(self._of_micro_batch, learner, params, batch, key)
            micro_batches = self.config.training.accumulate
            return accumulation.of_batch(of_micro_batch, micro_batches, params, state.model_state)

        gradient = gradient_at(trained_params(state))
        return self._apply(
            traced, run_key, state, gradient, round, is_silent=False, gradient_at=gradient_at
        )

    def take_step(
        self, state: WorkerState, tally: Tally, batches: PyTree, shared: Shared, index: Array
    ) -> tuple[WorkerState, Tally]:
        """Takes one step of a block, gradient and update together, and adds it to the tally."""
        update = functools.partial(self.on_batch, shared.traced_at(index), shared.key)
        # The update gets a branch for each route, so that transfers overlap with computation. On a CPU
        # they do not overlap, and the branches would copy the state. A user's protocol must get the
        # round as it was drawn.
        is_user_protocol = isinstance(self.config.spec, OwnSpec)
        if axis.bound("workers").devices is not None and not (axis.is_on_cpu() or is_user_protocol):
            update = training.by_route(update)
        batch = batch_at(batches, index)
        round = _at_step(shared.rounds, index)
        return _update_and_tally(self.portable(update), state, tally, batch, round=round, shared=shared)

    def take_steps(
        self,
        state: WorkerState,
        tally: Tally,
        batches: PyTree,
        shared: Shared,
        start: Array,
        stop: Array,
    ) -> tuple[WorkerState, Tally]:
        """Takes the steps of a block from `start` to before `stop`, in a compiled loop."""

        def body(index: Array, carry: tuple[WorkerState, Tally]) -> tuple[WorkerState, Tally]:
            return self.take_step(*carry, batches, shared, index)

        return lax.fori_loop(start, stop, body, (state, tally))

    def no_gradient(self, state: WorkerState, shared: Shared) -> Gradient:
        """Returns a zero gradient, to which those of a step's micro-batches are added."""
        learner = self.learner(shared.common.get(FROZEN))
        return Gradient.zero(learner, state.params, state.model_state, len(self.values))

    def gradient(
        self,
        total: Gradient | None,
        state: WorkerState,
        batches: PyTree,
        shared: Shared,
        index: Array,
        micro_batch: Array,
    ) -> Gradient:
        """Returns a micro-batch's gradient, added to `total` unless that is None."""
        workers = axis.bound("workers")
        backward = self.backward
        # An absent worker that is alone on its device computes nothing. With several workers on a
        # device, `vmap` would run both branches of the conditional.
        if self.config.communication.participation < 1 and workers.replicas is None:
            assert shared.absent is not None
            backward = functools.partial(_zeros_if, shared.absent[index, workers.worker()], backward)
        params = trained_params(state)
        model_state = state.model_state if total is None else total.model_state
        gradient = backward(params, model_state, batches, workers.worker(), shared, index, micro_batch)
        return gradient if total is None else total.plus(gradient)

    def backward(
        self,
        params: PyTree,
        model_state: PyTree,
        batches: PyTree,
        position: Array,
        shared: Shared,
        index: Array,
        micro_batch: Array,
    ) -> Gradient:
        """Returns a micro-batch's gradient for the worker at a `position`.

        It needs no worker axis, unless the device holds one model.
        """
        step = shared.rounds.step[index]
        learner = self.learner(shared.common.get(FROZEN), step)
        key = keys.derive(shared.key, Purpose.MODEL, step, _worker_id(shared, position))
        batch = batch_at(batches, index)
        return self._of_micro_batch(learner, params, batch, key, model_state, micro_batch)

    def _of_micro_batch(
        self,
        learner: Learner,
        params: PyTree,
        batch: PyTree,
        key: Array,
        model_state: PyTree,
        index: Array | int,
    ) -> Gradient:
        micro_batches = self.config.training.accumulate
        arguments = (learner, micro_batches, params, model_state, batch, key, index, self.once_a_step)
        if self.holds_one_model:
            # `plain_task` is False only in runs of earlier releases.
            return one_model.of_micro_batch(*arguments, weighs_workers=self.config.data.plain_task)
        return accumulation.of_micro_batch(*arguments)

    def update(
        self,
        state: WorkerState,
        tally: Tally,
        gradient: Gradient,
        shared: Shared,
        index: Array,
        *,
        counts: range | None,
    ) -> tuple[WorkerState, Tally]:
        """Applies a gradient. `counts` are the possible numbers of routes; None in a silent step."""
        round = _at_step(shared.rounds, index)
        # A silent step gets a round without the run's graph, so that all graphs share its program. A
        # user's protocol gets the round that was drawn, with 0 as its only count of routes: `range(1)`.
        if counts is None and not isinstance(self.config.spec, OwnSpec):
            round = silent_round(round.num_workers, round.step)
        else:
            round = round.replace(num_routes=counts or range(1))

        def apply(state: WorkerState, gradient: Gradient, round: gj.Round, key: Array):
            traced = shared.traced_at(index)
            return self._apply(traced, shared.key, state, gradient, round, is_silent=counts is None)

        update = apply if counts is None else self.portable(apply)
        return _update_and_tally(update, state, tally, gradient, round=round, shared=shared)

    @retracing.anew()
    def exchange(
        self,
        snapshot: PyTree,
        state: PyTree,
        round: gj.Round,
        weights: Array | None,
        is_at_once: Array,
        key: Array,
        traced: Traced,
    ) -> tuple[PyTree, PyTree]:
        """Runs one of the protocol's exchanges outside the steps, on a snapshot of the parameters.

        Returns:
          The result and the protocol's new state. For corrected gossip, the result is the *pull*: the
          change that moves this worker towards its peers. With `--overlap` it is a change to add later,
          unless the exchange `is_at_once`. Otherwise it is the new parameters.
        """
        _, protocol = self.parts(traced, key)
        if protocol.correcting is not None:
            # The protocol needs the exact pull, which adding it to the parameters would round.
            zeros = optax.tree.zeros_like(snapshot)
            update = protocol.correcting.gossip.update
            return update(zeros, state, snapshot, round=round, worker_weights=weights)
        exchanged, state = gj.overlap.exchange(protocol, snapshot, state, round, weights)
        if not self.config.communication.overlap:
            return exchanged, state
        correction = gj.overlap.correction(snapshot, exchanged)
        return optax.tree.where(is_at_once, exchanged, correction), state

    @retracing.anew()
    def learn(self, state: PyTree, pull: PyTree, weight: Array, step: Array, traced: Traced) -> PyTree:
        """Returns the state of corrected gossip, with its correction updated by an exchange's pull."""
        _, protocol = self.parts(traced)
        correcting = protocol.correcting
        assert correcting is not None
        return correcting.learn(state, pull, step, weight)

    def gradient_norms(self, grads: PyTree) -> dict[str, Array]:
        """Returns the gradient's norms that `--layer-metrics` records; none without that flag."""
        if not self.config.training.layer_metrics:
            return {}
        return measurements.gradient_norms(grads, self.config.task.stacked(grads))

    def _apply(
        self,
        traced: Traced,
        run_key: Array,
        state: WorkerState,
        gradient: Gradient,
        round: gj.Round,
        is_silent: bool,
        gradient_at: Callable[[PyTree], Gradient] | None = None,
    ) -> tuple[WorkerState, Array]:
        """Applies the optimizer and the protocol, and returns the state and the step's `Column`s.

        `gradient_at` evaluates the batch at other parameters, for an optimizer that calls the loss.
        """
        params = trained_params(state)
        norms = self.gradient_norms(gradient.grads).values()
        pooled = gradient
        weight = None
        if not is_silent:
            pooled, weight = self._pooled(gradient, round)
            if self.shared:
                model_state = self._with_shared_mean(pooled.model_state, weight, round)
                pooled = pooled._replace(model_state=model_state)
        if self.holds_one_model and weight is not None:  # The gradient is that of the whole device.
            weight = one_model.mean_on_device(weight)

        def weighted(grads: PyTree) -> PyTree:
            if weight is not None:
                grads = accumulation.scaled(grads, weight)
            return optax.tree.cast_like(grads, params)

        # `inputs` are optax's extra arguments. Without `gradient_at`, their functions remain dummies.
        value = pooled.loss.astype(self.usage.value_dtype or float)
        inputs = dict(optimizer_needs.stand_ins(value))
        if gradient_at is not None:

            def value_fn(params: PyTree) -> Array:
                return gradient_at(params).loss.astype(value.dtype)

            def grad_fn(params: PyTree, _: int) -> PyTree:
                grads = weighted(gradient_at(params).grads)
                if not self.config.spec.averages_gradients:
                    return grads
                wire_dtype = checks.wire_dtype("train", self.config["wire_dtype"])
                return exchange.mean(grads, "workers", wire_dtype)

            inputs.update(value_fn=value_fn, obj_fn=value_fn, grad_fn=grad_fn)

        def join(local: optax.GradientTransformation, protocol: Protocol) -> Optimizer:
            if self.config.has_separate_exchanges:
                return optax.chain(local, _between_exchanges(protocol))
            if is_silent and protocol.turns is not None:  # `idle` has the same state, and no exchange.
                return gj.decentralise(local, protocol.turns.idle, explicit_rounds=True)
            return optimizer.decentralised(self.config, local, protocol)

        full_optimizer = self._optimizer(traced, run_key, inputs, join, round.step)
        opt_state = state.opt_state.state if isinstance(state.opt_state, Trained) else state.opt_state
        with jax.named_scope("optimizer"):
            grads = weighted(pooled.grads)
            update = functools.partial(
                gj.apply_gradients, full_optimizer, grads, opt_state, params, round=round
            )
            new_params, opt_state = (
                one_model.as_one_worker(update) if self.holds_one_model else update()
            )
        if isinstance(state.opt_state, Trained):
            model = optimizer.eval_params(self.config, self.usage, new_params, opt_state)
            new_state = WorkerState(model, Trained(new_params, opt_state), pooled.model_state)
        else:
            new_state = WorkerState(new_params, opt_state, pooled.model_state)

        units = 0 if gradient.units is None else gradient.units
        # The first entries are in the order of `Column`.
        columns: list[Array | int] = [pooled.loss, units, gradient.loss, 1, gradient.loss]
        if pooled.values is not None:
            columns.append(pooled.values)
        columns.extend(norms)
        return new_state, jnp.hstack([jnp.asarray(column, jnp.float32) for column in columns])

    def _pooled(self, gradient: Gradient, round: gj.Round) -> tuple[Gradient, Array | None]:
        """Weights the workers, so that averaged gradients equal one gradient on all their batches.

        Returns:
          The gradient with the loss and values of all workers' batches, and the weight of this worker's
          `grads` in the mean. The weight is None if all count equally. The gradient stays as it is if
          the workers never average, or if no units are counted and the optimizer reads no loss.
        """
        # Runs of earlier releases, in which `plain_task` is False, weight all workers equally.
        # `value_dtype` is None unless the optimizer reads the loss.
        is_counted = gradient.units is not None and self.config.data.plain_task
        if not self.averages_until or not (is_counted or self.usage.value_dtype):
            return gradient, None
        units = gradient.units if is_counted else jnp.float32(1)
        assert units is not None
        totals = units, accumulation.scaled((gradient.loss, gradient.values), units)
        mean_units, sums = self._if_averaged(
            round, _mean_over_workers, exchange.varying(totals, "workers")
        )
        (loss, values), weight = accumulation.ratio((sums, units), mean_units)
        weight = jnp.where(mean_units > 0, weight, 1)  # A step without units averages the state too.
        pooled = gradient._replace(loss=loss, values=values)
        return pooled, (weight if is_counted else None)

    def _with_shared_mean(self, model_state: PyTree, weight: Array | None, round: gj.Round) -> PyTree:
        """Averages the `shared` leaves of a model state, with the weights of the workers' gradients.

        Counters and flags take their maximum. A worker of weight 0 only receives.
        """
        factor = jnp.float32(1) if weight is None else weight

        def combined(leaves: shared_state.Leaves) -> shared_state.Leaves:
            return shared_state.combined(
                leaves,
                factor > 0,
                lambda values: _mean_over_workers(accumulation.scaled(values, factor)),
            )

        worker_leaves = exchange.varying(self.shared_leaves(model_state), "workers")
        means = exchange.varying(self._if_averaged(round, combined, worker_leaves), "workers")
        return shared_state.replaced(model_state, means)

    def _if_averaged(self, round: gj.Round, change: Callable[[PyTree], PyTree], tree: PyTree) -> PyTree:
        """Returns `change(tree)` at a step at which gradients are averaged, and otherwise the tree."""
        if self.averages_until == math.inf:
            return change(tree)
        return exchange.when(round.step <= self.averages_until, change, tree, "workers")

    def _optimizer(
        self,
        traced: Traced,
        key: Array | None,
        inputs: Inputs,
        join: optimizer.Join,
        step: Array | None = None,
    ) -> Optimizer:
        return optimizer.make_optimizer(
            self.config,
            _settings(traced),
            self.updates_per_epoch,
            key=key,
            usage=self.usage,
            inputs=inputs,
            join=join,
            step=step,
        )


def _between_exchanges(protocol: Protocol) -> optax.GradientTransformation:
    """Returns the part of a protocol that runs in each step, if its exchanges run outside the steps."""
    correcting = protocol.correcting
    if correcting is None:
        return optax.identity()

    def update(updates: PyTree, state: PyTree, params: PyTree = None, **extra: PyTree) -> PyTree:
        return correcting.correct(updates, state, extra["round"].step), state

    return Optimizer(protocol.init, update)


def _mean_over_workers(tree: PyTree) -> PyTree:
    return exchange.mean(tree, "workers")


def _settings(traced: Traced) -> Traced:
    return {name: value for name, value in traced.items() if name not in (WORKERS, FROZEN)}


def _with_widened_state(transformation: optax.GradientTransformation) -> Optimizer:
    """Initialises the state in the dtypes that steps give it, which may be wider than 16-bit params."""
    transformation = optax.with_extra_args_support(transformation)

    def cast_like(old: Array, new: jax.ShapeDtypeStruct) -> Array:
        return old if jnp.result_type(old) == new.dtype else jnp.asarray(old, new.dtype)

    def init(params: PyTree) -> PyTree:
        state = transformation.init(params)
        if all(leaf.dtype.itemsize >= 4 for leaf in jax.tree.leaves(params)):
            return state
        update = functools.partial(transformation.update, round=silent_round(1, 1))
        for _ in range(2):  # one part may widen another in the next step
            _, after = jax.eval_shape(update, params, state, params)
            state = jax.tree.map(cast_like, state, after)
        return state

    return Optimizer(init, transformation.update)


def _update_and_tally(
    update: training.Update,
    state: WorkerState,
    tally: Tally,
    batch_or_gradient: PyTree,
    round: gj.Round,
    shared: Shared,
) -> tuple[WorkerState, Tally]:
    """Runs an update unless the worker skips the step, and adds its measurements to the tally.

    `update` is `(state, batch_or_gradient, round, key) -> (state, measurements)`.
    """
    key = keys.derive(shared.key, Purpose.MODEL, round.step, _worker_id(shared, axis.worker_index()))
    if shared.absent is not None:
        update = skip_inactive(update, shared.absent, shared.rounds.step[0])
        gains = (shared.varying or {}).get("gain")
        if gains is not None:
            # Corrected gossip shrinks its correction when the gain falls. A worker that skips the step
            # must do so too, so that the sum of the corrections stays zero.
            state = faded(state, gains[round.step - shared.rounds.step[0]])
    state, measured = update(state, batch_or_gradient, round, key)
    tally = tally._replace(totals=_add_measurements(tally.totals, measured))
    first_nonfinite = tally.first_nonfinite
    if first_nonfinite is not None:
        is_first = (first_nonfinite == 0) & ~is_healthy(state, tally.infinite or Infinite())
        tally = tally._replace(first_nonfinite=jnp.where(is_first, round.step, first_nonfinite))
    return state, tally


def _add_measurements(totals: Array, measured: Array) -> Array:
    """Adds a step's measurements to the totals, except for the largest loss, which is a maximum.

    Before a worker's first step and in a skipped step, one of the two losses is a placeholder of 0, so
    there the sum is correct too.
    """
    is_largest = np.arange(len(totals)) == Column.LARGEST_LOSS
    have_steps = (totals[Column.STEPS] > 0) & (measured[Column.STEPS] > 0)
    return jnp.where(is_largest & have_steps, jnp.maximum(totals, measured), totals + measured)


def _zeros_if(is_skipped: Array, function: Callable[..., PyTree], *arguments: PyTree) -> PyTree:
    """Returns the result of a function, or zeros without computing it if it `is_skipped`."""
    zeros = jax.tree.map(jnp.zeros_like, jax.eval_shape(function, *arguments))
    varying = functools.partial(exchange.varying, axis_name="workers")
    return lax.cond(is_skipped, lambda: varying(zeros), lambda: varying(function(*arguments)))


def _worker_id(shared: Shared, position: Array) -> Array:
    """Returns the ID from which the keys of the worker at a position on the axis are derived."""
    return shared.common[WORKERS][position] if WORKERS in shared.common else position


def _at_step(tree: PyTree, index: Array) -> PyTree:
    return jax.tree.map(lambda leaf: leaf[index], tree)
