"""Training as a script in plain JAX: `python -m ...plain train SIZE OUT`, or `table SIZE ROWS OUT`.

Like the trainer, it validates the workers and their mean after each epoch, tests them, and saves
the state and the scores.
"""

import functools
import json
import sys
from pathlib import Path

import jax
import numpy as np
import optax
from jax import Array, lax
from jaxtyping import PyTree

from experiments.bench.interfaces import model
from experiments.bench.interfaces.model import EPOCHS, WORKERS, P
from gossip_jax import functional

_ADAMW = optax.adamw(model.LEARNING_RATE)
_splits = functools.cache(model.splits)


@functools.partial(jax.pmap, axis_name="workers", static_broadcasted_argnums=0)
def _init(size: str, seed: Array) -> PyTree:
    params = model.init(size, jax.random.key(seed))
    return params, _ADAMW.init(params)


@functools.partial(jax.pmap, axis_name="workers", in_axes=(0, 0, None, None), donate_argnums=0)
def _step(state: PyTree, batch: PyTree, count: Array, p: Array) -> PyTree:
    params, adamw = state
    updates, adamw = _ADAMW.update(jax.grad(model.loss)(params, batch), adamw, params)
    partner, active = functional.draw_pairing(jax.random.fold_in(jax.random.key(0), count), WORKERS, p)
    return optax.apply_updates(
        functional.elastic_exchange(params, partner, active, 0.5), updates
    ), adamw


@functools.partial(jax.pmap, axis_name="workers", in_axes=(0, None))
def _score(params: PyTree, examples: PyTree) -> tuple[Array, Array]:
    return model.loss(params, examples), model.loss(lax.pmean(params, "workers"), examples)


def _run(size: str, out: Path, state: PyTree, epochs: range, p: float = P) -> None:
    (inputs, targets), validation, test = _splits(size)
    curve = []
    for epoch in epochs:
        order = np.random.default_rng(epoch).permutation(len(inputs))
        batches = order.reshape(-1, WORKERS, model.BATCH // WORKERS)
        for count, rows in enumerate(batches, epoch * len(batches)):
            state = jax.block_until_ready(_step(state, (inputs[rows], targets[rows]), count, p))
        curve.append(float(np.asarray(_score(state[0], validation)[0]).mean()))
    scores = {"p": p, "curve": curve, "test": float(np.asarray(_score(state[0], test)[0]).mean())}
    out.mkdir(parents=True, exist_ok=True)
    for name, tree in zip(("params", "optimizer"), jax.device_get(state), strict=True):
        np.savez(out / name, *jax.tree.leaves(tree))
    (out / "scores.json").write_text(json.dumps(scores), encoding="utf-8")


def train(size: str, out: Path, seed: int = 0, p: float = P) -> None:
    """Trains a new run."""
    _run(size, out, _init(size, np.full(WORKERS, seed)), range(EPOCHS), p)


def resume(size: str, out: Path) -> None:
    """Continues a run for one more epoch."""
    leaves = [
        leaf for name in ("params", "optimizer") for leaf in np.load(out / f"{name}.npz").values()
    ]
    fresh, structure = jax.tree.flatten(_init(size, np.full(WORKERS, 0)))
    state = structure.unflatten(jax.device_put(leaves, [leaf.sharding for leaf in fresh]))
    _run(size, out, state, range(EPOCHS, EPOCHS + 1))


def load(size: str, out: Path) -> PyTree:
    """Returns a run's mean replica."""
    shapes = jax.eval_shape(functools.partial(model.init, size), jax.random.key(0))
    leaves = [leaf.mean(axis=0) for leaf in np.load(out / "params.npz").values()]
    return jax.tree.unflatten(jax.tree.structure(shapes), leaves)


def table(size: str, rows: int, out: Path) -> None:
    """Trains the missing runs, with two seeds for each p, and prints all scores."""
    for row in range(rows):
        for seed in range(2):
            if not (scores := out / f"{row}-{seed}" / "scores.json").exists():
                train(size, scores.parent, seed, P / 2**row)
            print(scores.read_text(encoding="utf-8"))


if __name__ == "__main__":
    match sys.argv[1:]:
        case "train", size, out:
            train(size, Path(out))
        case "table", size, rows, out:
            table(size, int(rows), Path(out))
