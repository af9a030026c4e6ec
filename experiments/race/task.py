"""The race's task, as a user of `gossip-jax train --task` would write it."""

from pathlib import Path

import jax
import jax.numpy as jnp
import optax
from jax import Array

from experiments.race.data import FILE, LAYERS, MOMENTUM, Data, Examples
from gossip_jax.runner import Dataset, Metric, Task

Params = dict[str, Array]


def task(file: str = FILE) -> Task:
    """Returns the classification of the file's images by its MLP."""
    data = Data.load(Path(file))

    def logits(params: Params, batch: Examples) -> Array:
        x = (jnp.asarray(batch.pixels, jnp.float32) - data.mean) / data.std
        for layer in range(LAYERS):
            kernel, bias = params[f"kernel{layer}"], params[f"bias{layer}"]
            x = (jax.nn.relu(x) if layer else x) @ kernel + bias[None]
        return x

    def loss(params: Params, batch: Examples) -> Array:
        return optax.softmax_cross_entropy_with_integer_labels(
            logits(params, batch), batch.labels
        ).mean()

    def score(params: Params, batch: Examples) -> dict[str, Array]:
        return {"accuracy": jnp.mean(logits(params, batch).argmax(axis=-1) == batch.labels)}

    return Task(
        data=Dataset(train=data, validation=data.validation, test=data.test),
        init=lambda key: jax.tree.map(jnp.asarray, data.params),
        loss=loss,
        score=score,
        metrics=[Metric(name="accuracy", is_higher_better=True)],
        defaults={"momentum": MOMENTUM},
    )
