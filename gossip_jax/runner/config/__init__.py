"""The settings of a run, and whether they make sense."""

import dataclasses
import functools
import math
from collections.abc import Iterable
from dataclasses import field
from pathlib import Path
from types import UnionType
from typing import TYPE_CHECKING, Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import numpy as np
import tyro

from gossip_jax import checks
from gossip_jax.draws import Draw
from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import optimizers
from gossip_jax.runner.config.schedules import GraphName, RoutesName, law_of_rounds
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.images.models import OF_FIXED_WIDTH
from gossip_jax.runner.tasks.registry import TASKS
from gossip_jax.runner.tasks.shards import Shards
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.util import numerics
from gossip_jax.runner.util.cli import flag
from gossip_jax.spec import Option, Spec, communication_period
from gossip_jax.workers import Backend

LogName = Literal["tensorboard", "wandb"]
OnNan = Literal["stop", "isolate", "restart", "continue"]
if TYPE_CHECKING:
    ProtocolName = str
    DatasetName = str
    ModelName = str
else:
    ProtocolName = Literal[*SPECS]
    DatasetName = Literal[*TASKS]
    ModelName = Literal[*dict.fromkeys(model for task in TASKS.values() for model in task.models)]


# What a setting is of: it is declared with one of these.
RESULT = {"of": ("result",)}  # runs that differ in it differ in what comes out
COMPILED = {"of": ("result", "program")}  # so do they, and it is compiled in
OPTION = {"of": ("result", "protocol")}  # so do they, and the protocol's Spec says the rest
PLACE = {"of": ("place",)}  # it says where a run takes place, or where its files are
MAY_CHANGE = {"may_change": True}  # a run that goes on may have another one than before

_FALLS = ("halve_after", "tenth_after")  # of the learning rate
_DEFAULTS = {
    "alpha": 0.5,
    "period": 1,
    "p": 1 / 32,
    "peers": "uniform",
    "optimizer": "sgd",
    "learning_rate": 0.001,
    "momentum": 0.99,
    "schedule": "constant",
    "warmup": 0,
    "clip": 0.0,
}
"""Where neither the protocol nor the task says otherwise. Records have α, τ and p for all protocols."""

_NEEDS = {
    "dirichlet_alpha": ("shards", "dirichlet"),
    "graph": ("peers", "graph"),
    "routes": ("peers", "graph"),
}
"""Settings that change nothing unless another one has this value."""

_IDLE_WITH = {
    "width": ("model", OF_FIXED_WIDTH),
    "fraction": ("compressor", ("quantise", "sign", "identity")),
    "bits": ("compressor", ("top_k", "random_k", "sign", "identity")),
}
"""Settings that change nothing where another one has one of these values."""


def _later(value: Any) -> dict[str, Any]:
    """Of a setting that came later than the first records: the value that their runs had."""
    return {"absent": value}


def _help_of_protocols() -> str:
    return "; ".join(
        ["How the workers communicate", *(f"{s.name}: {s.summary}" for s in SPECS.values())]
    )


def _defaults_of(name: str) -> str:
    """What an option is where it is not given, and for which protocols, if that makes a difference."""
    defaults = {
        spec.name: f"{option.shown or option.default}"
        for spec in SPECS.values()
        for option in spec.options
        if option.name == name
    }
    if len(alike := set(defaults.values())) == 1:
        return alike.pop()
    return ", ".join(f"{default} for {owner}" for owner, default in defaults.items())


_PROTOCOL_HELP = tyro.conf.arg(help=_help_of_protocols())
_ALPHA_HELP = tyro.conf.arg(help=f"The moving rate. Where not given: {_defaults_of('alpha')}.")
_PERIOD_HELP = tyro.conf.arg(
    help=f"{communication_period().help} Where not given: {_defaults_of('period')}, else 1."
)


