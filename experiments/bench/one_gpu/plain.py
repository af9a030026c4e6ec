"""The workers' local steps in plain JAX, as one `scan` an interval: `plain WORKLOAD vmap|apart`.

With apart, each worker has its own arrays, and its step is traced by itself. Nothing is exchanged,
augmented or saved.
"""

import functools
import sys
from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax
from jax import Array
from jaxtyping import PyTree

from experiments.bench.one_gpu import gpt, workloads
from gossip_jax.runner.tasks.images.models import make_model

Loss = Callable[[PyTree, PyTree, PyTree, Array | None], tuple[Array, PyTree]]
"""(params, state, batch, key) -> (loss, state). Without a key, the model is not training."""


def main(name: str, mapping: str) -> None:
    """Serves the requests."""
    sizes, key = workloads.WORKLOADS[name], jax.random.key(0)
    params, state, loss, examples = _language_model(key) if name == "gpt" else _classifier(name, key)
    optimizer = gpt.OPTIMIZER if name == "gpt" else optax.sgd(1e-3, 0.9, nesterov=True)

    def step(worker: PyTree, batch: PyTree, key: Array) -> PyTree:
        params, state, moments = worker
        grads, state = jax.grad(loss, has_aux=True)(params, state, batch, key)
        updates, moments = optimizer.update(grads, moments, params)
        return optax.apply_updates(params, updates), state, moments

    def of_all(workers: PyTree, inputs: PyTree) -> tuple[PyTree, None]:
        if mapping == "vmap":
            return jax.vmap(step)(workers, *inputs), None
        return [step(one, *_row(inputs, row)) for row, one in enumerate(workers)], None

    @functools.partial(jax.jit, donate_argnums=0)
    def interval(workers: PyTree, inputs: PyTree) -> PyTree:
        return jax.lax.scan(of_all, workers, inputs)[0]

    @jax.jit
    def score(workers: PyTree, batches: PyTree) -> Array:
        params, state, _ = _row(workers, 0) if mapping == "vmap" else workers[0]
        return jax.lax.map(lambda batch: loss(params, state, batch, None)[0], batches)

    @jax.jit
    def start(params: PyTree, state: PyTree) -> PyTree:
        workers = [(params, state, optimizer.init(params))] * sizes.workers
        return jax.tree.map(lambda *rows: jnp.stack(rows), *workers) if mapping == "vmap" else workers

    workers, shape = start(params, state), (sizes.steps, sizes.workers)
    inputs = examples((*shape, sizes.batch)), jax.random.split(key, shape)
    validation = examples((sizes.scored_batches, sizes.eval_batch))

    def train() -> None:
        nonlocal workers
        workers = jax.block_until_ready(interval(workers, inputs))

    workloads.serve(sizes, train, lambda: score(workers, validation).block_until_ready())


Model = tuple[PyTree, PyTree, Loss, Callable[[tuple[int, ...]], PyTree]]
"""The parameters, the state, the loss, and a function that draws examples with these leading axes."""


def _language_model(key: Array) -> Model:
    def examples(shape: tuple[int, ...]) -> Array:
        return jax.random.randint(key, (*shape, workloads.CONTEXT + 1), 0, workloads.VOCABULARY)

    return (
        jax.jit(gpt.init)(key),
        {},
        lambda params, _, batch, key: (gpt.loss(params, batch), {}),
        examples,
    )


def _classifier(name: str, key: Array) -> Model:
    model = make_model("mlp" if name == "mlp" else "resnet18_thesis", num_classes=10, width=1024)
    image = (28, 28, 1) if name == "mlp" else (32, 32, 3)

    def examples(shape: tuple[int, ...]) -> tuple[Array, Array]:
        return jax.random.normal(key, (*shape, *image)), jax.random.randint(key, shape, 0, 10)

    def loss(params: PyTree, state: PyTree, batch: PyTree, key: Array | None) -> tuple[Array, PyTree]:
        variables, rngs = {"params": params, **state}, {} if key is None else {"dropout": key}
        logits, state = model.apply(variables, batch[0], bool(rngs), rngs=rngs, mutable=[*state])
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch[1]).mean(), state

    state = dict(jax.jit(lambda: model.init(key, jnp.zeros((1, *image)), False))())
    return state.pop("params"), state, loss, examples


def _row(stacked: PyTree, row: int) -> PyTree:
    return jax.tree.map(lambda leaf: leaf[row], stacked)


if __name__ == "__main__":
    main(*sys.argv[1:])
