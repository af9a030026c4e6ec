"""`Resolved`: the complete settings of a run, and the task, protocol and schedule that they name.

In names such as `has_own_graph`, *own* means that the user's code supplies the thing. A *factory* is a
user's function that creates a protocol or a compressor. A compressor's *sizes* are the settings in
`user_objects.SIZES`, which say how strongly it compresses.
"""

import dataclasses
import functools
from collections.abc import Iterable
from typing import Any

from gossip_jax.protocols import SPECS
from gossip_jax.protocols._compressed import COMPRESSION
from gossip_jax.runner.config import optimizers, outer, user_objects
from gossip_jax.runner.config.config import DEFAULTS, Config, names_of
from gossip_jax.runner.config.optimizers import LAYERWISE
from gossip_jax.runner.config.origin import Cursor
from gossip_jax.runner.config.schedules import OF_PEERS, OwnSchedule, communication_schedule
from gossip_jax.runner.config.user_protocol import OwnSpec, ProtocolInfo, ProtocolReference
from gossip_jax.runner.tasks import paths, registry
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.images.classification import FIXED_WIDTH_MODELS
from gossip_jax.runner.tasks.spec import TaskSpec
from gossip_jax.runner.tasks.user import adapter
from gossip_jax.runner.util import keywords
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.schedules import CommunicationSchedule
from gossip_jax.spec import Option, Spec

# The defaults of settings for which neither the protocol nor the task has one. Records hold α, τ and p
# for every protocol, even for one that does not use them.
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

# A placeholder for an α or a gain that changes during the run. It passes all checks, and each step gets
# the real value.
_STAND_IN = 2**-20
# A placeholder for a setting that is an argument of the compiled program. None of those can be -1.
_TRACED = -1

DEPENDS_ON = {
    "dirichlet_alpha": ("shards", ("dirichlet", "dirichlet_unequal")),
    "graph": ("peers", ("graph",)),
    "routes": ("peers", ("graph",)),
    "decay_for": ("schedule", tuple(optimizers.FINAL_RATES)),
    "final_rate": ("schedule", tuple(optimizers.FINAL_RATES)),
}
"""Settings that take effect only if another setting has one of these values."""

_COMPRESSORS_WITHOUT_TOP_K = ("random_k", "quantise", "quantise_std", "sign", "identity")

# Settings that have no effect if another setting has one of these values.
_IDLE_WITH = {
    "width": ("model", FIXED_WIDTH_MODELS),
    "dropout": ("model", FIXED_WIDTH_MODELS),
    "text_encoding": ("text_file", (None,)),
    "text_field": ("text_file", (None,)),
    "fraction": ("compressor", ("quantise", "quantise_std", "sign", "identity")),
    "chunk": ("compressor", _COMPRESSORS_WITHOUT_TOP_K),
    "tile": ("compressor", _COMPRESSORS_WITHOUT_TOP_K),
    "value_bits": ("compressor", _COMPRESSORS_WITHOUT_TOP_K),
    "pack_indices": ("compressor", _COMPRESSORS_WITHOUT_TOP_K),
    "bits": ("compressor", ("top_k", "random_k", "sign", "identity")),
}