def _with_options(config: type) -> type:
    """Adds a setting for each option of a protocol that has none yet: None, where it is not given.

    Raises:
      ValueError: an option would be taken for another setting of its name, or could not be given.
    """
    first: dict[str, tuple[Spec, Option]] = {}
    for spec in SPECS.values():
        for option in spec.options:
            other, alike = first.setdefault(option.name, (spec, option))
            if option.kind != alike.kind:
                raise ValueError(
                    f"{spec.name}: {other.name} has another kind of option {option.name!r}"
                )
            if option.kind is bool and option.default:
                raise ValueError(f"{spec.name}: a switch is off by default, {option.name!r} too")
            if option.name in config.__annotations__:
                if "protocol" not in getattr(config, option.name).metadata["of"]:
                    raise ValueError(f"{spec.name}: {option.name!r} is a setting of all runs already")
            else:
                owners = [s.name for s in SPECS.values() if s.has(option.name)]
                text = f"Of {', '.join(owners)}: {option.help}"
                if option.default is not None and option.kind is not bool:
                    text += f" Where not given: {_defaults_of(option.name)}."
                described = tyro.conf.arg(help=text)
                # A switch is off where it is not given.
                kind, unset = (bool, False) if option.kind is bool else (option.kind | None, None)
                config.__annotations__[option.name] = Annotated[kind, described]
                setattr(config, option.name, field(default=unset, metadata=OPTION | _later(unset)))
    return config


