"""Your own protocol, and a task on which one worker's labels are wrong. See docs/extending.md."""

import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree

import gossip_jax as gj
from gossip_jax import exchange, traffic
from gossip_jax.mixing import graph_weights
from gossip_jax.runner import Dataset, Metric, Task
from gossip_jax.spec import Spec


def clipped_gossip(radius: float = 0.1) -> gj.Protocol:
    """D-PSGD in which no neighbour pulls harder than one at a distance of `radius`."""

    def update(updates, state, params, *, round, **_):
        weights = exchange.select_worker(graph_weights(round), "workers")  # of each route
        replica, unravel = ravel_pytree(params)

        def add(total, mine, theirs, route):
            scale = jnp.minimum(1, radius / jnp.linalg.norm(theirs - mine))
            pull = weights[route] * scale * (theirs - mine)
            return jnp.where(scale > 0, total + pull, total)  # which ignores a non-finite neighbour

        pull = exchange.receive(replica, round, "workers", add, jnp.zeros_like(replica))
        return optax.tree.add(updates, unravel(pull)), state

    return gj.Protocol(optax.init_empty_state, update, place="after")


# Optional: it says that a contact sends one replica.
clipped = Spec(factory=clipped_gossip, label="Clipped gossip", traffic=traffic.point_to_point)


def sites() -> Task:
    """Eight sites fit a linear classifier to labels of ±1. Those of site 0 are multiplied by -10."""
    rng = np.random.default_rng(0)

    def examples(count):
        x = rng.normal(size=(count, 20)).astype(np.float32)
        return {"x": x, "y": np.sign(x.sum(axis=1)), "site": rng.integers(8, size=count)}

    train = examples(4000)
    train["y"][train["site"] == 0] *= -10
    return Task(
        data=Dataset(train, test=examples(1024), validation=examples(1024)),
        init=lambda key: jnp.zeros(20),
        loss=lambda w, batch: jnp.mean((batch["x"] @ w - batch["y"]) ** 2),
        score=lambda w, batch: {"accuracy": jnp.mean(batch["x"] @ w * batch["y"] > 0)},
        metrics=[Metric(name="accuracy", is_higher_better=True, is_share=True)],
        groups=lambda examples: examples["site"],
        defaults={"learning_rate": 0.02, "momentum": 0.0},
    )
