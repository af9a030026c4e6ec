"""DiLoCo with AdamW on a small transformer: JAX_NUM_CPU_DEVICES=1 python examples/diloco.py

Four workers train a byte-level transformer on the source code of Python's standard library. Each takes
local AdamW steps, and once in a period an outer optimizer applies their mean change. Runs of 1024 steps
or more also train with All-reduce, for comparison.

Optional arguments: steps (default 64), seed (0), period (16).
"""

import sys
import sysconfig
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn

import gossip_jax as gj

WORKERS, BATCH, LENGTH = 4, 8, 64
STEPS, SEED, PERIOD = (int(a) for a in (*sys.argv[1:], *("64", "0", "16")[len(sys.argv) - 1 :]))


class Transformer(nn.Module):
    """A causal transformer over bytes."""

    width: int = 64
    layers: int = 2

    @nn.compact
    def __call__(self, tokens):
        """Logits [B, T, 256] for tokens [B, T]."""
        x = nn.Embed(256, self.width)(tokens)
        x = x + self.param("position", nn.initializers.normal(0.02), (LENGTH, self.width))[None]
        mask = nn.make_causal_mask(tokens)
        for _ in range(self.layers):
            x = x + nn.MultiHeadDotProductAttention(num_heads=4)(nn.LayerNorm()(x), mask=mask)
            x = x + nn.Dense(self.width)(nn.gelu(nn.Dense(4 * self.width)(nn.LayerNorm()(x))))
        return nn.Dense(256)(nn.LayerNorm()(x))


def corpus() -> tuple[np.ndarray, np.ndarray]:
    """Training and test bytes, from different files."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    texts = [np.frombuffer(path.read_bytes(), np.uint8) for path in files]
    return np.concatenate(texts[::2]), np.concatenate(texts[1::2])


def draw_batch(text: jax.Array, key: jax.Array) -> jax.Array:
    """Random windows of the text: int32 [B, T + 1]."""
    starts = jax.random.randint(key, (BATCH,), 0, len(text) - LENGTH - 1)
    return text[starts[:, None] + jnp.arange(LENGTH + 1)[None]].astype(jnp.int32)


model = Transformer()
train_text, test_text = (jnp.asarray(text) for text in corpus())


def loss(params, batch):
    """The mean cross-entropy of each next byte."""
    logits = model.apply(params, batch[:, :-1])
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, 1:]).mean()


def bits_per_byte(protocol) -> float:
    """Trains with a protocol, and returns the mean replica's test loss in bits per byte."""
    schedule = optax.warmup_cosine_decay_schedule(0.0, 2e-3, STEPS // 16, STEPS, 2e-4)
    local = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(schedule, weight_decay=0.1))
    optimizer = gj.decentralise(local, protocol)

    def step(params, state, t):
        """One step of one worker, on its own batch."""
        key = jax.random.fold_in(jax.random.fold_in(jax.random.key(SEED), t), gj.worker_index())
        gradient = jax.grad(loss)(params, draw_batch(train_text, key))
        return gj.apply_gradients(optimizer, gradient, state, params)

    params = jax.jit(model.init)(jax.random.key(SEED), jnp.zeros((1, LENGTH), jnp.int32))
    workers = gj.place(WORKERS)
    params, state = workers.replicate((params, optimizer.init(params)))
    train_step = workers.map(step, in_axes=(0, 0, None), donate_argnums=(0, 1))
    for t in range(STEPS):
        params, state = train_step(params, state, t)
        jax.block_until_ready(params)  # CPU devices can hang if the loop runs far ahead of them
    mean = jax.device_get(gj.metrics.mean_replica(params))
    test = jax.vmap(draw_batch, in_axes=(None, 0))(test_text, jax.random.split(jax.random.key(1), 64))
    return float(jax.jit(jax.vmap(loss, in_axes=(None, 0)))(mean, test).mean() / jnp.log(2))


if STEPS >= 1024:  # long enough to compare
    baseline = bits_per_byte(gj.all_reduce())
    print(f"all_reduce: {baseline:.4f} bits per byte; diloco sends {1 / PERIOD:.1%} of its bytes")
print(f"bits per byte with diloco: {bits_per_byte(gj.diloco(period=PERIOD)):.4f}")
