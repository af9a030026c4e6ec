"""The sections of settings. A field's name is its flag and its key in tables and stored files.

A field's metadata gives its role. A setting affects the `result` of a run, or only its `place` (devices
and files). It may also be compiled into the `program`, or be an option of a `protocol`. Records store
the settings that affect the result.

A migration is the code in `storage/migrations/` that reads a run of an earlier release. It sets hidden
settings, so that such a run keeps its behaviour.
"""

import dataclasses
from dataclasses import field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args

import tyro

from gossip_jax._training.workers import Backend
from gossip_jax.protocols import SPECS
from gossip_jax.protocols._compressed import CompressorName
from gossip_jax.runner.config.origin import Origin
from gossip_jax.runner.config.schedules import GraphName, PeersName, RoutesName
from gossip_jax.runner.config.user_protocol import ProtocolInfo
from gossip_jax.runner.tasks.registry import TASKS
from gossip_jax.runner.tasks.shards import Shards
from gossip_jax.runner.tasks.spec import Reader
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.tasks.user.adapter import TaskInfo
from gossip_jax.runner.util.cli import IntOrAuto, or_own
from gossip_jax.spec import Option

RESULT = {"of": ("result",)}
COMPILED = {"of": ("result", "program")}
OPTION = {"of": ("result", "protocol")}  # the protocol's Spec says whether it is compiled
PLACE = {"of": ("place",)}
PLACE_COMPILED = {"of": ("place", "program")}

MAY_CHANGE = {"may_change": True}
"""Marks a setting that may get another value with `--resume`."""

NOT_STORED = {"not_stored": True}
"""Marks a setting that is left out of `config.json`."""

LogName = Literal["tensorboard", "wandb"]
OnNan = Literal["stop", "isolate", "restart", "continue"]
StepsPerLaunch = Annotated[int | Literal["auto"], tyro.conf.arg(metavar="N|auto")]
if TYPE_CHECKING:
    ProtocolName = str
    ModelName = str
else:
    ProtocolName = Literal[*SPECS]
    ModelName = Literal[*dict.fromkeys(model for task in TASKS.values() for model in task.models)]

_DATASETS = tyro.conf.arg(metavar="{" + ",".join([*TASKS, "FILE.npz", "FOLDER", "NAME"]) + "}")
DatasetName = Annotated[str, _DATASETS]
_StepsOrShare = Annotated[int | str | None, tyro.conf.arg(metavar="STEPS|PERCENT")]
_PROTOCOLS = tyro.conf.arg(
    metavar=or_own(SPECS),
    help="How workers communicate. Your own protocol is FILE.py:NAME or MODULE:NAME: a function that "
    "returns a Protocol, or a Spec.",
)


