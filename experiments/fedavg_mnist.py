"""`python -m experiments.fedavg_mnist`: FedAvg's rounds to 97% on MNIST, beside the published ones.

McMahan et al., *Communication-Efficient Learning of Deep Networks from Decentralized Data*, 2017
(https://arxiv.org/abs/1602.05629), table 1.
"""

from jaxtyping import PyTree

from gossip_jax import cli

if __name__ == "__main__":
    cli.start_up()

import dataclasses
import functools
import itertools
import tempfile
import time
from pathlib import Path

import flax.linen as nn
import jax
import msgspec
import numpy as np
import optax
import tyro

from gossip_jax import runner
from gossip_jax._base import checks
from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.util import cache, memory
from gossip_jax.runner.util.cli import reported
from gossip_jax.runner.util.files import write_atomically
from gossip_jax.runner.util.messages import announce
from gossip_jax.runner.util.text_tables import Grid

TARGET, PERIOD, MOST_ROUNDS = 0.97, 60, 1_000
PUBLISHED = {("iid", 0.1): 87, ("iid", 0.2): 77, ("two_pieces", 0.1): 664, ("two_pieces", 0.2): 619}
_DATA = {"iid": "IID", "two_pieces": "non-IID"}
_MATCHED = 0.1  # the participation whose bytes Elastic Gossip gets
_COMMON = runner.Config(
    workers=100, batch_size=1_000, learning_rate=0.1, momentum=0.0, backend="vmap", checkpoint_every=0
)


@dataclasses.dataclass(frozen=True)
class Options:
    """Train the missing runs of FedAvg's table, and write fedavg_mnist.md."""

    data_dir: Path | None = None
    """Holds MNIST, as in gossip-jax train."""

    seeds: int = 3
    """Number of runs of each row of FedAvg."""

    gossip_seeds: int = 1
    """Number of runs of Elastic Gossip on each partition."""

    out: Path = Path("results/studies")
    """The results folder."""


class Outcome(msgspec.Struct):
    """What is kept of a run."""

    protocol: str
    shards: str
    participation: float
    seed: int
    steps: int
    accuracies: list[float]  # of the mean replica on the test set, at each evaluation
    worker_accuracy: float  # the mean over workers, at the end
    bytes_needed: float  # by a worker
    seconds: float
    processor: str
    commit: str | None


def task(data_dir: Path | None) -> runner.Task:
    """The paper's 2NN, on all training images. As there, the test set decides when a run ends."""
    images = datasets.load("mnist", data_dir)
    first, second, last = (
        nn.Dense(size, kernel_init=nn.initializers.glorot_uniform()) for size in (200, 200, 10)
    )
    model = nn.Sequential([first, nn.relu, second, nn.relu, last])

    def logits(params: PyTree, batch: Examples) -> jax.Array:
        return jax.numpy.asarray(model.apply(params, batch.image.reshape(-1, 784) / 255))

    return runner.Task(
        data=runner.Dataset(images.train, images.test, validation=images.test),
        init=lambda key: model.init(key, np.zeros((1, 784), np.float32)),
        loss=lambda params, batch: optax.softmax_cross_entropy_with_integer_labels(
            logits(params, batch), batch.label
        ).mean(),
        score=lambda params, batch: {
            "accuracy": (logits(params, batch).argmax(1) == batch.label).mean()
        },
        metrics=[runner.Metric(name="accuracy", is_higher_better=True, is_share=True)],
        labels=lambda examples: examples.label,
        eval_batch_size=1_000,
    )


def fedavg(shards: str, participation: float, seed: int) -> runner.Config:
    """An epoch is one round."""
    return _COMMON.replace(
        protocol="local_sgd",
        period=PERIOD,
        epochs=MOST_ROUNDS,
        shards=shards,
        participation=participation,
        seed=seed,
    )


def gossip(matched: Outcome) -> runner.Config:
    """Spends the gradients of a FedAvg run, and like it sends two replicas for every 60 of them."""
    period = PERIOD // 2
    steps = period * max(round(matched.steps * matched.participation / period), 1)
    return _COMMON.replace(
        peers="pairing",
        p=1.0,
        period=period,
        steps=steps,
        eval_every=steps,
        shards=matched.shards,
        seed=matched.seed,
    )


def measure(mnist: runner.Task, config: runner.Config) -> Outcome:
    """Trains to the target, or to the end."""
    accuracies, began = list[float](), time.monotonic()

    def has_reached(metrics: runner.EpochMetrics) -> bool:
        accuracies.append(round(metrics.scores["validation_accuracy_aggregate"], 4))
        return accuracies[-1] >= TARGET

    with tempfile.TemporaryDirectory() as folder:
        record = runner.train(
            mnist, config.replace(out=folder), quiet=True, callback=has_reached
        ).record
    assert record.result.bytes_needed_per_worker is not None
    return Outcome(
        **config.select(("protocol", "shards", "participation", "seed")),
        steps=record.result.updates,
        accuracies=accuracies,
        worker_accuracy=float(np.mean(record.result.scores["worker_accuracy"])),
        bytes_needed=record.result.bytes_needed_per_worker,
        seconds=round(time.monotonic() - began, 1),
        processor=record.provenance[0]["processor"],
        commit=record.provenance[0]["commit"],
    )


