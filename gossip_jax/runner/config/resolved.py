"""`Resolved`: the complete settings of a run, and the task, protocol and schedule that they name."""

import dataclasses
import functools
from collections.abc import Iterable
from typing import Any

import numpy as np

from gossip_jax.protocols import SPECS
from gossip_jax.protocols._compressed import COMPRESSION
from gossip_jax.runner.config import optimizers, outer, user_objects
from gossip_jax.runner.config.config import DEFAULTS, Config, names_of
from gossip_jax.runner.config.optimizers import LAYERWISE
from gossip_jax.runner.config.origin import Cursor
from gossip_jax.runner.config.schedules import OF_PEERS, OwnSchedule, communication_schedule
from gossip_jax.runner.config.user_protocol import OwnSpec, ProtocolInfo, Source
from gossip_jax.runner.tasks import paths, registry
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.images.classification import FIXED_WIDTH_MODELS
from gossip_jax.runner.tasks.spec import TaskSpec
from gossip_jax.runner.tasks.user import adapter
from gossip_jax.runner.util import keywords
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.schedules import CommunicationSchedule
from gossip_jax.spec import Option, Spec

# Records hold α, τ and p for every protocol, also if it does not use them.
FALLBACKS: dict[str, Any] = {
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
    "aggregate_statistics": "mean",
}

# Stands for an α or a gain that changes: all checks pass it, and each step gets the real one.
_STAND_IN = 2**-20
_TRACED = -1  # no such setting can have this value

DEPENDS_ON = {
    "dirichlet_alpha": ("shards", ("dirichlet", "dirichlet_unequal")),
    "graph": ("peers", ("graph",)),
    "routes": ("peers", ("graph",)),
    **dict.fromkeys(("decay_for", "final_rate"), ("schedule", tuple(optimizers.FINAL_RATES))),
}
"""Settings that take effect only if another setting has one of these values."""

_IDLE_WITH = {
    "width": ("model", FIXED_WIDTH_MODELS),
    "dropout": ("model", FIXED_WIDTH_MODELS),
    "text_encoding": ("text_file", (None,)),
    "text_field": ("text_file", (None,)),
    "fraction": ("compressor", ("quantise", "quantise_std", "sign", "identity")),
    **dict.fromkeys(
        ("chunk", "tile", "value_bits", "pack_indices"),
        ("compressor", ("random_k", "quantise", "quantise_std", "sign", "identity")),
    ),
    "bits": ("compressor", ("top_k", "random_k", "sign", "identity")),
}