@dataclasses.dataclass(frozen=True)
class DataConfig:
    """The task, its data, and how the data is partitioned among workers."""

    dataset: DatasetName = field(default="digits", metadata=COMPILED)
    """The dataset of a built-in task. digits and quadratic need no download. text is a --text-file, or
    the source of Python's standard library. Your own images: an .npz file (x_train, y_train, x_test,
    y_test), a folder with a subfolder for each class, or the name of a prepared tensorflow-datasets
    classification dataset."""

    task: str | None = field(default=None, metadata=COMPILED)
    """Your own data, model and loss, as FILE.py:NAME or MODULE:NAME. NAME is a gossip_jax.runner.Task,
    or a function that returns one. It replaces --dataset and --model."""

    task_args: tuple[str, ...] = field(default=(), metadata=COMPILED)
    """Keyword arguments of the function that --task names, such as rank=8 dropout=0.1."""

    task_dir: Path | None = field(default=None, metadata=PLACE_COMPILED | MAY_CHANGE)
    """The directory in which your own code and relative paths of data are looked up. Default: the one
    in which the run was started."""

    task_info: tyro.conf.Suppress[TaskInfo | None] = field(default=None, metadata=COMPILED)
    """The metrics and defaults of `task`, stored so that reading a run executes none of its code."""

    plain_task: tyro.conf.Suppress[bool] = field(default=True, metadata=COMPILED)
    """Only a migration turns it off. All-reduce then ignores the counts of a `task`, its optimizer gets
    a schedule's value, no loss and no `optimizer_args`, and the trained point is scored, also by a loss
    in training mode."""

    strict_task: tyro.conf.Suppress[bool] = field(default=True, metadata=RESULT)
    """Only a migration turns it off. All-reduce then leaves the model state of a `task` local, and a
    score that is random, stateful or no mean over examples gets a warning instead of a refusal."""

    task_object: tyro.conf.Suppress[Task | None] = field(
        default=None, metadata=PLACE_COMPILED | NOT_STORED
    )
    """A task passed from Python; `task` is then only its name."""

    data_dir: Path | None = field(default=None, metadata=PLACE | MAY_CHANGE)
    """The directory that holds the dataset: prepared by tensorflow-datasets or, for mnist,
    fashion_mnist and cifar10, the published files, also as torchvision saves them. Default:
    $TFDS_DATA_DIR, or ~/tensorflow_datasets; for cifar10, also Keras's directory."""

    download: bool = field(default=False, metadata=PLACE | MAY_CHANGE | NOT_STORED)
    """Download mnist, fashion_mnist or cifar10 into --data-dir, unless it is there.
    $GOSSIP_JAX_DATA_MIRROR names a mirror."""

    image_size: int | None = field(default=None, metadata=COMPILED)
    """Scale and crop your own images (a folder, or tensorflow-datasets) to a square of this side.
    Default: the size that most of them have, if that is at most 128; otherwise at most 64."""

    text_file: Path | None = field(default=None, metadata=RESULT | MAY_CHANGE)
    """With --dataset text: the text to train on. A file (plain, JSON, JSON Lines, CSV, TSV, Parquet
    or Arrow, optionally compressed), a folder, or a Hugging Face dataset as OWNER/NAME. Default: the
    source of Python's standard library."""

    text_encoding: str | None = field(default=None, metadata=RESULT | MAY_CHANGE)
    """The encoding of --text-file, such as cp1250 or shift_jis; raw uses its bytes without any
    conversion. Default: UTF-8, or what a byte order mark says."""

    text_field: str | None = field(default=None, metadata=RESULT | MAY_CHANGE)
    """The field of each record that holds the text, or several, as in prompt,completion. Default:
    text, content or body, or else the only string."""

    reader: tyro.conf.Suppress[int] = field(default=Reader.WHOLE.value, metadata=RESULT)
    """The `Reader` of a user's files. A resumed run uses its stored one, and so gets the same data."""

    text_bytes: int | None = field(default=None, metadata=RESULT)
    """Bytes of text to train on, sampled from the whole text. Default: all of a --text-file, and
    200,000 of a built-in text."""

    augment: bool = field(default=False, metadata=COMPILED)
    """Augment training images with random crops (4 pixels of padding) and horizontal flips."""

    validation_examples: int | None = field(default=None, metadata=COMPILED)
    """Training examples to hold out for validation. Default: the dataset's usual split."""

    holds_out_tenth: tyro.conf.Suppress[bool] = field(default=False, metadata=RESULT)
    """Only a migration turns it on. The default split then holds out a tenth of the training set, also
    if fewer of those examples are scored, or none."""

    train_examples: int | None = field(default=None, metadata=COMPILED)
    """Train on a random subset of this size, taken after the validation split. Default: all."""

    shards: Shards = field(default="iid", metadata=RESULT)
    """How training examples are partitioned. Into equal shards: at random (iid), with Dirichlet class
    proportions (dirichlet), or sorted by class (by_label). Or without dropping any: two sorted pieces a
    worker (two_pieces), each class in Dirichlet proportions over the workers (dirichlet_unequal), or by
    the task's own IDs (by_group)."""

    dirichlet_alpha: float = field(default=1.0, metadata=RESULT)
    """The concentration of Dirichlet --shards. 0.1 is strongly non-IID, 1 mildly so."""