def page(outcomes: list[Outcome]) -> str:
    """Returns the study's page."""

    def of(*key: object) -> list[Outcome]:
        found = (one for one in outcomes if (one.protocol, one.shards, one.participation) == key)
        return sorted(found, key=lambda one: one.seed)

    def spread(shares: list[float]) -> str:
        deviation = f" ± {100 * np.std(shares, ddof=1):.2f}" if len(shares) > 1 else ""
        return f"{100 * np.mean(shares):.2f}{deviation}"

    rounds, equal = list[tuple[str, ...]](), list[tuple[str, ...]]()
    for (shards, share), published in PUBLISHED.items():
        runs = of("local_sgd", shards, share)
        each = ", ".join(
            f"{'over ' * (one.accuracies[-1] < TARGET)}{one.steps // PERIOD}" for one in runs
        )
        mean, bound = np.mean([one.steps / PERIOD for one in runs]), "over " * ("over" in each)
        ours = f"{bound}{mean:.0f}", each, f"{bound}{mean / published:.2f}"
        rounds.append((_DATA[shards], f"{share}", f"{published}", *ours))
    methods = ("FedAvg", "local_sgd", _MATCHED), ("Elastic Gossip", "elastic_gossip", 1)
    for shards, (label, protocol, share) in itertools.product(_DATA, methods):
        seeds = {one.seed for one in of("elastic_gossip", shards, 1)}
        runs = [one for one in of(protocol, shards, share) if one.seed in seeds]
        if not runs:
            equal += [(f"{_DATA[shards]}, {label}", "not run", "", "", "", "")] * (share == 1)
            continue
        scores = [one.accuracies[-1] for one in runs], [one.worker_accuracy for one in runs]
        needed, steps = np.mean([(one.bytes_needed, one.steps) for one in runs], axis=0)
        costs = f"{needed / 1e6:.1f}", f"{steps:,.0f}"
        equal.append((f"{_DATA[shards]}, {label}", f"{len(runs)}", *costs, *map(spread, scores)))
    has_spread = any("±" in cell for row in equal for cell in row)
    over_seeds = ": mean ± standard deviation over n seeds" if has_spread else ""
    parts = [
        "# FedAvg on MNIST",
        "`python -m experiments.fedavg_mnist` writes this page from `fedavg_mnist.jsonl`.",
        "Table 1 of McMahan et al. (arXiv:1602.05629): 100 workers share the 60,000 training images, "
        "at random or as two sorted pieces each. The model is 784-200-200-10 with ReLU. A round is one "
        "pass of plain SGD in batches of 10, by a share C of the workers.",
        "## Rounds to 97% test accuracy",
        Grid(
            "Rounds",
            ("data", "C", "published", "ours", "by seed", "ours / published"),
            (*rounds,),
            "The published figures are quoted from copies of the table, and are not checked against "
            "the paper. The paper tunes the learning rate. Ours is 0.1 throughout, with Glorot's "
            "initialisation and pixels in [0, 1], and nothing was tuned. The cause of the difference "
            "is not known.",
        ).markdown(),
        "## Elastic Gossip at equal bytes",
        Grid(
            "Equal bytes",
            ("run", "n", "MB needed", "steps", "mean replica", "mean worker"),
            (*equal,),
            f"Test accuracy in %{over_seeds}. MB: by a worker. Elastic "
            f"Gossip gets the bytes and the gradients that FedAvg with C = {_MATCHED} used with the "
            f"same seed, to the nearest exchange. All its workers train at once, and average in random "
            f"pairs every 30 steps, so it has a tenth of the consecutive steps. Its learning rate is "
            f"0.1 too, untuned.",
        ).markdown(),
        f"The longest run took {max(one.seconds for one in outcomes) / 60:.0f} minutes on "
        f"{' and '.join(sorted({one.processor for one in outcomes}))}.",
    ]
    return "\n\n".join(parts) + "\n"


def read(path: Path) -> list[Outcome]:
    """Returns the stored runs, if there are any."""
    return msgspec.json.Decoder(Outcome).decode_lines(path.read_bytes()) if path.exists() else []


def run(options: Options) -> None:
    """Trains what is missing, and writes the page."""
    checks.at_least_one("fedavg_mnist", "--seeds", options.seeds)
    checks.at_least_one("fedavg_mnist", "--gossip-seeds", options.gossip_seeds)
    outcomes, mnist = read(path := options.out / "fedavg_mnist.jsonl"), functools.cache(task)

    def outcome_of(config: runner.Config) -> Outcome:
        key = config.select(("protocol", "shards", "participation", "seed"))
        for one in outcomes:
            if all(getattr(one, name) == value for name, value in key.items()):
                return one
        outcomes.append(new := measure(mnist(options.data_dir), config))
        write_atomically(path, msgspec.json.Encoder().encode_lines(outcomes).decode())
        announce(f"{key}: {new.accuracies[-1]:.2%} after {new.steps:,} steps, {new.seconds:.0f} s")
        return new

    for seed, (shards, share) in itertools.product(range(options.seeds), PUBLISHED):
        outcome_of(fedavg(shards, share, seed))
    for shards, seed in itertools.product(_DATA, range(options.gossip_seeds)):
        outcome_of(gossip(outcome_of(fedavg(shards, _MATCHED, seed))))
    write_atomically(path.with_suffix(".md"), page(outcomes))


if __name__ == "__main__":
    memory.reuse_freed_blocks()
    cache.use()
    with reported(ValueError, OSError, msgspec.DecodeError):
        run(tyro.cli(Options, prog="python -m experiments.fedavg_mnist"))