@dataclasses.dataclass(frozen=True)
@_with_options
class Config:
    """What is learnt, by which workers, and how."""

    dataset: DatasetName = field(default="digits", metadata=COMPILED)
    """What to learn. digits ships inside scikit-learn; quadratic, least squares, is made on the spot;
    text is the source of Python's standard library, or a --text-file. The others are read with
    tensorflow-datasets, or mnist and fashion_mnist from IDX files."""

    data_dir: Path | None = field(default=None, metadata=PLACE | MAY_CHANGE)
    """Where the prepared datasets of tensorflow-datasets are, or the four IDX files of mnist or
    fashion_mnist (train-images-idx3-ubyte, ..., gzipped or not). Where not given: $TFDS_DATA_DIR,
    ~/tensorflow_datasets or, beside the checkout, shared/data/tfds."""

    model: ModelName | None = field(default=None, metadata=COMPILED)
    """What learns it: a perceptron with three hidden layers (mlp), a pre-activation ResNet-18, a
    ResNet-20 or a VGG-11 without statistics of a batch, a vector of parameters (linear), or a
    transformer. Where not given: mlp for images, else the only one that fits."""

    augment: bool = field(default=False, metadata=COMPILED)
    """Crop the training images at random, from 4 pixels of padding, and flip them left to right."""

    protocol: Annotated[ProtocolName, _PROTOCOL_HELP] = field(
        default="elastic_gossip", metadata=COMPILED
    )
    variant: Literal["pull", "push"] = field(default="pull", metadata=OPTION)
    """Of gossiping_sgd: fetch the peer's parameters, or send one's own."""

    peers: Literal["uniform", "pairing", "graph"] | None = field(default=None, metadata=RESULT)
    """Who talks to whom: each worker picks a peer at random (uniform), all workers are matched in pairs
    (pairing), or neighbours in --graph talk (graph). Where not given: pairing for noloco, graph for
    dpsgd and other protocols that need a graph, else uniform."""

    graph: GraphName = field(default="ring", metadata=RESULT | _later("ring"))
    """With --peers graph: who are neighbours. A torus is as square as can be; base is Base-2."""

    routes: RoutesName | None = field(default=None, metadata=RESULT | _later(None))
    """With --peers graph, which connections a worker uses at an update: all of them (every), one after
    the other (in_turn), a random one, with probability p (at_random), or a random share of them, p on
    average, chosen as in MATCHA (matcha). Where not given: in_turn for base, else every.

    With other peers, pairs: only workers that talk send anything. This is so by itself for up to 8
    workers, and takes longer to compile for more."""

    workers: int = field(default=4, metadata=COMPILED)
    """W, the number of workers."""

    p: float | None = field(default=None, metadata=RESULT)
    """Of the gossip protocols: the probability that a worker initiates contact at an update. Where not
    given: 1 for noloco, else 1/32."""

    alpha: Annotated[float | None, _ALPHA_HELP] = field(default=None, metadata=OPTION)
    period: Annotated[int | None, _PERIOD_HELP] = field(default=None, metadata=OPTION)

    shards: Shards = field(default="iid", metadata=RESULT | _later("iid"))
    """How the training examples are divided among the workers, in equal numbers: at random (iid), in
    proportions of the classes that each worker draws (dirichlet), or sorted by class (by_label)."""

    dirichlet_alpha: float = field(default=1.0, metadata=RESULT | _later(1.0))
    """With --shards dirichlet: the smaller it is, the fewer classes a worker has. 0.1 is usual for very
    unequal data, 1 for somewhat unequal ones."""

    epochs: int = field(default=20, metadata=RESULT | MAY_CHANGE)
    """Passes over the training set."""

    batch_size: int = field(default=128, metadata=COMPILED)
    """Examples in an update, over all workers: each takes batch-size / W of them."""

    optimizer: str | None = field(default=None, metadata=COMPILED | _later("sgd"))
    """What each worker trains with: sgd, which is with Nesterov momentum, adamw, or any other one of
    optax that takes a learning rate. Where not given: adamw for texts, else sgd."""

    optimizer_args: tuple[str, ...] = field(default=(), metadata=COMPILED | _later(()))
    """Arguments of optax's function, such as weight_decay=0.1 b2=0.95."""

    learning_rate: float | None = field(default=None, metadata=RESULT)
    """Of the optimizer. Where not given: 0.003 for texts, else 0.001."""

    momentum: float | None = field(default=None, metadata=COMPILED)
    """Of SGD, with Nesterov's. Where not given: 0 for quasi_global_momentum, which has one of its own,
    else 0.99."""

    schedule: Literal["constant", "cosine"] | None = field(
        default=None, metadata=COMPILED | _later("constant")
    )
    """Whether the learning rate stays, or falls along half a cosine to a tenth over the run. Where not
    given: cosine for texts, else constant."""

    warmup: int | None = field(default=None, metadata=COMPILED | _later(0))
    """Updates in which the learning rate grows to its height. Where not given: 20 for texts, else 0."""

    clip: float | None = field(default=None, metadata=COMPILED | _later(0.0))
    """The largest norm of a worker's gradient, or with all_reduce of their mean: a longer one is scaled
    down to it; 0 sets no limit. Where not given: 1 for texts, else 0."""

    halve_after: tuple[int, ...] = field(default=(), metadata=COMPILED)
    """Epochs after each of which the learning rate is halved."""

    tenth_after: tuple[int, ...] = field(default=(), metadata=COMPILED | _later(()))
    """Epochs after each of which the learning rate falls to a tenth."""

    width: int = field(default=1024, metadata=COMPILED)
    """Units in each of the MLP's three hidden layers."""

    text_file: Path | None = field(default=None, metadata=RESULT | MAY_CHANGE | _later(None))
    """With --dataset text: what to learn; where not given, the source of Python's standard library."""

    text_bytes: int = field(default=200_000, metadata=RESULT | _later(200_000))
    """How many bytes of a text to learn from, taken from all over it. A shorter text is used whole."""

    context: int = field(default=64, metadata=COMPILED | _later(64))
    """Of the transformer: how many of the preceding bytes a prediction may use."""

    layers: int = field(default=2, metadata=COMPILED | _later(2))
    """Of the transformer: its blocks."""

    features: int = field(default=64, metadata=COMPILED | _later(64))
    """Of the transformer: the features of a byte, a multiple of 32."""

    validation_examples: int | None = field(default=None, metadata=COMPILED)
    """Held out from the training set; where not given, as the dataset's usual split has it."""

    train_examples: int | None = field(default=None, metadata=COMPILED)
    """Train on so many of the examples that are left after --validation-examples are held out, drawn at
    random; on all where not given."""

    validate_every: int = field(default=1, metadata=RESULT)
    """Epochs between two validations; the last epoch always has one."""

    drop_rate: float = field(default=0.0, metadata=RESULT | _later(0.0))
    """The probability that a worker sits out an update, neither training nor talking. Not with a
    protocol that needs all workers."""

    pace: tuple[int, ...] = field(default=(), metadata=RESULT | _later(()))
    """For workers that are slower than others, a number for each worker: with 1 1 1 5, the last makes
    every fifth update only, and sits out those between, so that nobody waits for it. Not with a
    protocol that needs all workers."""

    on_nan: OnNan = field(default="stop", metadata=RESULT | MAY_CHANGE | _later("stop"))
    """When a worker turns NaN or infinite: stop, with the run saved as it was before; isolate it, so
    that it keeps out of all later rounds and of the aggregate; restart it from a healthy worker; or
    continue with it."""

    aggregate_statistics: Literal["rank0", "mean"] = field(
        default="rank0", metadata=RESULT | _later("rank0")
    )
    """The batch-norm statistics that the mean replica is scored with: worker 0's, as in the thesis
    (rank0), or the mean over workers of their running means and variances (mean)."""

    backend: Backend = field(default="auto", metadata={"of": ("place", "program")} | MAY_CHANGE)
    """One replica a device (pmap), equally many on each (shard_map), or all on one (vmap). On CPU, pmap
    and shard_map make as many CPU devices as workers. auto takes pmap if there are enough devices,
    else shard_map on as many as divide the workers equally, or vmap if that is only one."""

    seed: int = field(default=0, metadata=RESULT)
    """The same seed gives the same rounds on every backend, and the same result up to rounding."""

    profile: Path | None = field(default=None, metadata=PLACE | MAY_CHANGE)
    """A directory for a trace of a few updates by JAX's profiler, made before the run begins."""

    cache: bool = field(default=True, metadata=PLACE | MAY_CHANGE)
    """Keep compiled programs and decoded datasets in ~/.cache/gossip_jax ($XDG_CACHE_HOME), for the
    next run to find."""

    out: Path | None = field(default=None, metadata=PLACE)
    """A new directory for the results; runs/DATASET-PROTOCOL-TIME-PROCESS where not given."""

    log: LogName | None = field(default=None, metadata=PLACE | MAY_CHANGE)
    """Also keep loss, scores, consensus distance, bytes and updates a second, as the run goes, for a
    program that shows them: TensorBoard's event files in OUT/tensorboard, or a run of Weights & Biases
    in OUT/wandb, which sends nothing unless WANDB_MODE is online. Install it with '.[tensorboard]' or
    '.[wandb]'."""

    checkpoint_every: int | None = field(default=None, metadata=PLACE | MAY_CHANGE)
    """Epochs between two checkpoints. With 0, there is one only where the run is interrupted or a
    process is lost. Where neither this nor --checkpoint-seconds is given, writing them takes 5% of the
    time, while training goes on. The last two are kept, and the one with the best validation score."""

    checkpoint_seconds: float | None = field(default=None, metadata=PLACE | MAY_CHANGE)
    """Seconds between two checkpoints, instead of epochs. There always is one of the last epoch."""

    resume: Path | None = field(default=None, metadata=PLACE)  # its help is below

    def checked(self) -> "Config":
        """These settings, with those filled in that depend on others and were not given.

        Raises:
          ValueError: a setting is out of range, or does not go with another one.
        """
        self._require_ranges()
        filled = self._filled()
        filled._require_compatible()
        return filled

    def _require_ranges(self) -> None:
        counts = ("workers", "epochs", "batch_size", "width", "validate_every")
        for name in (*counts, "text_bytes", "context", "layers"):
            checks.at_least_one("train", flag(name), getattr(self, name))
        for name in ("period", "validation_examples", "train_examples"):
            if getattr(self, name) is not None:
                checks.at_least_one("train", flag(name), getattr(self, name))
        for name in (*_FALLS, "pace"):
            for number in getattr(self, name):
                checks.at_least_one("train", flag(name), number)
        of_heads = self.features > 0 and self.features % 32 == 0
        _require(of_heads, "features", "a multiple of 32", self.features)
        if "text_file" not in self.task.reads and self.text_file is not None:
            raise ValueError(
                f"train: --text-file must be left out with --dataset {self.dataset}; got "
                f"{self.text_file}"
            )
        if self.p is not None:
            checks.in_range("train", "--p", self.p, "[0, 1]")
        if self.alpha is not None:
            checks.in_range("train", "--alpha", self.alpha, "(0, 1]")
        if (rate := self.learning_rate) is not None:
            _require(rate > 0, "learning_rate", "positive", rate)
            _require(math.isfinite(rate), "learning_rate", "finite", rate)
        if self.momentum is not None:
            _require(0 <= self.momentum < 1, "momentum", "in [0, 1)", self.momentum)
        if self.clip is not None:
            _require(0 <= self.clip < math.inf, "clip", "0 or more, and finite", self.clip)
        if self.warmup is not None:
            _require(0 <= self.warmup < 2**31, "warmup", "0 or more, and below 2^31", self.warmup)
        _require(0 <= self.seed < 2**32, "seed", "in [0, 2^32)", self.seed)
        every, seconds = self.checkpoint_every, self.checkpoint_seconds
        _require(every is None or every >= 0, "checkpoint_every", "0 or more", every)
        _require(seconds is None or 0 <= seconds < math.inf, "checkpoint_seconds", "0 or more", seconds)
        if every is not None and seconds is not None:
            raise ValueError(
                f"train: checkpoints are written every so many epochs or seconds, not both; got "
                f"--checkpoint-every {every} and --checkpoint-seconds {seconds}"
            )
        _require(0 <= self.drop_rate < 1, "drop_rate", "in [0, 1)", self.drop_rate)
        one_each = f"a number for each of the {self.workers} workers"
        _require(len(self.pace) in (0, self.workers), "pace", one_each, _listed(self.pace))
        alpha = self.dirichlet_alpha
        _require(0 < alpha < math.inf, "dirichlet_alpha", "positive and finite", alpha)
        if self.task.labels is None:
            _require(self.shards == "iid", "shards", f"iid with --dataset {self.dataset}", self.shards)
        _require(
            self.spec.rounds != "fixed graph" or self.peers in (None, "graph"),
            "peers",
            f"graph with {self.protocol}",
            self.peers,
        )
        if self.batch_size % self.workers:
            raise ValueError(
                f"train: --batch-size counts the examples of all workers, so it must be a multiple of "
                f"--workers; got {self.batch_size} for {self.workers} workers"
            )
        if self.model not in (None, *self.task.models):
            raise ValueError(
                f"train: --model must be {' or '.join(self.task.models)} with --dataset "
                f"{self.dataset}; got {self.model}"
            )

    def _filled(self) -> "Config":
        defaults = _DEFAULTS | {"model": self.task.models[0]}
        if self.spec.rounds in ("graph", "fixed graph"):
            defaults["peers"] = "graph"
        elif self.spec.rounds == "pairs":
            defaults |= {"peers": "pairing", "p": 1.0}
        defaults |= {**self.spec.defaults, **self.task.defaults}
        defaults |= {option.name: option.default_for(self.workers) for option in self.spec.options}
        not_given = {name: default for name, default in defaults.items() if getattr(self, name) is None}
        return dataclasses.replace(self, **not_given)

    def _require_compatible(self) -> None:
        if not self.spec.may_miss_workers:
            _require(not self.drop_rate, "drop_rate", f"0 with {self.protocol}", self.drop_rate)
            _require(not self.pace, "pace", f"left out with {self.protocol}", _listed(self.pace))
            is_allowed = self.on_nan in ("stop", "continue")
            _require(is_allowed, "on_nan", f"stop or continue with {self.protocol}", self.on_nan)
        assert self.optimizer is not None
        optimizers.check(self.optimizer, self.optimizer_args)
        falls = [name for name in _FALLS if getattr(self, name)]
        if self.schedule == "cosine" and falls:
            raise ValueError(
                f"train: {flag(falls[0])} needs --schedule constant, and it is cosine; got "
                f"{_listed(getattr(self, falls[0]))}"
            )
        if self.optimizer == "rprop" and (falls or self.warmup or self.schedule == "cosine"):
            raise ValueError(
                "train: rprop ignores a learning rate that changes: give --schedule constant "
                "--warmup 0, and leave out --halve-after and --tenth-after"
            )

    @property
    def unused(self) -> set[str]:
        """The settings that this protocol, task or optimizer has no use for."""
        spec, task = self.spec, self.task
        used = {option.name for option in spec.options} | ({"period"} if spec.draws_rounds else set())
        if self.depends_on_p:
            used.add("p")
        names = {*names_of("protocol"), "p", "period"} - used
        of_tasks = {name for other in TASKS.values() for name in (*other.options, *other.reads)}
        names |= of_tasks - {*task.options, *task.reads, "model", "train_examples"}  # which all have
        names |= {name for name, (other, needed) in _NEEDS.items() if getattr(self, other) != needed}
        if self.routes == "pairs":  # which is for all peers but a graph: the other way round
            names ^= {"routes"}
        if not spec.draws_rounds:
            names |= {"peers", "graph", "routes"}
        if self.optimizer != "sgd":
            names.add("momentum")
        return names

    def without_effect(self, given: "Config") -> list[str]:
        """Those of the settings that were given and change nothing."""
        idle = {name for name, (other, values) in _IDLE_WITH.items() if getattr(self, other) in values}
        names = self.unused | idle
        return sorted(name for name in names if getattr(given, name) != getattr(Config, name))

    def require_effect(self) -> None:
        """Raises ValueError where a setting was given that changes nothing, as the others are."""
        for name in filter(_NEEDS.get, self.without_effect(self)):
            other, needed = _NEEDS[name]
            why = f"without {flag(other)} {needed}"
            if other == "peers" and not self.spec.draws_rounds:
                why = f"with {self.protocol}"
            elif getattr(self, other) == needed:
                why = f"with {flag(other)} {needed}"
            raise ValueError(f"train: {flag(name)} has no effect {why}; got {getattr(self, name)}")

    @property
    def task(self) -> Task:
        """What is learnt, and how it is scored."""
        return TASKS[self.dataset]

    @property
    def source(self) -> tuple[Any, ...]:
        """What is read: settings that agree in it have the same data."""
        return (self.dataset, self.data_dir, *self.options(self.task.reads).values())

    def load(self) -> Dataset:
        """Reads the data; ValueError and OSError, where that cannot be done."""
        return self.task.load(self.data_dir, **self.options(self.task.reads))

    @property
    def spec(self) -> Spec:
        """What the protocol is."""
        return SPECS[self.protocol]

    @property
    def draw(self) -> Draw:
        """The law of the run's rounds; silent ones for a protocol that has no use for peers."""
        if not self.spec.draws_rounds:
            return law_of_rounds(self.workers, 0.0, 1, None, self.graph, None)
        return law_of_rounds(self.workers, self.p, self.period, self.peers, self.graph, self.routes)

    @property
    def depends_on_p(self) -> bool:
        """Whether p makes a difference to the run's rounds."""
        often, seldom = (dataclasses.replace(self, p=p).draw.route_probability() for p in (1.0, 0.5))
        return not np.array_equal(often, seldom)

    def options(self, names: Iterable[str]) -> dict[str, Any]:
        """The settings of these names."""
        return {name: getattr(self, name) for name in names}

    @property
    def protocol_options(self) -> dict[str, Any]:
        """The settings that are options of the protocol, by name."""
        return self.options(option.name for option in self.spec.options)

    @property
    def sits_out(self) -> bool:
        """Whether there are updates that a worker sits out though nothing is wrong with it."""
        return bool(self.drop_rate or self.pace)

    @property
    def traced(self) -> dict[str, Any]:
        """The settings that are values of the program: one program serves them all."""
        return self.options(("learning_rate", *self.spec.traced))

    def settings(self) -> dict[str, Any]:
        """What decides the result of a run: everything, but where it runs and where files are."""
        return {name: _as_kept(value) for name, value in self.options(names_of("result")).items()}

    def compiled(self) -> "Config":
        """What is compiled into the run's program: all other settings are at their defaults.

        A program is made of this and nothing else, so that no run gets another one's: what it reads
        of the settings is what tells it from others.
        """
        is_falling = self.schedule == "cosine"  # over all epochs
        names = {*names_of("program"), *self.spec.compiled, *(["epochs"] if is_falling else [])}
        return Config(**self.options(names))