@dataclasses.dataclass(frozen=True)
class ModelConfig:
    """The model of a built-in task."""

    model: ModelName | None = field(default=None, metadata=COMPILED)
    """An MLP with three hidden layers, a pre-activation ResNet-18 (narrow: a quarter of its channels;
    thesis: the thesis's initialisation instead of He's), a ResNet-20 or VGG-11 without batch
    statistics, a linear model, or a transformer. Default: mlp for images, else the only one that fits.
    """

    width: int = field(default=1024, metadata=COMPILED)
    """Units in each hidden layer of the MLP."""

    dropout: float = field(default=0.5, metadata=COMPILED)
    """Dropout rate after each hidden layer of the MLP. Its input has the same rate, but at most 0.2.
    0 turns dropout off."""

    context: int = field(default=64, metadata=COMPILED)
    """Context length of the transformer, in bytes."""

    layers: int = field(default=2, metadata=COMPILED)
    """Number of transformer blocks."""

    features: int = field(default=64, metadata=COMPILED)
    """Embedding size of the transformer, a multiple of 32."""

    dtype: Literal["float32", "bfloat16"] = field(default="float32", metadata=COMPILED)
    """The type in which the model computes its gradients. Parameters, the optimizer, exchanges and
    scores stay in float32."""


@dataclasses.dataclass(frozen=True)
class TrainingConfig:
    """The workers, the length of the run, and evaluation."""

    workers: IntOrAuto = field(default=4, metadata=COMPILED)
    """Number of workers, W, or auto: one for each device, and at least two."""

    epochs: int = field(default=20, metadata=RESULT | MAY_CHANGE)
    """Passes over the training set."""

    steps: int | None = field(default=None, metadata=RESULT | MAY_CHANGE)
    """Train for this many steps instead of --epochs."""

    total_examples: int | None = field(default=None, metadata=RESULT | MAY_CHANGE)
    """Train on this many examples of all workers, instead of --epochs or --steps. The steps are this
    number divided by --batch-size, rounded down."""

    eval_every: int | None = field(default=None, metadata=RESULT)
    """With --steps: steps between evaluations. This interval takes the place of an epoch in other
    flags. Default: a tenth of --steps, at most 500."""

    batch_size: int = field(default=128, metadata=COMPILED)
    """Global batch size: each worker takes batch-size / W examples a step."""

    accumulate: int = field(default=1, metadata=COMPILED | MAY_CHANGE)
    """Gradient accumulation: split each worker's batch into this many micro-batches, to save memory.
    It may differ between machines. Batch norm then sees one micro-batch at a time."""

    validate_every: int = field(default=1, metadata=RESULT)
    """Epochs between validations. The last epoch is always validated. With --steps but without
    --eval-every, the default leaves 20 steps or more between them."""

    evaluate_mean: Literal["auto", "always"] = field(default="auto", metadata=PLACE | MAY_CHANGE)
    """When a validation across hosts includes the mean replica, which sends parameters: if the replicas
    are equal or it costs at most a tenth of the protocol's bytes (auto), or always. The last validation
    includes it, and so does every one on a single host."""

    aggregate_statistics: tyro.conf.DisallowNone[Literal["rank0", "mean"] | None] = field(
        default=None, metadata=RESULT
    )
    """Model state of the mean replica, such as batch-norm statistics: the mean over workers, or worker
    0's, as in the thesis (rank0). Default: mean."""

    shuffle_intervals: tyro.conf.Suppress[bool] = field(default=False, metadata=RESULT)
    """Shuffle all examples between two evaluations together. Only a migration turns it on."""

    layer_metrics: bool = field(default=False, metadata=COMPILED)
    """At each validation, also record the norm of the workers' gradients, in total and for each layer,
    and each layer's consensus distance."""

    seed: int = field(default=0, metadata=RESULT)
    """Random seed. It gives the same rounds on every backend, and the same result up to rounding."""

    init_from: Annotated[tuple[str, ...], tyro.conf.arg(metavar="RUN[@STEP]")] = field(
        default=(), metadata=RESULT
    )
    """Start this new run from the last checkpoint of a stored run, or from a given step's. Give all
    settings as for any new run: only the model must be the same. With as many workers, each keeps its
    replica, and otherwise all start from the mean replica. Optimizer states are kept where they fit,
    and schedules start again. On the same data, the order and the validation split continue. For a run
    of several hosts, each host gives its own folder, or one gives all folders."""

    init_folders: tyro.conf.Suppress[tuple[str, ...]] = field(default=(), metadata=PLACE | NOT_STORED)
    """In a table: the folders that `init_from` stands for, since it may be the label of a row."""

    origin: tyro.conf.Suppress[Origin | None] = field(default=None, metadata=RESULT)
    """Identifies the checkpoint that `init_from` named when the run began."""

    backend: Backend = field(default="auto", metadata=PLACE_COMPILED | MAY_CHANGE)
    """One replica a device (pmap), several a device (shard_map), or all on one device (vmap). On CPU,
    pmap and shard_map create a device for each worker. auto uses as many devices as divide W."""

    steps_per_launch: StepsPerLaunch = field(default="auto", metadata=PLACE | MAY_CHANGE)
    """The most steps that one launch of a compiled program takes. In a single process, a launch
    also ends after about 1.5 seconds. auto: many on the GPUs or TPUs of one host, with the data on the
    devices. 1 leaves the loop and the data on the host, which is slower."""

    devices_per_worker: int = field(default=1, metadata=PLACE_COMPILED | MAY_CHANGE)
    """Shard each worker's parameters, optimizer state and batch over this many devices of its process
    (FSDP)."""

    workers_per_process: tuple[int, ...] = field(default=(), metadata=PLACE | MAY_CHANGE)
    """The number of workers of each process, such as 4 1. Default: equally many; but by their devices
    with --workers auto, or if W is no multiple of --num-processes."""

    @property
    def local_batch(self) -> int:
        """The number of examples that a worker takes in a step."""
        return self.batch_size // self.workers

    @property
    def micro_batch(self) -> int:
        """The number of examples that the loss gets at once."""
        return self.local_batch // self.accumulate


