"""Digests each part that a run depends on beside its settings, so that a change can be detected.

A built-in task or protocol is identified by its revision, and a user's JAX code by its lowered program.
Code that runs on the host is compared by its answers to recorded inputs. `data_identity` digests the
data. docs/changes.md describes this for users.
"""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Mapping
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jaxtyping import PyTree

from gossip_jax._base import keys
from gossip_jax._training.training import draw_rounds
from gossip_jax.runner.config import Resolved, user_objects
from gossip_jax.runner.tasks import data, registry
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.fingerprints import hashing
from gossip_jax.runner.tasks.fingerprints.digests import Digest, Floats
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.tasks.user import adapter
from gossip_jax.runner.trainer.checks.data_identity import IN_MEMORY, DataIdentity
from gossip_jax.runner.trainer.data.batches import Batches
from gossip_jax.runner.trainer.programs import scoring
from gossip_jax.runner.trainer.programs.program import traces_of
from gossip_jax.runner.trainer.tracing.lowering import INCOMPLETE, digest_program
from gossip_jax.runner.trainer.tracing.traces import Trace, as_unknown
from gossip_jax.runner.trainer.update import optimizer, optimizer_needs
from gossip_jax.schedules.rounds import silent_round
from gossip_jax.spec import Spec

Parts = dict[str, str]
"""Digests by the name of their part.

A digest that is just `INCOMPLETE` is missing, because its part could not be traced. One that begins
with `INCOMPLETE` covers only some of its part: it can show an edit, but not that nothing has changed.
"""

EXACT = (
    "training data",
    "validation data",
    "test data",
    *IN_MEMORY,
    "shards",
    "frozen parameters",
    "graph",
    "revision",
)
"""The parts whose digests do not depend on the versions of JAX, Python or this package."""

_NAMES = {"peers": "communication schedule", "p": "schedule of p", "alpha": "schedule of α"}
_KEY = jax.ShapeDtypeStruct((2,), jnp.uint32)  # a key's raw data, which is wrapped while tracing
_COUNT = jax.ShapeDtypeStruct((), jnp.int32)  # the number of a step
_VALUE = jax.ShapeDtypeStruct((), jnp.float32)  # a loss
_COUNTED_STEPS = 64  # A user's count of traffic is identified by its result for this many steps.


