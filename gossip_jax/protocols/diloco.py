"""DiLoCo (Douillard et al., 2023, https://arxiv.org/abs/2311.08105): local SGD with an outer optimizer.

every τ steps:  φ ← outer(φ, (1/W) Σ_k (φ - θ_k - u_k)),    θ_i ← φ

φ are the outer parameters, which all workers share. θ_k are worker k's parameters, and u_k its update.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Key

from gossip_jax import exchange
from gossip_jax._base import checks, keys
from gossip_jax._base._typing import PyTree
from gossip_jax.compression import Compressor
from gossip_jax.protocols._compressed import (
    COMPRESSION,
    check_compressor,
    compressed_mean,
    compression_options,
    make_compressor,
)
from gossip_jax.protocols._outer import (
    SGD_DEFAULTS,
    float32_copy,
    float32_shapes,
    outer_update,
    periodic,
)
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import WIRE_DTYPE, Option, Spec, communication_period
from gossip_jax.spec._protocol import Protocol, built_in


class OuterState(NamedTuple):
    """State of `diloco` and `slowmo`; equal on all workers."""

    params: PyTree  # the outer parameters φ: the parameters' structure, in float32 or wider
    optimizer: PyTree  # the outer optimizer's state


class CompressedOuterState(NamedTuple):
    """State of `diloco` with a compressor."""

    params: PyTree  # the outer parameters φ, equal on all workers
    optimizer: PyTree  # the outer optimizer's state, equal on all workers
    error: PyTree  # this worker's error-feedback buffer, like `params`


def nesterov(learning_rate: float = 0.7, momentum: float = 0.9) -> optax.GradientTransformation:
    """Returns the outer optimizer of the DiLoCo paper: SGD with Nesterov momentum."""
    has_momentum = checks.is_set(momentum)  # with a momentum of 0, optax would still keep a buffer
    return optax.sgd(learning_rate, momentum if has_momentum else None, nesterov=has_momentum)


@built_in
def diloco(
    outer: optax.GradientTransformation | None = None,
    period: int = 500,
    axis_name: str = "workers",
    wire_dtype: Any = None,
    compressor: Compressor | None = None,
    key: Key[Array, ""] | None = None,
) -> Protocol:
    """DiLoCo: every τ steps, an outer optimizer takes the workers' mean change as its gradient.

    If `round.step % τ == 0`, the outer gradient is the mean over workers of `Δ = φ - θ`, where θ are
    the parameters after the local step. The outer optimizer updates the outer parameters φ with it, and
    all workers continue from φ. The local optimizer's state is not averaged. This sends one all-reduce
    of the parameters every τ steps, and stores two more copies of them: φ and the outer momentum.

    With `optax.sgd(1.0)` as the outer optimizer this is `local_sgd`, and with
    `optax.sgd(α, momentum=β)` it is `slowmo`. Even a single worker trains differently than with the
    local optimizer alone: φ follows θ as in Lookahead.

    Args:
      outer: any optax optimizer. Its schedules count outer steps, not local ones. Default: SGD with
        learning rate 0.7 and Nesterov momentum 0.9.
      period: the communication period τ, 1 or more.
      axis_name: the worker axis.
      wire_dtype: "bfloat16" or "float16", to round Δ and its mean to that dtype and halve the bytes.
      compressor: a compressor from `gj.compression` for Δ, such as `quantise_std(4)`. With error
        feedback: what it leaves out is stored, in one more copy of the parameters, and added to the
        next Δ. Messages go to all workers, so they save bytes only if compressed by more than W / 2.
      key: the key of random compressors, equal on all workers. Default: `gj.keys.run_key(0)`.

    Returns:
      A protocol that goes after the optimizer and needs no communication schedule. Its state is an
      `OuterState`, or a `CompressedOuterState`. All replicas must start equal, unless `init` runs
      under the worker axis: φ then starts as worker 0's parameters.

    Raises:
      ValueError: τ is out of range, or `wire_dtype` is not supported or combined with a compressor. In
        `update`: `params` or `round` is missing, or the round is for another number of workers.
      TypeError: `outer` is not an optimizer, or `compressor` not a `Compressor`. In `update`: a
        parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.diloco(optax.sgd(0.25), period=1))
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 0.0]), jnp.array([2.0, 6.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # 0.25 of the mean change
      [-0.5, -0.5]

    References:
      Douillard et al., *DiLoCo: Distributed Low-Communication Training of Language Models*, 2023
      (https://arxiv.org/abs/2311.08105)
    """
    mean = OuterMean("diloco", axis_name, wire_dtype, compressor, key)
    protocol = outer_mean("diloco", nesterov() if outer is None else outer, period, axis_name, mean)
    protocol.allows_weights = True
    protocol.allows_sampling = True
    return protocol


def outer_mean(
    owner: str,
    outer: optax.GradientTransformation,
    period: int,
    axis_name: str,
    mean: OuterMean | None = None,
    extra_args: tuple[str, ...] = (),
) -> Protocol:
    """Creates a protocol that steps an outer optimizer on the workers' mean change, every τ steps.

    Args:
      owner: the protocol's public name, for error messages.
      outer: the outer optimizer.
      period: τ.
      axis_name: the worker axis.
      mean: averages the outer gradients. Default: an uncompressed all-reduce.
      extra_args: the extra arguments of `update` that are passed on to the outer optimizer.
    """
    check_outer(owner, outer)
    average = OuterMean(owner, axis_name) if mean is None else mean

    def init(params: PyTree) -> OuterState | CompressedOuterState:
        start = float32_copy(params)
        state = OuterState(start, outer.init(start))
        error = average.init_error(start)
        return state if error is None else CompressedOuterState(*state, error)

    def mean_gradient(change: PyTree, state: PyTree, round: Round) -> tuple[PyTree, PyTree]:
        """Returns the mean outer gradient and the new state. `change` is this worker's `θ - φ`."""
        local_gradient = jax.tree.map(jnp.negative, change)
        gradient, error = average(local_gradient, getattr(state, "error", None), round)
        if error is not None:
            state = state._replace(error=error)
        return gradient, state

    def outer_step(
        gradient: PyTree, state: PyTree, round: Round, **update_args: Any
    ) -> tuple[PyTree, PyTree]:
        outer_args = {name: update_args[name] for name in extra_args if name in update_args}
        params, optimizer = outer_update(outer, gradient, state.optimizer, state.params, **outer_args)
        return params, state._replace(params=params, optimizer=optimizer)

    return periodic(owner, period, axis_name, init, mean_gradient, has_outer=True, finish=outer_step)


def check_outer(owner: str, outer: Any) -> None:
    """Raises TypeError unless `outer` is an optax optimizer."""
    if not isinstance(outer, optax.GradientTransformation):
        raise TypeError(
            f"{owner}: outer must be an optax optimizer, such as optax.sgd(0.7, momentum=0.9); got "
            f"{outer!r}"
        )


class OuterMean:
    """Averages outer gradients over workers.

    Raises:
      ValueError: `wire_dtype` is not supported, or is combined with a compressor.
      TypeError: `compressor` is not a `Compressor`.
    """

    def __init__(
        self,
        owner: str,
        axis_name: str = "workers",
        wire_dtype: Any = None,
        compressor: Compressor | None = None,
        key: Array | None = None,
    ):
        self._wire_dtype = checks.wire_dtype(owner, wire_dtype)
        self._axis_name = axis_name
        self._compressor = compressor
        self._key = key
        if compressor is not None:
            check_compressor(owner, compressor)
            if wire_dtype is not None:
                raise ValueError(
                    f"{owner}: a compressor has its own message format, so wire_dtype has no effect; "
                    f"pass only one of them"
                )

    def init_error(self, params: PyTree) -> PyTree:
        """Returns the error-feedback buffer for float32 parameters, or None without a compressor."""
        return None if self._compressor is None else jax.tree.map(jnp.zeros_like, params)

    def __call__(self, gradient: PyTree, error: Any, round: Round) -> tuple[PyTree, PyTree]:
        """Returns the mean outer gradient, and the new `error` buffer or None without a compressor."""
        if self._compressor is None:
            return exchange.mean(gradient, self._axis_name, self._wire_dtype), None
        corrected = jax.tree.map(jnp.add, gradient, error)
        key = keys.for_compression(round.step, self._key)
        return compressed_mean(self._compressor, corrected, key, self._axis_name)

    def count_traffic(self, rounds: Round, gradient: PyTree, period: int = 1) -> Traffic:
        """Counts one mean of arrays with the shapes of `gradient` every `period` steps."""
        if self._compressor is None:
            return traffic.all_reduce(rounds, traffic.as_sent(gradient, self._wire_dtype), period)
        return traffic.all_gather(rounds, self._compressor.message(gradient), period)


def compressor_from_options(
    owner: str, compressor: str | Compressor | None = None, **options: Any
) -> Compressor | None:
    """Creates the compressor that `MESSAGE_OPTIONS` describe, if any.

    Raises:
      ValueError: an option of compressors is set without a compressor.
    """
    options = compression_options(options)
    set_options = {
        name: value for name, value in options.items() if value is not None and value is not False
    }
    if compressor is not None:
        arguments: dict[str, Any] = _COMPRESSION_DEFAULTS | set_options | {"compressor": compressor}
        return make_compressor(**arguments)
    if set_options:
        raise ValueError(f"{owner}: {', '.join(set_options)} has no effect without a compressor")
    return None


def _unset_by_default(option: Option) -> Option:
    """Returns the option with the default None, and with its former default shown in the help.

    `compressor_from_options` fills in the former default if a compressor is chosen. A default of None
    or False already counts as unset, and stays.
    """
    if not option.default:
        return option
    shown = "none" if option.name == "compressor" else f"{option.default}"
    return dataclasses.replace(option, default=None, shown=shown)


MESSAGE_OPTIONS = (WIRE_DTYPE, *(_unset_by_default(option) for option in COMPRESSION))
"""The options for the format of messages.

All are unset by default, so that the settings of uncompressed runs stay as they were stored.
"""
_COMPRESSION_DEFAULTS = {option.name: option.default for option in COMPRESSION}
OUTER = (
    Option("outer_learning_rate", float, "Learning rate of the outer SGD.", 0.7, is_traced=True),
    Option(
        "outer_momentum",
        float,
        "Nesterov momentum of the outer SGD. Unless it is given, a run of fewer than 20 periods has "
        "none, and its outer learning rate defaults to 1.",
        0.9,
        is_traced=True,
    ),
)
DEFAULTS = SGD_DEFAULTS | {"learning_rate": 0.005}
"""The defaults of the local optimizer.

The outer SGD makes steps seven times as long, and at a rate of 0.01, runs with small batches diverge.
"""


def from_options(
    factory: Callable[..., Protocol],
    outer_learning_rate: float,
    outer_momentum: float,
    compressor: str | Compressor | None = None,
    key: Array | None = None,
    **options: Any,
) -> Protocol:
    """Calls a DiLoCo factory with the `OUTER` options, the `MESSAGE_OPTIONS` and any others."""
    owner = factory.__name__
    checks.in_range(owner, "outer_learning_rate", outer_learning_rate, "(0, inf)")
    checks.in_range(owner, "outer_momentum", outer_momentum, "[0, 1)")
    codec = compressor_from_options(owner, compressor, **options)
    other_options = {
        name: value for name, value in options.items() if name not in _COMPRESSION_DEFAULTS
    }
    outer = nesterov(outer_learning_rate, outer_momentum)
    return factory(outer, compressor=codec, key=key, **other_options)


def mean_from_options(owner: str, wire_dtype: Any = None, **options: Any) -> OuterMean:
    """Creates the mean that `MESSAGE_OPTIONS` describe, to count its traffic."""
    return OuterMean(owner, wire_dtype=wire_dtype, compressor=compressor_from_options(owner, **options))


def _traffic(rounds: Round, params: PyTree, period: int, **options: Any) -> Traffic:
    return mean_from_options("diloco", **options).count_traffic(rounds, float32_shapes(params), period)


SPEC = Spec(
    factory=diloco,
    label="DiLoCo",
    summary="an outer optimizer takes the mean change of all workers as its gradient",
    when=(
        "For models that train with AdamW, when the network is so slow that workers should synchronise "
        "only about every hundred steps."
    ),
    rounds="none",
    traffic=_traffic,
    options=(*OUTER, communication_period(100), *MESSAGE_OPTIONS),
    make=functools.partial(from_options, diloco),
    needs_all=True,
    can_resize=True,
    can_overlap=True,
    can_sample=True,
    defaults=DEFAULTS,
)
