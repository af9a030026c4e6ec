"""A task with metrics that are no means, a count, and further values of its loss."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from gossip_jax.runner import Dataset, Metric, Task

_RNG = np.random.default_rng(0)
LABELS = np.sort(_RNG.choice(3, 44, p=[0.6, 0.3, 0.1])).astype(np.int32)  # in order, as files often are
FEATURES = (np.eye(3)[LABELS] + 0.6 * _RNG.normal(size=(44, 3))).astype(np.float32)
WEIGHTS = (1 + 4 * (LABELS == 1)).astype(np.float32)
EXAMPLES = FEATURES, LABELS, WEIGHTS


def loss(params, batch):
    features, labels, weights = batch
    losses = optax.softmax_cross_entropy_with_integer_labels(features @ params["kernel"], labels)
    return losses @ weights / weights.sum(), {"first": features[:, 0] @ weights / weights.sum()}


def confusion(params, batch):
    true, predicted = batch[1], (batch[0] @ params["kernel"]).argmax(axis=1)
    return jax.nn.one_hot(true, 3).T @ jax.nn.one_hot(predicted, 3)


def finish(matrix):
    right, true, predicted = matrix.diagonal(), matrix.sum(axis=1), matrix.sum(axis=0)
    accuracies = {f"accuracy_{label}": one for label, one in enumerate(right / true)}
    return {"f1": np.mean(2 * right / (true + predicted))} | accuracies


class InTurn:
    """The global batch of a step is the same for any number of workers."""

    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        rows = np.arange(batch_size * num_workers) * 3 % 44
        return jax.tree.map(
            lambda leaf: np.stack([leaf[rows.reshape(num_workers, -1)[worker]]] * num_steps), EXAMPLES
        )


task = Task(
    data=Dataset(EXAMPLES, EXAMPLES, validation=EXAMPLES),
    init=lambda key: {"kernel": jnp.zeros((3, 3))},
    loss=loss,
    count=lambda batch: batch[2].sum(),
    score=confusion,
    finish=finish,
    metrics=[
        Metric(name=name, is_higher_better=True)
        for name in ("f1", "accuracy_0", "accuracy_1", "accuracy_2")
    ],
    optimizer=optax.sgd(0.5),
    eval_batch_size=16,
)
streamed = Task(**vars(task) | {"data": Dataset(InTurn(), EXAMPLES, validation=EXAMPLES)})