@dataclasses.dataclass(frozen=True)
class OptimizerConfig:
    """Each worker's local optimizer and its learning rate."""

    optimizer: str | None = field(default=None, metadata=COMPILED)
    """sgd (with Nesterov momentum), adamw, muon, or any other optax optimizer that takes a learning
    rate. Default: a task's own (task), adamw for text, else sgd."""

    optimizer_args: tuple[str, ...] = field(default=(), metadata=COMPILED)
    """Keyword arguments of the optimizer, also of a task's own, such as weight_decay=0.1 b2=0.95."""

    learning_rate: float | None = field(default=None, metadata=RESULT)
    """Peak learning rate. Default: a task's own (0.003 for text), else 0.001; with SGD, 0.005 for
    diloco and streaming_diloco, 0.01 for noloco and slowmo, and 0.03 for quasi_global_momentum."""

    momentum: float | None = field(default=None, metadata=COMPILED)
    """Nesterov momentum of SGD. Default: 0.99; 0.9 for diloco, streaming_diloco, noloco and slowmo; 0
    for quasi_global_momentum, which has its own."""

    schedule: Literal["constant", "cosine", "linear", "task"] | None = field(
        default=None, metadata=COMPILED
    )
    """Learning-rate schedule; cosine and linear decay to --final-rate. Default: a task's own (task),
    cosine for text, else constant."""

    warmup: _StepsOrShare = field(default=None, metadata=COMPILED)
    """Length of the linear warm-up, such as 100 or 5%. Default: 20 for text, else 0."""

    decay_for: _StepsOrShare = field(default=None, metadata=COMPILED)
    """With a cosine or linear --schedule: keep the peak rate until this many steps are left, such as
    200 or 20% (warmup-stable-decay). Default: the decay begins after the warm-up."""

    final_rate: float | None = field(default=None, metadata=COMPILED)
    """The fraction of the peak rate to which it decays. Default: 0.1 for cosine, 0 for linear."""

    halve_after: tuple[int, ...] = field(default=(), metadata=COMPILED)
    """Epochs after which the learning rate is halved."""

    tenth_after: tuple[int, ...] = field(default=(), metadata=COMPILED)
    """Epochs after which the learning rate is divided by ten."""

    clip: float | None = field(default=None, metadata=COMPILED)
    """Clip each worker's gradient (with all_reduce, the mean gradient) to this global norm; 0 disables
    clipping. Default: 1 for text, else 0."""

    layerwise: bool | None = field(default=None, metadata=COMPILED)
    """With muon, lamb and other optimizers that work on a matrix or a layer: give them each of a
    model's stacked layers by itself, and muon a convolution as a matrix. Default: True."""