@dataclasses.dataclass(frozen=True, init=False)
class Resolved(Config):
    """Settings with all defaults filled in: the result of `resolve`, or those of a stored run.

    A user's code is described by `task_info` and `protocol_info`, so it is imported only for training.
    Only the defaults of an outer optimizer stay None until the data is known; see `outer`.
    `replace` returns a plain `Config`, which the trainer does not take before it is resolved again.
    """

    @classmethod
    def unchecked(cls, config: Config, **settings: Any) -> Resolved:
        """Sets values as they are, for `resolve`. They do not count as named."""
        found = cls(**config.groups, **settings)
        vars(found)["_named"] = config.named
        return found

    @property
    def task(self) -> TaskSpec:
        """The data, model and metrics. A user's task is imported only when it is needed."""
        data = self.data
        if data.task is None:
            return registry.find(data.dataset)
        source = adapter.Source(data.task, data.task_args, data.task_dir, data.task_object)
        return adapter.spec(source, data.task_info)

    @property
    def source(self) -> tuple[Any, ...]:
        """Identifies the data: configs with equal sources load the same dataset."""
        data = self.data
        task = (data.task, data.task_args, data.task_dir, data.task_object)
        return (data.dataset, *task, data.data_dir, *self.select(self.task.reads).values())

    def load(self, may_download: bool = True, scored: str | None = None) -> Dataset:
        """Loads the dataset. Raises ValueError or OSError if that fails.

        If only the split `scored` is needed, the training set of a user's task is neither checked nor
        read, unless that split is held out of it.
        """
        settings = self.select(("data_dir", *self.task.reads))
        if self.data.task is not None:
            settings["scored"] = scored
        if "download" in settings and not may_download:
            settings["download"] = False
        for name in ("data_dir", "text_file"):
            if settings.get(name) is not None:
                settings[name] = paths.locate(settings[name], self.data.task_dir)
        return self.task.load(settings.pop("data_dir"), **settings)

    @property
    def spec(self) -> Spec:
        """The description of the protocol."""
        to = self.communication
        if not user_objects.is_own(to.protocol):
            return SPECS[to.protocol]
        source = Source(to.protocol, to.protocol_args, self.data.task_dir)
        return OwnSpec.of(source, self.training.workers, to.protocol_info or self.describe_protocol())

    def describe_protocol(self) -> ProtocolInfo:
        """Imports a user's protocol, and describes it with the given options that its factory names."""
        source = Source(self["protocol"], self["protocol_args"], self.data.task_dir)
        options = self._numbers(source.taken(self.given().keys() & vars(self.options).keys()))
        if user_objects.is_own(reference := options.get("compressor", "")):
            options["compressor"] = user_objects.compressor(
                reference, self.data.task_dir, *self._sizes(())
            )
        return ProtocolInfo.of(source, self.training.workers, options)

    @property
    def draw(self) -> CommunicationSchedule:
        """The communication schedule; always silent if the protocol selects no peers.

        If p varies, it has only the form of the rounds, and the trainer gives it each step's p.
        """
        is_constant = not (isinstance(self["p"], str) or self.is_controlled)
        return self.schedule(self["p"] if is_constant else 0.5, self["period"])

    def schedule(self, p: float, period: int) -> CommunicationSchedule:
        """Returns what `draw` would be with this probability and period."""
        workers = self.training.workers
        to = self.communication
        if not self.spec.needs_schedule:
            return communication_schedule(workers, 0.0, 1, None, to.graph, None)
        if self.has_own_peers:
            function = user_objects.function("peers", self["peers"], self.data.task_dir)
            return OwnSchedule(function, flag("peers", self["peers"]), workers)
        graph = to.graph
        if self.has_own_graph:
            graph = user_objects.graph(graph, self.data.task_dir, workers)
        return communication_schedule(workers, p, period, to.peers, graph, to.routes)

    @property
    def has_own_peers(self) -> bool:
        """Whether a user's function draws the rounds."""
        return user_objects.is_own(self["peers"]) and self.spec.needs_schedule

    @property
    def is_controlled(self) -> bool:
        """Whether a controller sets p or α."""
        return self["controller"] is not None or self["target_distance"] is not None

    def varies(self, name: str) -> bool:
        """Returns whether the run uses "p" or "alpha", and a schedule or a controller sets it."""
        may_be_set = self.is_controlled if name == "p" else self["controller"] is not None
        if not (may_be_set or isinstance(self[name], str)):
            return False
        return self.depends_on_p if name == "p" else self.spec.has(name)

    def _numbers(self, names: Iterable[str]) -> dict[str, Any]:
        found = self.select(names)
        changes = {"alpha": isinstance(self["alpha"], str), "gain": self["gain"] is None}
        return {name: _STAND_IN if changes.get(name) else value for name, value in found.items()}

    @functools.cached_property
    def sync_period(self) -> int:
        """The period in effect. A user's protocol may have its own, so this imports it."""
        if not user_objects.is_own(self["protocol"]) or self.spec.needs_schedule:
            return self["period"]
        turns = self.spec.build(**self.protocol_options).turns
        return (turns and turns.period) or self["period"]

    @property
    def has_own_graph(self) -> bool:
        """Whether `draw` runs a user's code."""
        return (
            user_objects.is_own(self["graph"]) and self["peers"] == "graph" and self.spec.needs_schedule
        )

    @functools.cached_property
    def depends_on_p(self) -> bool:
        """Whether p changes the rounds."""
        if self.has_own_peers:
            return False
        if self.has_own_graph:
            return self.communication.routes in ("at_random", "matcha")
        often, seldom = (self.schedule(p, self["period"]).route_probability() for p in (1.0, 0.5))
        return not np.array_equal(often, seldom)

    @property
    def protocol_options(self) -> dict[str, Any]:
        """The options that this protocol takes, by name. This imports a user's compressor."""
        options = self._numbers(option.name for option in self.spec.options) | outer.open_defaults(self)
        if self.has_own_compressor:
            options["compressor"] = user_objects.compressor(
                self["compressor"], self.data.task_dir, *self.sizes
            )
        return options

    @property
    def has_own_compressor(self) -> bool:
        """Whether `protocol_options` runs a user's code."""
        return user_objects.is_own(self["compressor"]) and self.spec.has("compressor")

    @property
    def sizes(self) -> tuple[dict[str, object], dict[str, object]]:
        """The given settings for a user's compressor, and this protocol's defaults of them."""
        return self._sizes(self.spec.options)

    def _sizes(self, options: Iterable[Option]) -> tuple[dict[str, object], dict[str, object]]:
        ours = {one.name: one.default for one in (*COMPRESSION, *options) if one.default}
        given = {name: self[name] for name in user_objects.SIZES if self[name] is not None}
        return given, {name: ours[name] for name in user_objects.SIZES}

    @property
    def own_optimizer_args(self) -> tuple[str, ...]:
        """The arguments that a task's own optimizer gets."""
        return self["optimizer_args"] if self.data.plain_task else ()

    @property
    def left_to_factories(self) -> list[str]:
        """The settings in which a stored run may differ if a user's factories get the same."""
        sizes = user_objects.SIZES if self.has_own_compressor else ()
        return ["protocol_info", *(name for name in sizes if self[name] is None)]

    @property
    def traced(self) -> dict[str, Any]:
        """The settings that are arguments of the compiled program, which serves all their values.

        A value of 0 is compiled in, since it turns off a part of the step, such as a momentum buffer.
        """
        names = ["learning_rate", "clip", *self.spec.traced]
        names += ["warmup"] if not isinstance(self["warmup"], str) else []
        names += ["momentum"] if self["optimizer"] == "sgd" else []
        found = {name: value for name, value in self._numbers(names).items() if value}
        decay = optimizers.weight_decay(self["optimizer"], self["optimizer_args"])
        return found if decay is None else found | {"weight_decay": decay}

    @property
    def scaled_to_length(self) -> str | None:
        """The setting, if any, by which the learning rate depends on the length of the run."""
        if self["schedule"] in optimizers.FINAL_RATES:
            return "schedule"
        return "warmup" if isinstance(self["warmup"], str) and self["schedule"] != adapter.OWN else None

    def compiled(self) -> Resolved:
        """Returns the settings that are compiled into the program, with all others at their defaults.

        A program is built from this alone, so it is also a safe key for sharing programs. The `traced`
        settings hold `_TRACED`.
        """
        traced: dict[str, Any] = dict.fromkeys(self.traced, _TRACED)
        if traced.pop("weight_decay", None):
            given = keywords.by_name(self["optimizer_args"]) | {"weight_decay": str(_TRACED)}
            traced["optimizer_args"] = tuple(map(keywords.argument, given, given.values()))
        length = ("epochs", "steps") if self.scaled_to_length else ()
        info = self.communication.protocol_info
        seed = ("seed",) if info and "key" in (info.arguments or ()) else ()  # `init` gets no key
        options = (option.name for option in self.spec.options)
        return Resolved(**self.select({*names_of("program"), *options, *length, *seed}) | traced)

    @property
    def cursor(self) -> Cursor | None:
        """The place in the data at which the run begins, if it continues the order of another."""
        return self.training.origin and self.training.origin.cursor

    def next_kept(self, step: int) -> int | None:
        """Returns the first later step whose checkpoint is kept for other runs to start from."""
        later = [one for one in self.output.keep_steps if one > step]
        every = self.output.keep_every
        return min(later + ([(step // every + 1) * every] if every else []), default=None)

    def with_seed(self, seed: int) -> Resolved:
        """Returns the settings of another seed, on which no default depends. It must be in range."""
        return self.unchecked(self, seed=seed)

    def of_workers(self, count: int) -> Resolved:
        """Returns the settings of the program for `count` of the workers, which keep their batches."""
        return self.unchecked(self, workers=count, batch_size=self.training.local_batch * count)

    @property
    def unused(self) -> set[str]:
        """The settings that the protocol, the task and the optimizer do not read."""
        spec = self.spec
        task = self.task
        used = {option.name for option in spec.options}
        if spec.needs_schedule and not self.has_own_peers:
            used.add("period")
        if self.depends_on_p:
            used.add("p")
        names = {"p", *vars(self.options)} - used
        of_tasks = {
            name for other in registry.TASKS.values() for name in (*other.options, *other.reads)
        }
        of_tasks.add("image_size")  # only a user's images read it
        names |= of_tasks - {*task.options, *task.reads, "model", "train_examples"}  # all have those
        names |= {name for name, (other, needed) in DEPENDS_ON.items() if self[other] not in needed}
        if self.communication.routes in OF_PEERS and not self.has_own_peers:
            names ^= {"routes"}
        if not spec.needs_schedule:
            names |= {"peers", "graph", "routes"}
        if not user_objects.is_own(self.communication.protocol):
            names.add("protocol_args")
        if self.optimization.optimizer not in LAYERWISE:
            names.add("layerwise")
        if self.optimization.optimizer != "sgd":
            names.add("momentum")
        if self.optimization.optimizer == adapter.OWN and not self.data.plain_task:
            names.add("optimizer_args")
        if self.optimization.schedule == adapter.OWN:
            names |= {"learning_rate", "warmup", "halve_after", "tenth_after"}
        return names

    @property
    def idle(self) -> set[str]:
        """The settings that are read, but change nothing given the value of another."""
        names = {name for name, (other, values) in _IDLE_WITH.items() if self[other] in values}
        if self.data.task is not None:
            names.add("dataset")
        if user_objects.is_own(self.options.compressor):
            names |= {"chunk", "tile", "value_bits", "pack_indices"}
        if not self.task.uses_data_dir:
            names.add("data_dir")
        if self.training.steps is not None:
            names.add("epochs")
        if not self.is_controlled:
            names.add("control_every")
        return names

    def without_effect(self, given: Config) -> list[str]:
        """Returns the settings that differ from their defaults in `given` and change nothing."""
        names = self.unused | self.idle
        return sorted(name for name in names if given[name] != DEFAULTS[name])

    def not_passed(self, given: Iterable[str]) -> list[str]:
        """Returns a warning for each given setting that a user's factory names, but does not get."""
        info = self.communication.protocol_info
        if info is None:
            return []
        passed = {*keywords.by_name(self["protocol_args"]), *info.options, "learning_rate"}
        return [
            f"{flag(name)} does not set the argument {name} of {self['protocol']}: for that, give "
            f"{flag('protocol_args', name)}=VALUE"
            for name in sorted(given)
            if name in (info.arguments or ()) and name not in passed
        ]