class Identity:
    """The identity of a run in this process. It reads and traces only when it is asked.

    Args:
      config: the checked settings.
      dataset: the data that they name.
      frozen: returns the task's frozen parameters.
      known: the digests that were made for other runs on this dataset. New ones are added.
      batches: the run's batches, if they have been made.

    Attributes:
      data: the identity of the data and the frozen parameters.
      is_user_task: whether the task is a user's, and not built in.
    """

    def __init__(
        self,
        config: Resolved,
        dataset: Dataset,
        frozen: Callable[[], PyTree],
        known: dict[Hashable, Any] | None = None,
        batches: Batches | None = None,
    ):
        self.config = config
        self.about = dataset.about
        self.frozen = functools.cache(frozen)
        self._dataset = dataset
        self._known = {} if known is None else known
        self.is_user_task = not registry.is_built_in(config.data.task)
        self.data = DataIdentity(config, dataset, self.frozen, self._known, batches)
        has_own_protocol = user_objects.names_user_code(config.communication.protocol)
        if self.is_user_task or has_own_protocol or config.has_own_compressor:
            self._traces = traces_of(config, dataset, self._known)

    def parts(self, batch_size: int, stored: Mapping[str, str] | None = None) -> Parts:
        """Returns all parts, with the loss on batches of that size. `stored` is as in `of_model`."""
        revision = {"revision": f"{self.config.task.revision}.{self.config.spec.revision}"}
        if not self.is_user_task:
            return revision | self.of_communication()
        return (
            revision
            | self.data.parts()
            | self.of_model(batch_size, stored)
            | self.of_optimizer()
            | self.of_communication()
        )

    def of_model(self, batch_size: int, stored: Mapping[str, str] | None = None) -> Parts:
        """Returns the parts of a user's model, without the details that cannot change a result.

        Before release 0.11.0, the task was digested as it is written, with those details. If such a
        digest equals the `stored` one, it is returned instead.
        """
        key = batch_size, self.config.training.workers, self.config.data.strict_task
        parts = self._once(self._plain_model, batch_size, key=key)
        if stored is None or parts.items() <= stored.items():
            return parts
        as_written = self._once(self._model, batch_size, key=key)
        return parts | dict(as_written.items() & stored.items())

    def of_communication(self) -> Parts:
        """Returns the parts of a user's protocol, compressor, graph, schedules and controller."""
        config = self.config
        parts: Parts = {}
        names: list[str] = []
        if user_objects.names_user_code(config.communication.protocol):
            names.append("protocol")
        if config.has_own_compressor:
            names.append("compressor")
        if names:
            key = config.compiled(), *config.select(config.spec.traced).values()
            parts[" or ".join(names)] = self._once(self._protocol, names, key=key)
        if config.has_own_graph:
            graph = user_objects.graph(
                config.communication.graph, config.data.task_dir, config.training.workers
            )
            parts["graph"] = f"{hash(graph):08x}"
        for name in ("peers", "controller", *user_objects.RATES):
            if user_objects.names_user_code(config[name]) and name not in config.unused:
                parts[_NAMES.get(name, name)] = self._function(name)
        return parts

    def finish(self, totals: np.ndarray) -> dict[str, float]:
        """Returns the scores that the task's `finish` gives now. Raises ValueError if that fails.

        `totals` are the flat sums of a score over a set, as `scoring.sums_of` returns them.
        """
        scored = self._scored(self._task.eval_batch_size)
        score_shapes = self._traces("score", self.frozen(), *self._initial_model, scored).result
        finish = self._traces.learner(self.frozen()).finish
        if finish is None:
            raise ValueError("the task no longer has a finish function")
        scores = finish(scoring.totals_of(totals, score_shapes))
        return {name: float(score) for name, score in scores.items()}

    @property
    def scored_within(self) -> int | None:
        """The size of a scored batch if a metric of a user's task depends on the batch, else None."""
        is_in_batch = self.is_user_task and any(metric.is_in_batch for metric in self._task.metrics)
        return int(self._task.eval_batch_size) if is_in_batch else None

    @property
    def _task(self) -> Task:
        return self.config.task.import_task()

    def _function(self, name: str) -> str:
        """Digests the user's function that the setting `name` refers to."""
        if name == "controller":  # It runs on the host, so its answers are compared instead.
            return "replayed"
        if name != "peers":
            schedule = user_objects.function(name, self.config[name], self.config.data.task_dir)
            return self._digest(schedule, _COUNT)
        draw = self.config.draw
        drawn = self._digest(lambda key, t: draw(jax.random.wrap_key_data(key), t), _KEY, _COUNT)
        return _joined(drawn, hash(draw.graph))

    def _once[T](self, function: Callable[..., T], *arguments: Any, key: Hashable = ()) -> T:
        """Calls a method once for all runs with the same dataset and `key`, whatever `arguments`."""
        key = (function.__name__, self.config.data_key, key)
        if key not in self._known:
            self._known[key] = function(*arguments)
        return self._known[key]

    def _digest(self, function: Callable[..., PyTree], *arguments: PyTree) -> str:
        """Digests the program that one worker's function lowers to, for arguments of these shapes."""

        def of_workers(*arguments: PyTree) -> PyTree:
            def of_one() -> PyTree:
                return jax.tree.leaves(function(*arguments))

            return jax.vmap(of_one, axis_name="workers", axis_size=self.config.training.workers)()

        def trace() -> Trace:
            try:
                return Trace(function, *arguments)
            except NameError:  # it uses the worker axis
                return Trace(of_workers, *arguments)

        return digest_program(trace)

    def _of_task(self, name: str, *arguments: PyTree) -> str:
        """Digests the task's "init", "gradient", "count" or "score", for these shapes."""
        return digest_program(lambda: self._traces(name, self.frozen(), *arguments))

    @property
    def _initial_model(self) -> tuple[PyTree, PyTree]:
        """The shapes of the parameters and of the model's state."""
        return self._traces("init", self.frozen(), keys.run_key(0)).result

    def _plain_model(self, batch_size: int) -> Parts:
        """Digests the model without `jax.jit` around loss and score, or as written if that fails.

        With `strict_task`, which is off only in runs of earlier releases, the score is digested for the
        default `eval_batch_size`, not the task's.
        """
        task = self._task
        unwrapped: dict[str, Any] = {}
        for name in ("loss", "score"):
            function = getattr(task, name)
            if isinstance(function, jax.stages.Wrapped):
                unwrapped[name] = getattr(function, "__wrapped__", function)
        plain = self
        if unwrapped:
            config = Resolved.unchecked(self.config, task_object=dataclasses.replace(task, **unwrapped))
            plain = Identity(config, self._dataset, self.frozen, batches=self.data.batches)
        default_size = Task.eval_batch_size
        eval_batch_size = default_size if self.config.data.strict_task else None
        parts = plain._model(batch_size, eval_batch_size)
        if INCOMPLETE in parts.values():
            return self._model(batch_size)
        return parts

    def _scored(self, size: int) -> PyTree:
        """Returns the shapes of a batch to score, of at most `size` examples."""
        return data.batch_shapes(self._dataset.test, min(size, data.number_of(self._dataset.test)))

    def _model(self, batch_size: int, eval_batch_size: int | None = None) -> Parts:
        """Digests the task's `init`, loss and score as they are written.

        `eval_batch_size` replaces the task's. A `finish` runs on the host, so the digest only notes it
        as "replayed", and its answers are compared instead.
        """
        task = self._task
        model = self._initial_model
        key = keys.run_key(0)
        batch = self.data.batch(batch_size)
        is_loss_scored = task.score in (None, task.loss)
        paths = [jax.tree_util.keystr(path) for path, _ in jax.tree.leaves_with_path(model)]
        loss = self._of_task("gradient", *model, batch, key)
        scored_size = eval_batch_size or task.eval_batch_size
        score = "" if is_loss_scored else self._of_task("score", *model, self._scored(scored_size))
        return {
            "initial model": _joined(self._of_task("init", key), paths),
            "loss": _joined(loss, self._of_task("count", batch) if task.count else ""),
            "score": _joined(score, "replayed" if task.finish else "", scored_size),
        }

    def of_optimizer(self) -> Parts:
        """Returns the part of a user's optimizer, with its schedule, wrapper and `eval_params`."""
        config = self.config
        task = self._task
        settings = self.config.optimization
        rate = settings.learning_rate if callable(task.optimizer) else None
        key = rate, settings.optimizer, settings.schedule, config.own_optimizer_args
        # The optimizer is digested alone if that is possible, and otherwise as a step calls it.
        digest = INCOMPLETE
        if task.wrapper is None and task.eval_params is None:
            digest = self._once(self._optimizer, key=key)
        if digest == INCOMPLETE:
            digest = self._once(self._whole_step, key=(config.compiled(), *config.traced.values()))
        return {"optimizer": digest}

    def _optimizer(self) -> str:
        """Digests the task's optimizer and schedule alone; `INCOMPLETE` if tracing them alone fails.

        That happens if the optimizer needs more of the loss than its value and gradient.
        """
        config = self.config
        task = self._task
        params, _ = self._initial_model
        values: list[object] = [self._layout_flags(), ""]  # stored runs hold digests of this form
        if task.schedule is not None and config.optimization.schedule == adapter.OWN:
            values.append(self._digest(task.schedule, _COUNT))
        if config.optimization.optimizer == adapter.OWN:
            values.append(self._digest(self._update, params, params, _VALUE))
        return _joined(*values)

    def _whole_step(self) -> str:
        """Digests the optimizer as a step calls it: in its wrapper, and followed by `eval_params`."""
        config = self.config
        params, _ = self._initial_model
        updates_per_epoch = 1  # The digest must not depend on the size of the data.
        # `usage` says how the optimizer is called. This step has no protocol, so the wrapper cannot go
        # around one.
        usage = optimizer_needs.find(config, updates_per_epoch, params, _VALUE)
        usage = usage._replace(is_around=False)

        def step(params: PyTree, grads: PyTree, value: Array, count: Array) -> PyTree:
            rate = optimizer.learning_rate(config, config.optimization.learning_rate, updates_per_epoch)
            # An optimizer may ask for the loss, or for a function that computes it. There is no batch
            # here, so it gets stand-ins for those inputs.
            inputs = optimizer_needs.stand_ins(value)
            optimizer_for = functools.partial(optimizer.local_optimizer, config, rate, usage)
            wrapped = optimizer.wrapped(config, rate, usage, inner=optimizer_for, inputs=inputs)
            initial = wrapped.init(params)
            updates, state = wrapped.update(
                grads, as_unknown(initial), params, round=silent_round(1, count)
            )
            has_eval_params = usage.evaluated is not None
            model = optimizer.eval_params(config, usage, params, state) if has_eval_params else None
            return initial, updates, state, model

        return _joined(self._layout_flags(), self._digest(step, params, params, _VALUE, _COUNT))

    def _layout_flags(self) -> list[bool]:
        """Returns which parameters hold stacked layers, and then which have their output axis first.

        Some optimizers, such as Muon, compute differently for such parameters.
        """
        task = self.config.task
        params, _ = self._initial_model
        return jax.tree.leaves([task.stacked(params), task.outputs_first(params)])

    def _update(self, params: PyTree, grads: PyTree, value: Array) -> PyTree:
        """Initialises the task's optimizer and takes a step. Returns the results of both."""
        rate = cast(float, self.config.optimization.learning_rate)
        transform = adapter.optimizer(self._task, rate, self.config.own_optimizer_args)
        extra = {"value": value} if isinstance(transform, optax.GradientTransformationExtraArgs) else {}
        state = transform.init(params)
        # `as_unknown` turns the initial constants into tracers, so that the step is like a later one.
        return state, transform.update(grads, as_unknown(state), params, **extra)

    def _protocol(self, names: list[str]) -> str:
        """Digests a step of SGD with the protocol. `names` are the settings that hold a user's code."""
        config = self.config
        # The protocol may take the learning rate and the run's key, for which it gets fixed stand-ins.
        is_constant = not callable(optimizer.learning_rate(config, 1.0, 1))
        rate = 0.5 if is_constant else lambda step: 1 / (1 + step)
        options = optimizer.protocol_arguments(config, rate, key=None)
        if "key" in options:
            options["key"] = keys.run_key(0)
        protocol = config.spec.build(**options)

        def step(params: PyTree, grads: PyTree, round: PyTree) -> PyTree:
            joined_optimizer = protocol.join(optax.sgd(0.5))
            worker = jax.lax.axis_index("workers")
            params, grads = jax.tree.map(lambda leaf: leaf[worker], (params, grads))
            state = joined_optimizer.init(params)
            return state, joined_optimizer.update(grads, as_unknown(state), params, round=round)

        num_workers = config.training.workers
        round = jax.eval_shape(config.draw, keys.run_key(0), 1)
        params = jax.tree.map(
            lambda leaf: jax.ShapeDtypeStruct((num_workers, *leaf.shape), leaf.dtype),
            self._initial_model[0],
        )
        user_object = user_objects.find(names[0], config[names[0]], config.data.task_dir, object)
        program = self._digest(step, params, params, round)
        # A user's `Spec` also brings a function that counts the traffic.
        return _joined(program, self._traffic() if isinstance(user_object, Spec) else "")

    def _traffic(self) -> str:
        """Digests what a user's `Spec` counts for the first steps."""
        config = self.config
        rounds = jax.device_get(draw_rounds(config.draw, keys.run_key(0), 1, _COUNTED_STEPS))
        counted = config.spec.count(rounds, self._initial_model[0], **config.protocol_options)
        sent = np.asarray(counted.bytes_sent, float).tolist()
        return hashing.of_text([float(counted.exchanges), sent])


def _joined(*values: object) -> str:
    """Digests several values. The result is missing, or incomplete, if a digest among them is.

    A `Digest` is a string that also describes floats, so that it can be compared up to rounding. If
    some values are one, so is the result. The other values must then still be exactly equal.
    """
    digests = [value for value in values if isinstance(value, str)]
    if INCOMPLETE in digests:
        return INCOMPLETE
    prefix = INCOMPLETE if any(digest.startswith(INCOMPLETE) for digest in digests) else ""
    exact = prefix + hashing.of_text(values)
    described = [digest.floats() for digest in digests if isinstance(digest, Digest)]
    if not described:
        return exact
    others = [None if isinstance(value, Digest) else value for value in values]
    without_floats = Floats.of(tree=None, place=others)  # It describes only the exact values.
    floats = functools.reduce(Floats.joined, described, without_floats)
    return Digest(exact, lambda: floats)