@dataclasses.dataclass(frozen=True)
class CommunicationConfig:
    """The protocol and its communication schedule."""

    protocol: Annotated[str, _PROTOCOLS] = field(default="elastic_gossip", metadata=COMPILED)

    p: Annotated[float | str | None, tyro.conf.arg(metavar="P|SCHEDULE")] = field(
        default=None, metadata=RESULT
    )
    """Communication probability: the chance that a worker starts an exchange at a step. Default: 1/32,
    or 1 for noloco, gradient_tracking and quasi_global_momentum.

    Like --alpha, it may be a schedule: 1/4,1/16@100,0@90% is 1/4 at first, 1/16 after 100 steps, and 0
    after 90% of the run. FILE.py:NAME names an optax schedule."""

    target_distance: float | None = field(default=None, metadata=RESULT)
    """Control p, from the given one on, so that the consensus distance stays below this."""

    byte_budget: float | None = field(default=None, metadata=RESULT)
    """With --target-distance: the most bytes that a worker sends on average, such as 5e8."""

    controller: str | None = field(default=None, metadata=RESULT)
    """Your own control of p and α, as FILE.py:NAME: a function that gets a runner.Measurement, and
    returns a dict of new values."""

    control_every: int = field(default=50, metadata=RESULT)
    """With --target-distance or --controller: the steps between two decisions."""

    peers: Annotated[str | None, tyro.conf.arg(metavar=or_own(get_args(PeersName)))] = field(
        default=None, metadata=RESULT
    )
    """Peer selection: a random peer for each worker (uniform), a random matching (pairing), or the
    neighbours in --graph. Default: pairing for noloco, graph for protocols that need one, else uniform.
    Your own is a function of (key, step) that returns a gossip_jax.Round.
    """

    graph: Annotated[str, tyro.conf.arg(metavar=or_own(get_args(GraphName)))] = field(
        default="ring", metadata=RESULT
    )
    """With --peers graph: the topology. A torus is as square as possible; base is the Base-2 graph.
    Your own is a Graph, a networkx graph, edges, a mixing matrix, or a function of W giving one."""

    routes: RoutesName | None = field(default=None, metadata=RESULT)
    """With --peers graph, the edges used at a step: all (every), round-robin (in_turn), a random set
    with probability p (at_random), or MATCHA's sample with budget p (matcha). Default: in_turn for
    base, else every.

    With other peers: only the communicating workers send (pairs), or their whole matching does, which
    compiles faster (matchings). Unless you choose, up to 16 workers use pairs (8 for pairing with
    p = 1)."""

    overlap: Annotated[int, tyro.conf.arg(metavar="STEPS")] = field(default=0, metadata=COMPILED)
    """Run each exchange while training continues, and apply it this many steps later, or when the next
    one is due. For elastic_gossip, corrected_gossip, local_sgd, diloco and sparse_loco."""

    balance: bool = field(default=False, metadata=COMPILED)
    """Let a slower machine take fewer local steps between exchanges, by its measured speed. --steps
    counts those of the fastest. For the same protocols as --overlap."""

    shares: tuple[int, ...] = field(default=(), metadata=RESULT)
    """--balance with fixed shares, which is reproducible: one number a worker. With 4 1, the second
    takes one step for every four of the first."""

    worker_weights: Literal["equal", "steps", "examples"] = field(default="steps", metadata=COMPILED)
    """What a replica counts in exchanges and in the mean replica: the same as the others, its share of
    the steps under --balance, or its number of training examples, as in FedAvg. examples is for the
    same protocols as --overlap."""

    participation: Annotated[float, tyro.conf.arg(metavar="C")] = field(default=1.0, metadata=COMPILED)
    """Client sampling: in each period, only this random share of the workers trains and is averaged.
    Their number is rounded. For local_sgd, which is then FedAvg, and diloco."""

    share_statistics: tyro.conf.DisallowNone[bool | None] = field(default=None, metadata=RESULT)
    """Average the model state, such as batch-norm statistics, whenever all workers synchronise, as in
    local_sgd or diloco. Default: on with --participation. All-reduce averages only the state that
    training reads, and needs this flag or --no-share-statistics if that depends on the batch."""

    protocol_args: tuple[str, ...] = field(default=(), metadata=COMPILED)
    """Keyword arguments of your own --protocol, such as radius=0.5."""

    protocol_info: tyro.conf.Suppress[ProtocolInfo | None] = field(default=None, metadata=COMPILED)
    """Describes a user's protocol, as `task_info` does a task."""

    derived_defaults: tyro.conf.Suppress[tuple[str, ...]] = field(default=(), metadata=RESULT)
    """The settings of the outer optimizer whose values were derived from the run's first length."""


