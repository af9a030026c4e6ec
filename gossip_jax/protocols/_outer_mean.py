"""The mean of the outer gradients in DiLoCo and streaming DiLoCo: plain, narrow or compressed."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from gossip_jax import exchange
from gossip_jax._base import checks, keys
from gossip_jax.compression import Compressor
from gossip_jax.protocols._compressed import (
    COMPRESSION,
    check_compressor,
    compressed_mean,
    make_compressor,
)
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import WIRE_DTYPE

OPTIONS = (
    WIRE_DTYPE,
    *(
        dataclasses.replace(
            one, default=None, shown="none" if one.name == "compressor" else f"{one.default}"
        )
        if one.default
        else one
        for one in COMPRESSION
    ),
)
"""All are unset by default, so that the settings of uncompressed runs stay as they were stored."""
_DEFAULTS = {one.name: one.default for one in COMPRESSION}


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
        self._axis_name, self._compressor, self._key = axis_name, compressor, key
        if compressor is not None:
            check_compressor(owner, compressor)
            if wire_dtype is not None:
                raise ValueError(
                    f"{owner}: a compressor has its own message format, so wire_dtype has no effect; "
                    f"pass only one of them"
                )

    def init_error(self, params: Any) -> Any:
        """Returns the error-feedback buffer for float32 parameters, or None without a compressor."""
        return None if self._compressor is None else jax.tree.map(jnp.zeros_like, params)

    def __call__(self, gradient: Any, error: Any, round: Round) -> tuple[Any, Any]:
        """Returns the mean outer gradient and the new error-feedback buffer."""
        if self._compressor is None:
            return exchange.mean(gradient, self._axis_name, self._wire_dtype), None
        corrected = jax.tree.map(jnp.add, gradient, error)
        key = keys.for_compression(round.step, self._key)
        return compressed_mean(self._compressor, corrected, key, self._axis_name)

    def count_traffic(self, rounds: Round, gradient: Any, period: int = 1) -> Traffic:
        """Counts one mean of arrays with the shapes of `gradient` every `period` steps."""
        if self._compressor is None:
            return traffic.all_reduce(rounds, traffic.as_sent(gradient, self._wire_dtype), period)
        return traffic.all_gather(rounds, self._compressor.message(gradient), period)


def compressor_from_options(
    owner: str, compressor: str | Compressor | None, **options: Any
) -> Compressor | None:
    """Creates the compressor that `OPTIONS` describe, if any.

    Raises:
      ValueError: an option of compressors is set without a compressor.
    """
    given = {name: value for name, value in options.items() if value is not None and value is not False}
    if compressor is not None:
        arguments: dict[str, Any] = _DEFAULTS | given | {"compressor": compressor}
        return make_compressor(**arguments)
    if given:
        raise ValueError(f"{owner}: {', '.join(given)} has no effect without a compressor")
    return None


def compression_options(options: dict[str, Any]) -> dict[str, Any]:
    """Selects the options of compressors from all options of a protocol."""
    return {name: value for name, value in options.items() if name in _DEFAULTS}
