"""Three protocols for 4, 8 and 16 workers, tuned, with figures: python examples/compare_protocols.py"""

import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np

from gossip_jax import runner

x = np.random.default_rng(0).uniform(-3, 3, (3072, 1)).astype(np.float32)
train, validation, test = ((part, np.sin(part)) for part in np.split(x, [2048, 2560]))


def loss(params, batch):
    """The squared error of an MLP that is fitted to a sine."""
    inputs, targets = batch
    return jnp.mean((jnp.tanh(inputs @ params["hidden"]) @ params["out"] - targets) ** 2)


TASK = runner.Task(
    data=runner.Dataset(train, test, validation=validation),
    init=lambda key: {"hidden": jax.random.normal(key, (1, 32)), "out": jnp.zeros((32, 1))},
    loss=loss,
)
TABLE = {
    "baseline": "All-reduce",
    "expand": {"workers": [4, 8, 16]},
    "settings": {
        "epochs": 10,
        "optimizer": "adamw",
        "learning_rate": [0.01, 0.03, 0.1],
        "optimizer_args": {"weight_decay": [0.0, 0.01]},
    },
    "rows": {
        "All-reduce": {"protocol": "all_reduce"},
        "Local SGD": {"protocol": "local_sgd", "period": 8},
        "Elastic Gossip": {"protocol": "elastic_gossip", "p": 0.125},
    },
}


def show(results):
    """Draws two figures, and scores a kept model."""
    (sensitivity,) = results.plot(x="learning_rate", rows="Elastic Gossip")
    sensitivity.savefig("sensitivity.pdf")

    figure, ax = plt.subplots(figsize=(3.5, 2.5), layout="constrained")
    results.plot(x="workers", y="test_loss", band="interval", ax=ax)
    figure.savefig("workers.pdf")

    model = runner.load_model(results.model("Elastic Gossip, workers = 4", seed=1))
    print(f"test loss of the mean replica: {loss(model['params'], test):.4f}")


if __name__ == "__main__":
    results = runner.table(TABLE, TASK, seeds=3, keep_models=True, backend="vmap", out="runs/protocols")
    show(results)
