"""Every protocol's defaults give the state layout and the results of release 0.3.0.

Users' programs and checkpoints depend on both. `defaults_0_3_0.json.gz` was written by running this
module with the library of that release.
"""

import gzip
import json
from pathlib import Path

import jax
import numpy as np
import optax
import pytest

import gossip_jax as gj

RECORD = Path(__file__).with_name("defaults_0_3_0.json.gz")
RELEASED = [name for name in gj.protocols.SPECS if name != "corrected_gossip"]  # which came later
WORKERS = 4
MODELS = {"flat": {"bias": (2,), "kernel": (3, 2)}, "stacked": {"head": (3,), "layers": (4, 2, 2)}}
# Only the arguments that must be given.
REQUIRED = {
    "elastic_gossip": {"alpha": 0.5},
    "elastic_averaging": {"alpha": 0.2},
    "local_sgd": {"period": 2},
    "post_local_sgd": {"start": 1, "period": 2},
    "gossip_pga": {"global_period": 3},
    "slowmo": {"period": 2, "learning_rate": 1.0},
    "quasi_global_momentum": {"learning_rate": 1.0},
    "choco": {"compressor": gj.compression.top_k(0.5), "gamma": 0.2},
}
# Two default periods, and a few steps more.
STEPS = {"diloco": 1003, "streaming_diloco": 230, "noloco": 103, "sparse_loco": 33}


def trained(name):
    """Both models' parameters and optimizer states after training, as arrays [W, ...] by path."""
    rounds = gj.protocols.SPECS[name].rounds
    schedules = {
        "none": None,
        "peers": gj.uniform_peers(WORKERS, p=0.5),
        "pairs": gj.pairing(WORKERS, p=1.0, period=50),
    }
    schedule = schedules.get(rounds, gj.schedules.static(gj.graphs.ring(WORKERS)))
    key = schedule and gj.keys.run_key(0)  # the default of that release
    protocol = getattr(gj, name)(**REQUIRED.get(name, {}))
    optimizer = gj.decentralise(optax.sgd(0.05), protocol, schedule, key)

    def train(target):
        def step(carry, _):
            params, state = carry["params"], carry["state"]
            grads = jax.tree.map(lambda param, aim: param - aim, params, target)
            updates, state = optimizer.update(grads, state, params)
            return {"params": optax.apply_updates(params, updates), "state": state}, None

        params = jax.tree.map(jax.numpy.ones_like, target)
        start = {"params": params, "state": optimizer.init(params)}
        return jax.lax.scan(step, start, length=STEPS.get(name, 5))[0]

    def target(shape):
        size = WORKERS * np.prod(shape)
        return np.sin(np.arange(size, dtype=np.float32) ** 2).reshape(WORKERS, *shape)

    targets = {model: {key: target(s) for key, s in shapes.items()} for model, shapes in MODELS.items()}
    both = gj.place(WORKERS, "vmap").map(lambda each: {model: train(each[model]) for model in each})
    return jax.device_get(both(targets))


def described(tree):
    leaves, structure = jax.tree.flatten_with_path(tree)
    return {
        "nodes": nodes(structure),
        "leaves": {jax.tree_util.keystr(path): f"{x.dtype}{list(x.shape)}" for path, x in leaves},
        "values": [leaf.ravel().tolist() for _, leaf in leaves],
    }


def nodes(structure):
    """The names of the containers, also of the empty ones, which checkpoints record too."""
    if structure.node_data() is None:
        return "*"
    return f"{structure.node_data()[0].__name__}({', '.join(map(nodes, structure.children()))})"


@pytest.mark.parametrize("name", RELEASED)
@pytest.mark.slow_but_one
def test_defaults_give_the_released_state_and_results(name):
    found, expected = described(trained(name)), json.loads(gzip.decompress(RECORD.read_bytes()))[name]
    assert (found["nodes"], found["leaves"]) == (expected["nodes"], expected["leaves"])
    for path, values, right in zip(found["leaves"], found["values"], expected["values"], strict=True):
        np.testing.assert_allclose(values, right, rtol=1e-5, atol=1e-5, err_msg=path)


if __name__ == "__main__":
    record = {name: described(trained(name)) for name in RELEASED}
    RECORD.write_bytes(gzip.compress(json.dumps(record).encode(), mtime=0))
