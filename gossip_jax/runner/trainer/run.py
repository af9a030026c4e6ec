"""A run: its parts, how far it has come, and its figures. Nothing here prints or writes a file."""

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

import gossip_jax as gj
from gossip_jax import keys, metrics, traffic, training
from gossip_jax.keys import Purpose
from gossip_jax.mixing import keeps_sum
from gossip_jax.runner.config import Config
from gossip_jax.runner.config.schedules import answered, groups_in_turn, routes_of
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks import shards as sharding
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.trainer.program import Program, Programs
from gossip_jax.runner.trainer.results import EpochMetrics, Result
from gossip_jax.training import WorkerState


class Setup(NamedTuple):
    """What stays the same during a run."""

    config: Config
    workers: tuple[int, ...]
    """Those that there are: all W, unless processes were lost. State, shards and scores have a row for
    each, in this order; rounds, traffic and `Progress.isolated` are of all W."""
    key: Array
    draw: gj.Draw
    program: Program
    shards: Any  # the training set, divided among workers: [W, n, ...], on their devices
    validation: Any
    test: Any
    updates_per_epoch: int
    about: dict[str, Any]  # the data, for the records
    label_counts: np.ndarray | None
    """How many examples of each class each worker has: int [W, classes]; None without classes."""

    @property
    def traced(self) -> dict[str, Array]:
        """The settings that are values of the program."""
        return {name: jnp.float32(value) for name, value in self.config.traced.items()}

    @property
    def are_all_there(self) -> bool:
        """Whether no worker was lost."""
        return len(self.workers) == self.config.training.workers

    def rows(self, workers: Sequence[int]) -> list[int]:
        """Where the state of these workers is."""
        return [self.workers.index(worker) for worker in workers]


class Progress(NamedTuple):
    """How far a run has come."""

    state: WorkerState  # stacked: [W, ...]
    epoch: int
    traffic: traffic.Traffic
    seconds: float  # spent in training, without compiling and scoring
    isolated: Mapping[int, int]  # workers that are out, or lost, and the update from which on

    @property
    def workers(self) -> list[int]:
        """Lists those that are not out."""
        return [worker for worker in range(len(self.traffic.bytes_sent)) if worker not in self.isolated]


def set_up(
    config: Config,
    dataset: Dataset,
    programs: Programs | None = None,
    workers: Sequence[int] | None = None,
) -> Setup:
    """Divides the data, places the workers, and makes the functions of the run.

    Args:
      config: the settings.
      dataset: the one that they name.
      programs: the programs of that dataset made so far; runs that share them compile less.
      workers: those that there are, where others were lost; in ascending order.

    Raises:
      ValueError: the settings do not fit each other, the dataset or the devices.
    """
    config = config.checked()
    key, draw = keys.run_key(config.training.seed), config.draw
    options = config.protocol_options
    round = jax.eval_shape(draw, key, 1)
    config.spec.check(round, **options)  # in the program, nobody knows α
    _try_out(config.spec.join(optax.identity(), **options), round)
    train, validation = _divided(config, dataset, key)
    labels_of = config.task.labels
    labels = None if labels_of is None else labels_of(train)
    shards = sharding.divide(
        train, labels, config.training.workers, config.data.shards, config.data.dirichlet_alpha, key
    )
    shard_size, batch_size = (
        jax.tree.leaves(shards)[0].shape[1],
        config.training.batch_size // config.training.workers,
    )
    if batch_size > shard_size:
        raise ValueError(
            f"--batch-size {config.training.batch_size} takes {batch_size} examples from each worker, whose "
            f"shard has {shard_size}: at most {shard_size * config.training.workers} can be taken in all"
        )
    updates_per_epoch = shard_size // batch_size
    label_counts = None if labels_of is None else sharding.label_counts(labels_of(shards))
    workers = tuple(range(config.training.workers) if workers is None else workers)
    if len(workers) < config.training.workers:
        shards = jax.tree.map(lambda leaf: leaf[list(workers)], shards)
    of_these = dataclasses.replace(config, workers=len(workers), batch_size=batch_size * len(workers))
    program = (programs or Programs(dataset))(of_these, updates_per_epoch)
    return Setup(
        config,
        workers,
        key,
        draw,
        program,
        program.placement.scatter(shards),
        validation,
        dataset.test,
        updates_per_epoch,
        dataset.about,
        label_counts,
    )


def _try_out(protocol: optax.GradientTransformationExtraArgs, round: gj.Round) -> None:
    """Has a protocol refuse rounds that it cannot use before anything is written or compiled."""

    def update(params: Array, round: gj.Round) -> Any:
        return protocol.update(params, protocol.init(params), params, round=round)

    of_all = jax.vmap(update, in_axes=(0, None), axis_name="workers")
    jax.eval_shape(of_all, jax.ShapeDtypeStruct((round.num_workers, 1), jnp.float32), round)