# These options have wider types than in the Specs, since they also take a schedule or a user's code.
_WIDER_TYPES = {
    "alpha": Annotated[float | str | None, tyro.conf.arg(metavar="ALPHA|SCHEDULE")],
    "compressor": Annotated[
        str | None, tyro.conf.arg(metavar=or_own(["None", *get_args(CompressorName)]))
    ],
}


def _options_by_name() -> dict[str, dict[str, Option]]:
    """Returns, for each option's name, the protocols that have it, with their declarations of it."""
    options: dict[str, dict[str, Option]] = {"alpha": {}, "period": {}}  # these two come first
    for spec in SPECS.values():
        for option in spec.options:
            options.setdefault(option.name, {})[spec.name] = option
    return options


def _option_field(name: str, by_protocol: dict[str, Option]) -> tuple[str, Any, Any]:
    """Returns an option's name, type and field. Its help names its protocols and their defaults."""
    protocols_by_default: dict[str, list[str]] = {}
    for protocol, option in by_protocol.items():
        default = ""
        if option.kind is not bool and (option.default is not None or option.shown):
            default = f" (default: {option.shown or option.default})"
        protocols_by_default.setdefault(default, []).append(protocol)
    clauses = [", ".join(protocols) + default for default, protocols in protocols_by_default.items()]
    if name == "period":
        clauses.append("every protocol that selects peers (default: 1)")

    first_option, *_ = by_protocol.values()
    help_marker = tyro.conf.arg(
        help=f"{first_option.help} For {'; '.join(clauses)}.", help_behavior_hint=""
    )
    # A switch keeps its declared default. So does `variant`, which the records of all protocols hold.
    if first_option.kind is bool or name == "variant":
        return (
            name,
            Annotated[first_option.kind, help_marker],
            field(default=first_option.default, metadata=OPTION),
        )
    # None stands for the default of the run's protocol.
    optional_type = _WIDER_TYPES.get(name, first_option.kind | None)
    return name, Annotated[optional_type, help_marker], field(default=None, metadata=OPTION)


_OPTION_FIELDS = [_option_field(name, by_protocol) for name, by_protocol in _options_by_name().items()]
_Options = dataclasses.make_dataclass("_Options", _OPTION_FIELDS, frozen=True)


@dataclasses.dataclass(frozen=True)
class ProtocolOptions(_Options):
    """Hyperparameters of individual protocols. Each protocol has its own defaults."""


@dataclasses.dataclass(frozen=True)
class AsynchronousConfig:
    """Asynchronous Elastic Gossip: no worker waits for another."""

    asynchronous: bool = field(default=False, metadata=RESULT)
    """Run each worker at its own speed, in a thread or with --ray on a cluster. The run ends when the
    steps of all workers add up to those of the synchronous run. Only with --protocol elastic_gossip."""

    ray: Annotated[str | None, tyro.conf.arg(metavar="ADDRESS")] = field(
        default=None, metadata=PLACE | MAY_CHANGE | NOT_STORED
    )
    """Run the workers on this Ray cluster: HOST:PORT of its head node, or auto. Start it with `ray
    start`, and run this command on one of its nodes. Implies --asynchronous; needs the extra ray.
    Give it again with --resume."""

    straggler: float = field(default=1.0, metadata=PLACE | MAY_CHANGE)
    """With --asynchronous: make the steps of the last worker take this many times as long."""

    exchange_timeout: float = field(default=30.0, metadata=PLACE | MAY_CHANGE)
    """With --asynchronous: seconds after which a silent peer is avoided. It must exceed the step time
    of the slowest worker."""

    worker_resources: Annotated[tuple[str, ...], tyro.conf.arg(metavar="NAME=AMOUNT")] = field(
        default=(), metadata=PLACE | MAY_CHANGE | NOT_STORED
    )
    """With --ray: the Ray resources of each worker, such as GPU=1 CPU=4. State them if the cluster
    scales up from zero. Default: CPU=1, and one GPU or TPU chip if the cluster has any now."""


