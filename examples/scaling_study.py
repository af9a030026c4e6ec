"""A scaling study: a small GPT in three widths, with three protocols, tuned rates and three seeds.

It saves two figures in runs/scaling. Run it again to continue, or to draw them anew.
"""

import argparse
import inspect
from pathlib import Path

import flax.linen as nn
import jax
import matplotlib.pyplot as plt
import numpy as np
import optax

from gossip_jax import runner

CONTEXT = 16


class Gpt(nn.Module):
    """One transformer block that predicts the next ASCII character."""

    width: int

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        """Returns the logits after each token."""
        x = nn.Embed(128, self.width)(tokens) + nn.Embed(CONTEXT, self.width)(np.arange(CONTEXT))
        x += nn.MultiHeadAttention(2)(nn.LayerNorm()(x), mask=nn.make_causal_mask(tokens))
        x += nn.Dense(self.width)(nn.gelu(nn.Dense(4 * self.width)(nn.LayerNorm()(x))))
        return nn.Dense(128)(nn.LayerNorm()(x))


def gpt(width: int = 8) -> runner.Task:
    """Returns the task of one size. Its text is the source of two modules of the standard library."""
    text = "".join(map(inspect.getsource, (argparse, inspect))).encode("ascii", "ignore")
    chunks = np.frombuffer(text, np.uint8)[: len(text) - len(text) % (2 * (CONTEXT + 1))]
    chunks = np.random.default_rng(0).permutation(chunks.reshape(-1, CONTEXT + 1)).astype(np.int32)
    model = Gpt(width)

    def loss(params: optax.Params, batch: jax.Array) -> jax.Array:
        logits = model.apply({"params": params}, batch[:, :-1])
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, 1:]).mean()

    return runner.Task(
        data=runner.Dataset(train=chunks[512:], validation=chunks[:256], test=chunks[256:512]),
        init=lambda key: model.init(key, chunks[:1, :-1])["params"],
        loss=loss,
        count=lambda batch: batch[:, 1:].size,  # tokens
    )


SIZES = {8: 3_200, 16: 6_400, 32: 12_800}  # a wider model gets more examples
STUDY = {
    "title": "Scaling",
    "baseline": "All-reduce",  # of the same size
    "chosen_by": "aggregate",
    "expand": {"size": [{"task_args": {"width": w}, "total_examples": n} for w, n in SIZES.items()]},
    "settings": {
        "workers": 2,
        "batch_size": 16,
        "optimizer": "adamw",
        "learning_rate": [0.003, 0.01, 0.03],  # tuned for each row and size
        "schedule": "linear",
        "warmup": "5%",
        "decay_for": "20%",
    },
    "rows": {
        "All-reduce": {"protocol": "all_reduce", "wire_dtype": "bfloat16"},
        "DiLoCo": {"protocol": "diloco", "period": 10, "outer_momentum": 0.5, "outer_learning_rate": 1},
        "Corrected gossip": {"protocol": "corrected_gossip", "peers": "pairing", "p": 1, "period": 10},
    },
}

if __name__ == "__main__":
    out = Path("runs/scaling")
    results = runner.table(STUDY, f"{__file__}:gpt", seeds="1-3", backend="vmap", out=out)
    for x in ("parameters", "bytes"):
        figure, ax = plt.subplots(figsize=(6, 4), layout="constrained")
        results.plot(x=x, y="test_loss", of="aggregate", ax=ax)
        figure.savefig(out / f"loss-against-{x}.png")