def _divided(config: Config, dataset: Dataset, key: Array) -> tuple[Any, Any]:
    """The examples that are trained on, in a random order, and those that validate."""
    if dataset.validation is None:
        num_validation = config.data.validation_examples or dataset.num_validation
        num_validation = num_validation or max(data.number_of(dataset.train) // 10, 1)
        train, validation = data.hold_out(dataset.train, num_validation, key)
        return data.first(train, config.data.train_examples), validation
    if config.data.validation_examples is not None:
        raise ValueError(
            f"--dataset {config.data.dataset} has a validation set of its own: --validation-examples must "
            f"be left out; got {config.data.validation_examples}"
        )
    return data.shuffled(data.first(dataset.train, config.data.train_examples), key), dataset.validation


def sent(setup: Setup, rounds: gj.Round) -> traffic.Traffic:
    """What the run's protocol sends, by each of all W workers, in stacked rounds of those there are."""
    config = setup.config
    found = config.spec.count(rounds, replica(setup), **config.protocol_options)
    bytes_sent = np.zeros(config.training.workers)  # one that was lost sends nothing
    bytes_sent[list(setup.workers)] = found.bytes_sent
    return dataclasses.replace(found, bytes_sent=bytes_sent)


def replica(setup: Setup) -> Any:
    """The shapes and dtypes of one worker's parameters."""
    state = jax.eval_shape(setup.program.init, setup.key, setup.traced)
    return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape[1:], leaf.dtype), state.params)


def warning(setup: Setup) -> str | None:
    """What to say before the run, if anything: of workers that will never talk, for all that is asked
    for, of a protocol that is not made for so few exchanges, of workers that count unequally, and of a
    second momentum.
    """
    config, updates = setup.config, setup.config.training.epochs * setup.updates_per_epoch
    if (
        config.spec.defaults.get("momentum") == 0
        and config.optimization.momentum
        and "momentum" not in config.unused
    ):
        return (
            f"{config.communication.protocol} has a momentum of its own, and SGD has {config.optimization.momentum} as well: give "
            f"--momentum 0, or in a table momentum = 0.0 in its row"
        )
    draws_rounds, graph = config.spec.draws_rounds, setup.draw.graph
    if draws_rounds and not setup.are_all_there:
        left = graph.among(setup.workers)
        groups = groups_in_turn(left, 1, (1,) * left.num_workers)
        if len(groups) > 1:
            named = _named([setup.workers[i] for i in group] for group in groups)
            return (
                f"without the lost workers, the groups of workers {named} never learn from each "
                f"other: {graph.name} does not connect them"
            )
    takes_period = draws_rounds or "period" in config.spec.compiled
    if takes_period and config["period"] > updates and setup.are_all_there:
        rounds = training.draw_rounds(setup.draw, setup.key, 1, updates)
        if not sent(setup, rounds).bytes_sent.any():  # some also talk in between
            return (
                f"--period {config['period']} is beyond the run's {updates} updates: no worker will ever "
                f"talk to another"
            )
    is_in_turn = (
        config.communication.peers == "graph"
        and routes_of(config.communication.graph, config.communication.routes) == "in_turn"
    )
    if draws_rounds and is_in_turn and config.faults.pace:
        groups = groups_in_turn(graph, config["period"], config.faults.pace)
        if len(groups) > 1:
            pace = " ".join(map(str, config.faults.pace))
            return (
                f"with --pace {pace}, the groups of workers {_named(groups)} never learn from each "
                f"other: a slow worker always takes part in the same of the {graph.num_turns} turns of "
                f"{graph.name}. Give --pace numbers that share no factor with {graph.num_turns}"
            )
    if config.spec.conserved and config.faults.pace:
        left = graph.among(
            [i for i, pace in enumerate(config.faults.pace) if pace == min(config.faults.pace)]
        )
        if answered(left) != left:
            return (
                "between the updates of the slow workers, some of the others send and hear nothing: "
                "they lose their weight, and may diverge. Take an undirected graph, as --graph ring"
            )
    p = config["p"] if config.depends_on_p else 1
    often = (p if config.communication.peers == "graph" else 1 - (1 - p) ** 2) / config[
        "period"
    ]  # a peer may pick, too
    if config.spec.is_of_every_update and 0 < often < 1 / 8:
        return (
            f"{config.communication.protocol} can diverge where workers talk seldom: it is made for an exchange at "
            f"every update, and here they talk at one of {1 / often:.0f}"
        )
    mixes = config.spec.rounds == "graph" and not config.spec.conserved
    if mixes and (len({*config.faults.pace}) > 1 or not setup.are_all_there):
        round = jax.eval_shape(setup.draw, setup.key, 1)
        if not keeps_sum(round, may_miss=True):
            who = "without the lost workers, the others no longer"
            if setup.are_all_there:
                who = "with --pace, workers do not"
            return (
                f"{who} count equally, since they do not give each other equal weights on "
                f"{graph.name}. Where their data differ, use push_sum"
            )
    return None


def _named(groups: Iterable[Sequence[int]]) -> str:
    return " and ".join(f"({' '.join(map(str, group))})" for group in groups)


def start(setup: Setup) -> Progress:
    """A run before its first update: every worker holds the same replica."""
    placement = setup.program.placement
    initial = keys.derive(setup.key, Purpose.INITIALISE), setup.traced
    state = setup.program.init(*placement.share(initial))
    gone = {worker: 1 for worker in range(setup.config.training.workers) if worker not in setup.workers}
    return Progress(state, 0, traffic.silence(setup.config.training.workers), 0.0, gone)