@dataclasses.dataclass(frozen=True)
class FaultConfig:
    """Workers that drop out, are slow, or diverge."""

    drop_rate: float = field(default=0.0, metadata=RESULT)
    """Worker dropout: the probability that a worker skips a step, without training or communicating.
    Not for protocols that need all workers."""

    pace: tuple[int, ...] = field(default=(), metadata=RESULT)
    """Simulated stragglers, one number a worker: with 1 1 1 5, the last worker takes every fifth step
    and skips the others. Not for protocols that need all workers."""

    on_nan: OnNan = field(default="stop", metadata=RESULT | MAY_CHANGE)
    """When a worker becomes NaN or infinite: stop and save the last healthy state; isolate it from
    later rounds and from the mean replica; restart it from a healthy worker; or continue with it.
    """


@dataclasses.dataclass(frozen=True)
class OutputConfig:
    """The run directory, checkpoints and logs."""

    out: Path | None = field(default=None, metadata=PLACE | NOT_STORED)
    """A new directory for the run. With --resume, the run is copied here and continues here. Default:
    runs/DATASET-PROTOCOL-TIME-PID."""

    if_exists: Literal["fail", "resume"] = field(default="fail", metadata=PLACE | NOT_STORED)
    """If --out holds a run already: fail, or resume it. With resume, the same command starts a run,
    continues it, and shows it once it has finished; other settings or edited code are refused."""

    resume: Path | None = field(default=None, metadata=PLACE | NOT_STORED)
    """Resume the run in this directory, with its stored settings. You may raise --epochs or --steps,
    and change --on-nan, the devices, the paths of inputs, and the flags for checkpoints and logs."""

    accept_changes: bool = field(default=False, metadata=PLACE | MAY_CHANGE | NOT_STORED)
    """Continue a run although its code or data have changed, or cannot be compared with the earlier
    ones. The run records that."""

    export: Path | None = field(default=None, metadata=PLACE | MAY_CHANGE | NOT_STORED)
    """At the end, write the mean replica to this path, as gossip-jax export does."""

    abandon: tuple[str, ...] = field(default=(), metadata=PLACE | MAY_CHANGE | NOT_STORED)
    """Set aside this work, and continue without it. A run that cannot continue otherwise, as when two
    machines have trained separately, prints the values to choose from."""

    checkpoint_every: int | None = field(default=None, metadata=PLACE | MAY_CHANGE)
    """Epochs between checkpoints; 0 saves only after an interrupt or a lost process. Default: as
    often as keeps writing below 5% of the run time. The last two are kept, and the best validation
    always has one."""

    checkpoint_seconds: float | None = field(default=None, metadata=PLACE | MAY_CHANGE)
    """Seconds between checkpoints, also within an epoch. The last epoch is always saved."""

    keep_every: Annotated[int | None, tyro.conf.arg(metavar="STEPS")] = field(
        default=None, metadata=PLACE | MAY_CHANGE
    )
    """Also save a checkpoint at this interval of steps, and never delete it. --init-from RUN@STEP
    starts a new run from one."""

    keep_steps: tyro.conf.Suppress[tuple[int, ...]] = field(default=(), metadata=PLACE | NOT_STORED)
    """In a table: the steps whose checkpoints other rows start from."""

    checkpoints: Literal["local", "gathered"] = field(default="local", metadata=PLACE | MAY_CHANGE)
    """With several processes: each saves its own workers (local), or sends their state to process 0,
    which saves all (gathered)."""

    log: LogName | None = field(default=None, metadata=PLACE | MAY_CHANGE)
    """Also log metrics to OUT/tensorboard, or to Weights & Biases in OUT/wandb (offline unless
    WANDB_MODE says otherwise). Needs the extra of the same name."""

    profile: Path | None = field(default=None, metadata=PLACE | MAY_CHANGE | NOT_STORED)
    """Write a JAX profiler trace of a few steps to this directory, before training."""

    cache: bool = field(default=True, metadata=PLACE | MAY_CHANGE)
    """Cache compiled programs and decoded datasets in ~/.cache/gossip_jax ($XDG_CACHE_HOME)."""

    collect_models: bool = field(default=True, metadata=PLACE | MAY_CHANGE)
    """With several processes: at the end, send every worker's final and best model to process 0. Each
    machine gets the final mean replica either way."""