def _as_kept(value: Any) -> Any:
    """A setting as JSON has it."""
    if isinstance(value, tuple):
        return list(value)
    return str(value) if isinstance(value, Path) else value


def names_of(of: str) -> list[str]:
    """The settings that are of the result, of the program or of the place, as they are declared."""
    return [one.name for one in dataclasses.fields(Config) if of in one.metadata["of"]]


def names_that_may_change() -> list[str]:
    """The settings that a run that goes on may have otherwise than before."""
    return [one.name for one in dataclasses.fields(Config) if "may_change" in one.metadata]


def _help_of_resume() -> str:
    beside = ", ".join(map(flag, sorted(names_that_may_change())))
    return (
        f"The directory of a run that is to go on, with its settings. Of these, only {beside} may be "
        f"given beside it, and no fewer epochs than before."
    )


Config.__annotations__["resume"] = Annotated[Path | None, tyro.conf.arg(help=_help_of_resume())]


def typed(key: str, value: Any) -> Any:
    """A setting, from a file of TOML or JSON, as `Config` declares it; ValueError where it is none."""
    kind = _declared()[key]
    if get_origin(kind) in (Union, UnionType):  # of a Literal, typing makes one of its own
        if value is None:  # which TOML cannot say
            return None
        kind = get_args(kind)[0]
    if get_origin(kind) is Literal:
        if value not in get_args(kind):
            raise ValueError(f"{key} must be one of {', '.join(get_args(kind))}; got {value!r}")
        return value
    if get_origin(kind) is tuple:
        of = get_args(kind)[0]
        if not (isinstance(value, list) and all(type(item) is of for item in value)):
            items = "whole numbers" if of is int else "strings"
            raise ValueError(f"{key} must be a list of {items}; got {value!r}")
        return tuple(value)
    if kind is float and type(value) is int:
        return float(value)
    if kind is Path and type(value) is str:
        return Path(value)
    if type(value) is not kind:
        raise ValueError(f"{key} must be {KINDS.get(kind, 'a string')}; got {value!r}")
    return value