def result(setup: Setup, progress: Progress) -> Result:
    """The figures of a run that has come to its end."""
    state, test = progress.state, setup.test
    of_workers = scores(setup, state, test)
    taking_part = _taking_part(setup, progress)
    replica = _mean_replica(setup, taking_part)
    of_mean = _scores_of_one(setup, replica, test)
    found: dict[str, Any] = {}
    for metric in setup.config.task.metrics:
        every = np.full(setup.config.training.workers, np.nan)  # of one that was lost there is no score
        every[list(setup.workers)] = of_workers[metric.name]
        found[f"rank0_{metric.name}"] = float(every[0])
        found[f"aggregate_{metric.name}"] = of_mean[metric.name]
        found[f"worker_{metric.name}"] = every.tolist()
    updates = progress.epoch * setup.updates_per_epoch
    bytes_sent = float(progress.traffic.bytes_sent.mean())
    all_reduce = traffic.expected_collective(setup.config.training.workers, replica[0], updates)
    return Result(
        scores=found,
        consensus_distance=float(metrics.consensus_distance(taking_part.params)),
        exchanges=int(progress.traffic.exchanges),
        bytes_sent_per_worker=bytes_sent,
        share_of_all_reduce_bytes=bytes_sent / max(float(all_reduce.bytes_sent.mean()), 1.0),
        updates=updates,
        updates_per_second=updates / progress.seconds,
    )


def sample(setup: Setup, progress: Progress) -> bytes | None:
    """What the mean replica writes; None where the task is not one of writing."""
    if setup.program.write is None:
        return None
    key = keys.derive(setup.key, Purpose.SAMPLE)
    written = setup.program.write(*_mean_replica(setup, _taking_part(setup, progress)), key)
    return np.asarray(written).tobytes()


def _mean_replica(setup: Setup, taking_part: WorkerState) -> tuple[Any, Any]:
    """Its parameters and what else it has, on a device of this process."""
    mean = metrics.mean_replica(taking_part.params), _aggregate_statistics(setup.config, taking_part)
    return jax.tree.map(lambda leaf: leaf.addressable_data(0), setup.program.placement.share(mean))


def scores(setup: Setup, state: WorkerState, examples: Any) -> dict[str, np.ndarray]:
    """Each metric of each worker that is there, on some examples: float64, by name."""
    found = setup.program.score(state.params, state.model_state, examples)
    return _of_metrics(setup, setup.program.placement.gather(found), examples)


def _scores_of_one(setup: Setup, replica: tuple[Any, Any], examples: Any) -> dict[str, float]:
    """Each metric of one replica, on some examples, by name."""
    found = _of_metrics(setup, setup.program.score_one(*replica, examples), examples)
    return {name: float(score) for name, score in found.items()}


def _of_metrics(setup: Setup, found: dict[str, Any], examples: Any) -> dict[str, np.ndarray]:
    """What the task's `score` gave, as each metric has it."""
    return {
        metric.name: metric.of(found[metric.name], data.number_of(examples))
        for metric in setup.config.task.metrics
    }


def measure(setup: Setup, progress: Progress, losses: Array) -> EpochMetrics | None:
    """After an epoch that is validated; workers that are out do not count."""
    config = setup.config
    if progress.epoch % config.training.validate_every and progress.epoch != config.training.epochs:
        return None
    of_workers = scores(setup, progress.state, setup.validation)
    rows, taking_part = setup.rows(progress.workers), _taking_part(setup, progress)
    of_mean = _scores_of_one(setup, _mean_replica(setup, taking_part), setup.validation)
    return EpochMetrics(
        epoch=progress.epoch,
        updates=progress.epoch * setup.updates_per_epoch,
        training_loss=float(np.mean(setup.program.placement.gather(losses))),
        scores={
            f"validation_{name}_{of}": float(getattr(values[rows], of)())
            for name, values in of_workers.items()
            for of in ("mean", "min", "max")
        }
        | {f"validation_{name}_aggregate": score for name, score in of_mean.items()},
        consensus_distance=float(metrics.consensus_distance(taking_part.params)),
        exchanges=int(progress.traffic.exchanges),
        bytes_sent_per_worker=float(progress.traffic.bytes_sent.mean()),
        seconds=progress.seconds,
    )


def _aggregate_statistics(config: Config, taking_part: WorkerState) -> Any:
    """What the mean replica has that is not a parameter: of the first worker, or the mean over all."""
    if config.training.aggregate_statistics == "mean":
        return metrics.mean_replica(taking_part.model_state)
    return jax.tree.map(lambda leaf: leaf[0], taking_part.model_state)


def _taking_part(setup: Setup, progress: Progress) -> WorkerState:
    """The state of the workers that are not out, stacked."""
    rows = setup.rows(progress.workers)
    if len(rows) == len(setup.workers):
        return progress.state
    return jax.tree.map(lambda leaf: leaf[np.array(rows)], progress.state)
