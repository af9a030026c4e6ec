"""SparseLoCo (Sarfi et al., 2025, https://arxiv.org/abs/2508.15706): compressed outer steps.

every τ steps:  e_i ← β e_i + φ - θ_i - u_i,    q_i = C(e_i),    e_i ← e_i - q_i,
φ ← φ - α (1/W) Σ_k q_k,    θ_i ← φ

φ are the outer parameters, e_i is worker i's error-feedback buffer, and C the compressor.
"""

from dataclasses import replace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array
from jaxtyping import Key

from gossip_jax._base import checks, keys
from gossip_jax._base._typing import PyTree
from gossip_jax.compression import Compressor, top_k
from gossip_jax.protocols._compressed import (
    COMPRESSION,
    check_compressor,
    compressed_mean,
    compression_options,
    make_compressor,
)
from gossip_jax.protocols._outer import float32_copy, float32_shapes, periodic
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import Option, Spec, communication_period
from gossip_jax.spec._protocol import Protocol, built_in


class SparseState(NamedTuple):
    """State of `sparse_loco`. Both fields have the parameters' structure, in float32 or wider."""

    params: PyTree  # φ: the outer parameters, equal on all workers
    error: PyTree  # e_i: the error-feedback buffer, which holds what this worker has not sent yet


@built_in
def sparse_loco(
    compressor: Compressor | None = None,
    period: int = 15,
    beta: float = 0.95,
    alpha: float = 1.0,
    axis_name: str = "workers",
    key: Key[Array, ""] | None = None,
    *,
    mean_over_senders: bool = False,
) -> Protocol:
    """SparseLoCo: DiLoCo with compressed outer gradients and error feedback.

    Every τ steps, a worker multiplies its error buffer e by β and adds its outer gradient `φ - θ`. It
    sends e compressed and keeps the remainder. All workers average the messages, move φ by α times the
    average, and continue from φ. There is no outer momentum: the error buffers take its place. Messages
    are all-gathered, so this sends less than `diloco` only while W messages are smaller than two
    replicas.

    The authors' code is `top_k(1 / 32, tile=64, values=quantise_std(2))` with
    `mean_over_senders=True`. It applies its outer learning rate twice: its 0.5 is α = 0.25 here.

    Args:
      compressor: a compressor from `gj.compression`. Default: `top_k(1 / 32, chunk=4096)`.
      period: the communication period τ, 1 or more.
      beta: the decay of the error buffer, in [0, 1].
      alpha: the outer learning rate, above 0.
      axis_name: the worker axis.
      key: the key of random compressors, equal on all workers. Default: `gj.keys.run_key(0)`.
      mean_over_senders: divide each entry by the number of workers that sent it, as the authors' code
        does. Default: divide by W, as the paper's equation does.

    Returns:
      A protocol whose state is a `SparseState`. It goes after the optimizer and needs no schedule. All
      replicas must start equal.

    Raises:
      ValueError: an argument is out of range. In `update`: `params` or `round` is missing, or the round
        is for another number of workers.
      TypeError: `compressor` is not a `Compressor`. In `update`: a parameter is not floating point.

    Examples:
      >>> import optax
      >>> import gossip_jax as gj
      >>> optimizer = gj.decentralise(optax.sgd(1.0), sparse_loco(top_k(0.5), period=1))
      >>> params, grads = jnp.zeros((2, 2)), jnp.array([[4.0, 1.0], [1.0, 2.0]])  # two workers
      >>> step = jax.vmap(optimizer.update, axis_name="workers")
      >>> updates, _ = step(grads, jax.vmap(optimizer.init)(params), params)
      >>> updates.tolist()  # each worker sent its larger entry
      [[-2.0, -1.0], [-2.0, -1.0]]

    References:
      Sarfi, Thérien, Lidin, Belilovsky, *Communication Efficient LLM Pre-training with SparseLoCo*,
      2025 (https://arxiv.org/abs/2508.15706)
    """
    owner = "sparse_loco"
    codec = _or_default(compressor)
    check_compressor(owner, codec)
    beta = checks.in_range(owner, "beta", beta, "[0, 1]")
    alpha = checks.in_range(owner, "alpha", alpha, "(0, inf)")

    def init(params: PyTree) -> SparseState:
        start = float32_copy(params)
        return SparseState(start, jax.tree.map(jnp.zeros_like, start))

    def synchronise(delta: PyTree, state: SparseState, round: Round) -> tuple[PyTree, SparseState]:
        if mean_over_senders and round.inactive is not None:
            raise ValueError(f"{owner}: mean_over_senders would count the round's inactive workers")
        # `delta` is the worker's progress θ - φ, so the outer gradient is its negative.
        error = jax.tree.map(lambda e, d: beta * e - d, state.error, delta)
        outer_step, error = compressed_mean(
            codec,
            error,
            keys.for_compression(round.step, key),
            axis_name,
            over_senders=mean_over_senders,
            scale=alpha,
        )
        params = jax.tree.map(jnp.subtract, state.params, outer_step)
        return params, SparseState(params, error)

    protocol = periodic(owner, period, axis_name, init, synchronise, has_outer=True)
    protocol.allows_weights = True
    return protocol


def _make(
    period: int,
    error_decay: float,
    sparse_learning_rate: float,
    mean_over_senders: bool = False,
    key: Array | None = None,
    **compression: Any,
) -> Protocol:
    codec = make_compressor(**compression)
    return sparse_loco(
        codec, period, error_decay, sparse_learning_rate, key=key, mean_over_senders=mean_over_senders
    )


def _or_default(compressor: Any) -> Any:
    return top_k(1 / 32, chunk=4096) if compressor is None else compressor


def _traffic(rounds: Round, params: PyTree, compressor: Any, period: int, **options: Any) -> Traffic:
    codec = make_compressor(_or_default(compressor), **compression_options(options))
    return traffic.all_gather(rounds, codec.message(float32_shapes(params)), period)


SPEC = Spec(
    factory=sparse_loco,
    label="SparseLoCo",
    summary="DiLoCo with compressed outer gradients and error feedback",
    when="Like diloco, when even sending all parameters once in a hundred steps is too much.",
    rounds="none",
    traffic=_traffic,
    options=(
        *(
            replace(option, default=1 / 32) if option.name == "fraction" else option
            for option in COMPRESSION
        ),
        communication_period(15),
        Option("error_decay", float, "Decay of the error-feedback buffer per outer step.", 0.95),
        Option("sparse_learning_rate", float, "Learning rate of the outer steps.", 1.0, is_traced=True),
        Option(
            "mean_over_senders",
            bool,
            "Divide each entry by the number of workers that sent it, not by all workers.",
            False,
        ),
    ),
    make=_make,
    needs_all=True,
    can_resize=True,
    can_overlap=True,
)