@functools.cache  # a report reads tens of thousands of settings
def _declared() -> dict[str, Any]:
    return get_type_hints(Config)


KINDS = {
    str: "a string",
    dict: "a table",
    list: "a list",
    bool: "true or false",
    int: "a whole number",
    float: "a number",
}
"""What the types of a file's values are called."""


def completed(settings: dict[str, Any]) -> dict[str, Any]:
    """The settings of a record, as those of a run of today.

    Settings that came later have the value that its run had: options of its protocol, their default
    (but for α and τ, which every record has).
    Options that another protocol has lost since are left out, as they were not set.

    Raises:
      TypeError: these are no settings.
      KeyError: the protocol is missing.
    """
    if not isinstance(settings, dict):
        raise TypeError(f"settings must be a table; got {settings!r}")
    known = {one.name: one.metadata for one in dataclasses.fields(Config)}
    found = {
        name: value
        for name, value in settings.items()
        if name in known or name in numerics.STANDARD or not (value is None or value is False)
    }
    for name, about in known.items():
        if "absent" in about:
            found.setdefault(name, _as_kept(about["absent"]))
    spec = SPECS.get(settings["protocol"])
    for option in spec.options if spec else ():
        if found.get(option.name) is None:
            found[option.name] = option.default_for(settings["workers"])
    return found


def _listed(numbers: Iterable[int]) -> str:
    """As the command line has them."""
    return " ".join(map(str, numbers))


def _require(holds: bool, name: str, allowed: str, value: object) -> None:
    if not holds:
        raise ValueError(f"train: {flag(name)} must be {allowed}; got {value}")
