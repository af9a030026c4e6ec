"""Rotary position embeddings (RoPE) and their scaling for long contexts."""

import dataclasses
import math

import jax.numpy as jnp
import numpy as np
from jax import Array


@dataclasses.dataclass(frozen=True, kw_only=True)
class Rope:
    """RoPE settings, named as in `rope_parameters` of a Hugging Face config.

    References:
      Su et al., RoFormer, arXiv:2104.09864. Peng et al., YaRN, arXiv:2309.00071.
    """

    rope_type: str = "default"
    rope_theta: float = 10_000.0
    factor: float = 1.0
    original_max_position_embeddings: int = 2048
    low_freq_factor: float = 1.0  # llama3
    high_freq_factor: float = 4.0  # llama3
    beta_fast: float = 32.0  # yarn
    beta_slow: float = 1.0  # yarn
    attention_factor: float | None = None  # yarn

    def angles(self, positions: Array, head_dim: int) -> tuple[Array, Array]:
        """Returns cosines and sines for positions int [B, T], each float32 [B, T, 1, head_dim / 2]."""
        frequencies = jnp.asarray(self._frequencies(head_dim), jnp.float32)
        angles = positions.astype(jnp.float32)[:, :, None, None] * frequencies[None, None, None]
        return self._amplitude * jnp.cos(angles), self._amplitude * jnp.sin(angles)

    def _frequencies(self, head_dim: int) -> np.ndarray:
        pairs = np.arange(head_dim // 2)
        plain = self.rope_theta ** (-2.0 * pairs / head_dim)
        turns = plain * self.original_max_position_embeddings / (2 * math.pi)
        # The share of each frequency that is divided by `factor`.
        if self.rope_type == "linear":
            scaled = 1.0
        elif self.rope_type == "llama3":
            scaled = 1 - _ramp(turns, self.low_freq_factor, self.high_freq_factor)
        elif self.rope_type == "yarn":
            fast, slow = (
                head_dim / 2 * math.log(turns[0] / beta, self.rope_theta)
                for beta in (self.beta_fast, self.beta_slow)
            )
            scaled = _ramp(pairs, max(math.floor(fast), 0), min(math.ceil(slow), head_dim - 1))
        else:  # "dynamic" scales only beyond max_position_embeddings, which a context cannot exceed
            scaled = 0.0
        return plain * (1 - scaled + scaled / self.factor)

    @property
    def _amplitude(self) -> float:
        if self.rope_type != "yarn":
            return 1.0
        return self.attention_factor or 1 + 0.1 * math.log(max(self.factor, 1))


TYPES = ("default", "linear", "dynamic", "llama3", "yarn")


def rotate(x: Array, cos: Array, sin: Array) -> Array:
    """Rotates queries or keys [B, T, heads, head_dim]; feature i pairs with i + head_dim / 2."""
    first, second = jnp.split(x.astype(jnp.float32), 2, axis=-1)
    rotated = jnp.concatenate([first * cos - second * sin, second * cos + first * sin], axis=-1)
    return rotated.astype(x.dtype)


def _ramp(x: np.ndarray, low: float, high: float) -> np.ndarray:
    return np.clip((x - low) / (high - low or 1e-3), 0, 1)