@dataclasses.dataclass(frozen=True, init=False)
class Resolved(Config):
    """Settings with all defaults filled in: the result of `resolve`, or a stored run's settings.

    A user's code is described by `task_info` and `protocol_info`, so it is imported only for training.
    Some defaults stay None: those of an outer optimizer until the data is known (see `outer`), a gain
    that the trainer derives for each step, and the sizes of a user's compressor.
    `replace` returns a plain `Config`, which the trainer does not take before it is resolved again.
    """

    @classmethod
    def unchecked(cls, config: Config, **settings: Any) -> Resolved:
        """Returns `config` with these settings, without validating them or adding them to `named`."""
        resolved = cls(**config.groups, **settings)
        vars(resolved)["_named"] = config.named
        return resolved

    @property
    def task(self) -> TaskSpec:
        """The data, model and metrics. A user's task is imported only when it is needed."""
        data = self.data
        if data.task is None:
            return registry.find(data.dataset)
        reference = adapter.TaskReference(data.task, data.task_args, data.task_dir, data.task_object)
        return adapter.spec(reference, data.task_info)

    @property
    def data_key(self) -> tuple[Any, ...]:
        """A key that identifies the data: configs with equal keys load the same dataset."""
        data = self.data
        user_task = (data.task, data.task_args, data.task_dir, data.task_object)
        loader_settings = self.select(self.task.reads)
        return (data.dataset, *user_task, data.data_dir, *loader_settings.values())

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
        data_dir = settings.pop("data_dir")
        return self.task.load(data_dir, **settings)

    @property
    def spec(self) -> Spec:
        """The description of the protocol."""
        communication = self.communication
        if not user_objects.names_user_code(communication.protocol):
            return SPECS[communication.protocol]
        reference = ProtocolReference(
            communication.protocol, communication.protocol_args, self.data.task_dir
        )
        info = communication.protocol_info or self.describe_protocol()
        return OwnSpec.of(reference, self.training.workers, info)

    def describe_protocol(self) -> ProtocolInfo:
        """Imports a user's protocol, and returns its properties as data.

        Of the protocol options that the user has given, the factory gets those that it takes.
        """
        reference = ProtocolReference(self["protocol"], self["protocol_args"], self.data.task_dir)
        given_options = self.given().keys() & vars(self.options).keys()
        options = self._select_with_stand_ins(reference.taken(given_options))
        compressor = options.get("compressor", "")
        if user_objects.names_user_code(compressor):
            given_sizes, default_sizes = self._compressor_sizes(options=())
            options["compressor"] = user_objects.compressor(
                compressor, self.data.task_dir, given_sizes, default_sizes
            )
        return ProtocolInfo.of(reference, self.training.workers, options)

    @property
    def draw(self) -> CommunicationSchedule:
        """The communication schedule. Its rounds are all silent if the protocol selects no peers.

        If p varies, the schedule is built with a placeholder, and determines only the form of the
        rounds. The trainer then supplies each step's p.
        """
        p_varies = isinstance(self["p"], str) or self.is_controlled
        return self.schedule(0.5 if p_varies else self["p"], self["period"])

    def schedule(self, p: float, period: int) -> CommunicationSchedule:
        """Returns the run's communication schedule, but with this probability and period.

        Both are ignored if a user's function draws the rounds, or if the protocol needs no schedule. In
        the latter case, p is 0, and so every round is silent.
        """
        workers = self.training.workers
        graph = self.communication.graph
        if not self.spec.needs_schedule:
            return communication_schedule(workers, 0.0, 1, None, graph, None)
        if self.has_own_peers:
            function = user_objects.function("peers", self["peers"], self.data.task_dir)
            return OwnSchedule(function, flag("peers", self["peers"]), workers)
        if self.has_own_graph:
            graph = user_objects.graph(self.communication.graph, self.data.task_dir, workers)
        return communication_schedule(workers, p, period, self["peers"], graph, self["routes"])

    @property
    def has_own_peers(self) -> bool:
        """Whether a user's function draws the rounds."""
        return user_objects.names_user_code(self["peers"]) and self.spec.needs_schedule

    @property
    def is_controlled(self) -> bool:
        """Whether a controller sets p or α."""
        return self["controller"] is not None or self["target_distance"] is not None

    def varies(self, name: str) -> bool:
        """Returns whether the run uses "p" or "alpha", and a schedule or a controller sets it."""
        is_scheduled = isinstance(self[name], str)
        if name == "p":
            return (is_scheduled or self.is_controlled) and self.depends_on_p
        # Only a user's controller sets α; `target_distance` controls p alone.
        return (is_scheduled or self["controller"] is not None) and self.spec.has(name)

    def _select_with_stand_ins(self, names: Iterable[str]) -> dict[str, Any]:
        """Returns these settings, with `_STAND_IN` for a scheduled α and for a gain that is not set."""
        settings = self.select(names)
        if "alpha" in settings and isinstance(settings["alpha"], str):
            settings["alpha"] = _STAND_IN
        if "gain" in settings and settings["gain"] is None:
            settings["gain"] = _STAND_IN
        return settings

    @functools.cached_property
    def sync_period(self) -> int:
        """The communication period in effect.

        That is the setting `period`, unless a user's protocol needs no schedule and states a period in
        its `turns`. To find that out, such a protocol is imported and built.
        """
        if not user_objects.names_user_code(self["protocol"]) or self.spec.needs_schedule:
            return self["period"]
        turns = self.spec.build(**self.protocol_options).turns
        if turns and turns.period:
            return turns.period
        return self["period"]

    @property
    def has_own_graph(self) -> bool:
        """Whether the rounds follow a user's graph, so that `draw` runs the user's code."""
        return (
            user_objects.names_user_code(self["graph"])
            and self["peers"] == "graph"
            and self.spec.needs_schedule
        )

    @functools.cached_property
    def depends_on_p(self) -> bool:
        """Whether p changes the rounds."""
        if not self.spec.needs_schedule or self.has_own_peers or self.training.workers == 1:
            return False
        return self["peers"] != "graph" or self.communication.routes in ("at_random", "matcha")

    @property
    def protocol_options(self) -> dict[str, Any]:
        """The options that this protocol takes, by name. This imports a user's compressor."""
        options = self._select_with_stand_ins(option.name for option in self.spec.options)
        options.update(outer.open_defaults(self))
        if self.has_own_compressor:
            options["compressor"] = user_objects.compressor(
                self["compressor"], self.data.task_dir, *self.sizes
            )
        return options

    @property
    def has_own_compressor(self) -> bool:
        """Whether the protocol has a user's compressor, so that `protocol_options` runs their code."""
        return user_objects.names_user_code(self["compressor"]) and self.spec.has("compressor")

    @property
    def sizes(self) -> tuple[dict[str, object], dict[str, object]]:
        """The sizes that were given for a user's compressor, and this protocol's default for each."""
        return self._compressor_sizes(self.spec.options)

    def _compressor_sizes(
        self, options: Iterable[Option]
    ) -> tuple[dict[str, object], dict[str, object]]:
        """Returns `sizes` for a protocol with these options, whose defaults replace the usual ones."""
        defaults = {
            option.name: option.default for option in (*COMPRESSION, *options) if option.default
        }
        given_sizes = {name: self[name] for name in user_objects.SIZES if self[name] is not None}
        return given_sizes, {name: defaults[name] for name in user_objects.SIZES}

    @property
    def own_optimizer_args(self) -> tuple[str, ...]:
        """The arguments for an optimizer that the task defines.

        A run of an earlier release, in which `plain_task` is off, passes it none.
        """
        return self["optimizer_args"] if self.data.plain_task else ()

    @property
    def left_to_factories(self) -> list[str]:
        """The settings in which a stored run may differ, if a user's factories get equal arguments.

        They are the description of a user's protocol, and the sizes of a user's compressor that were
        not given. `factory_arguments.require_same` compares the arguments instead.
        """
        names = ["protocol_info"]
        if self.has_own_compressor:
            names.extend(name for name in user_objects.SIZES if self[name] is None)
        return names

    @property
    def traced(self) -> dict[str, Any]:
        """The settings that are arguments of the compiled program, and can change without recompiling.

        A value of 0 is compiled in, since it turns off a part of the step, such as a momentum buffer.
        AdamW's `weight_decay`, from `optimizer_args`, is included too, even if it is 0.
        """
        names = ["learning_rate", "clip", *self.spec.traced]
        if not isinstance(self["warmup"], str):
            names.append("warmup")
        if self["optimizer"] == "sgd":
            names.append("momentum")
        settings = {name: value for name, value in self._select_with_stand_ins(names).items() if value}
        weight_decay = optimizers.weight_decay(self["optimizer"], self["optimizer_args"])
        if weight_decay is not None:
            settings["weight_decay"] = weight_decay
        return settings

    @property
    def scaled_to_length(self) -> str | None:
        """The setting, if any, by which the learning rate depends on the length of the run."""
        if self["schedule"] in optimizers.FINAL_RATES:
            return "schedule"
        if isinstance(self["warmup"], str) and self["schedule"] != adapter.OWN:  # a percentage
            return "warmup"
        return None

    def compiled(self) -> Resolved:
        """Returns the settings that are compiled into the program, with all others at their defaults.

        A program is built from the result alone, so the result is a safe key for sharing programs. The
        `traced` settings hold the placeholder `_TRACED`.
        """
        placeholders: dict[str, Any] = dict.fromkeys(self.traced, _TRACED)
        if "weight_decay" in placeholders:  # it is no setting, but one of the optimizer's arguments
            del placeholders["weight_decay"]
            arguments = keywords.by_name(self["optimizer_args"])
            arguments["weight_decay"] = str(_TRACED)
            placeholders["optimizer_args"] = tuple(
                keywords.argument(name, text) for name, text in arguments.items()
            )

        names = set(names_of("program"))
        names.update(option.name for option in self.spec.options)
        if self.scaled_to_length:
            names.update(("epochs", "steps"))
        info = self.communication.protocol_info
        if info and info.arguments and "key" in info.arguments:
            names.add("seed")  # a user's factory gets the run's key, which is then compiled in
        settings = self.select(names) | placeholders
        return Resolved(**settings)

    @property
    def cursor(self) -> Cursor | None:
        """The position in the data at which the run begins, if it continues another run's order."""
        origin = self.training.origin
        return None if origin is None else origin.cursor

    def next_kept(self, step: int) -> int | None:
        """Returns the first later step whose checkpoint is kept for other runs to start from."""
        later_steps = [kept_step for kept_step in self.output.keep_steps if kept_step > step]
        interval = self.output.keep_every
        if interval:
            later_steps.append((step // interval + 1) * interval)
        return min(later_steps, default=None)

    def with_seed(self, seed: int) -> Resolved:
        """Returns the same settings with another seed, which must be in range.

        No default depends on the seed, so the settings need not be resolved again.
        """
        return self.unchecked(self, seed=seed)

    def of_workers(self, count: int) -> Resolved:
        """Returns the settings for `count` of the workers, with the same batch size for each worker."""
        return self.unchecked(self, workers=count, batch_size=self.training.local_batch * count)

    @property
    def unused(self) -> set[str]:
        """The settings that the protocol, the task and the optimizer do not read."""
        spec = self.spec
        task = self.task
        read_by_protocol = {option.name for option in spec.options}
        if spec.needs_schedule and not self.has_own_peers:
            read_by_protocol.add("period")
        if self.depends_on_p:
            read_by_protocol.add("p")
        names = {"p", *vars(self.options)} - read_by_protocol

        read_by_some_task = {"image_size"}  # no registered task reads it, but a user's images do
        for other_task in registry.TASKS.values():
            read_by_some_task.update(other_task.options, other_task.reads)
        # Every task has a model and a number of training examples.
        read_by_this_task = {*task.options, *task.reads, "model", "train_examples"}
        names.update(read_by_some_task - read_by_this_task)

        for name, (other_name, enabling_values) in DEPENDS_ON.items():
            if self[other_name] not in enabling_values:
                names.add(name)
        if self.communication.routes in OF_PEERS and not self.has_own_peers:
            # Unlike the other values of `routes`, these apply only to peers without a graph.
            if self["peers"] == "graph":
                names.add("routes")
            else:
                names.discard("routes")
        if not spec.needs_schedule:
            names |= {"peers", "graph", "routes"}
        if not user_objects.names_user_code(self.communication.protocol):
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
        if user_objects.names_user_code(self.options.compressor):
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
        """Returns a warning for each given setting that does not reach a user's protocol factory.

        It warns only if the factory has an argument of the same name, which the user may mean to set.
        """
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
