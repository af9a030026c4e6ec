"""What a run depends on beside its settings, as a digest of each part.

A built-in task or protocol is its revision, and a user's JAX code is its lowered program. Code that
runs on the host is compared by its answers to recorded inputs. `data_identity` digests the data.
docs/changes.md is the user's view of this.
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
from gossip_jax.runner.trainer.checks.finish_samples import Totals
from gossip_jax.runner.trainer.data.batches import Batches
from gossip_jax.runner.trainer.programs import scoring
from gossip_jax.runner.trainer.programs.program import traces_of
from gossip_jax.runner.trainer.tracing.lowering import INCOMPLETE, digest_program
from gossip_jax.runner.trainer.tracing.traces import Trace, as_unknown
from gossip_jax.runner.trainer.update import optimizer, optimizer_needs
from gossip_jax.schedules.rounds import silent_round
from gossip_jax.spec import Spec

Parts = dict[str, str]
"""Digests by the name of their part. One that begins with `INCOMPLETE` cannot show an equality."""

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
_KEY = jax.ShapeDtypeStruct((2,), jnp.uint32)  # of which a typed key is made while tracing
_COUNT = jax.ShapeDtypeStruct((), jnp.int32)
_VALUE = jax.ShapeDtypeStruct((), jnp.float32)
_COUNTED_STEPS = 64  # whose traffic stands for a protocol's own count


class Identity:
    """The identity of a run in this process. It reads and traces only when it is asked.

    Args:
      config: the checked settings.
      dataset: the data that they name.
      frozen: returns the task's frozen parameters.
      known: the digests that were made for other runs on this dataset. New ones are added.
      batches: those of the run, if they have been made.

    Attributes:
      data: the identity of the data and the frozen parameters.
      totals: what the task's `finish` gets in this run.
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
        self.is_own = not registry.is_built_in(config.data.task)
        self.data = DataIdentity(config, dataset, self.frozen, self._known, batches)
        self.totals = Totals()
        if (
            self.is_own
            or user_objects.is_own(config.communication.protocol)
            or config.has_own_compressor
        ):
            self._traces = traces_of(config, dataset, self._known)

    def parts(self, batch_size: int, stored: Mapping[str, str] | None = None) -> Parts:
        """Returns all parts, with the loss on batches of that size. `stored` is as in `of_model`."""
        revision = {"revision": f"{self.config.task.revision}.{self.config.spec.revision}"}
        if not self.is_own:
            return revision | self.of_communication()
        found = revision | self.data.parts()
        found |= self.of_model(batch_size, stored)
        return found | self.of_optimizer() | self.of_communication()

    def of_model(self, batch_size: int, stored: Mapping[str, str] | None = None) -> Parts:
        """Returns the parts of a user's model, without what cannot change a result.

        A part among the `stored` ones is also accepted if it is that of the task as it is written, as
        before release 0.11.0.
        """
        key = batch_size, self.config.training.workers, self.config.data.strict_task
        found = self._once(self._plain_model, batch_size, key=key)
        if stored is None or found.items() <= stored.items():
            return found
        return found | dict(self._once(self._model, batch_size, key=key).items() & stored.items())

    def of_communication(self) -> Parts:
        """Returns the parts of a user's protocol, compressor, graph, schedules and controller."""
        config = self.config
        found = Parts()
        names = ["protocol"] if user_objects.is_own(config.communication.protocol) else []
        names += ["compressor"] if config.has_own_compressor else []
        if names:
            key = config.compiled(), *config.select(config.spec.traced).values()
            found[" or ".join(names)] = self._once(self._protocol, names, key=key)
        if config.has_own_graph:
            graph = user_objects.graph(
                config.communication.graph, config.data.task_dir, config.training.workers
            )
            found["graph"] = f"{hash(graph):08x}"
        for name in ("peers", "controller", *user_objects.RATES):
            if user_objects.is_own(config[name]) and name not in config.unused:
                found[_NAMES.get(name, name)] = self._function(name)
        return found

    def finish(self, totals: np.ndarray) -> dict[str, float]:
        """Returns the scores that the task's `finish` gives now. Raises ValueError if that fails."""
        scored = self._scored(self._task.eval_batch_size)
        like = self._traces("score", self.frozen(), *self._initial_model, scored).result
        finish = self._traces.learner(self.frozen()).finish
        if finish is None:
            raise ValueError("the task no longer has a finish function")
        return {name: float(one) for name, one in finish(scoring.totals_of(totals, like)).items()}

    @property
    def scored_within(self) -> int | None:
        """The size of the batches within which a score of a user's task is defined, if one is."""
        is_in_batch = self.is_own and any(one.is_in_batch for one in self._task.metrics)
        return int(self._task.eval_batch_size) if is_in_batch else None

    @property
    def _task(self) -> Task:
        return self.config.task.own()

    def _function(self, name: str) -> str:
        if name == "controller":
            return "replayed"
        if name != "peers":
            schedule = user_objects.function(name, self.config[name], self.config.data.task_dir)
            return self._digest(schedule, _COUNT)
        draw = self.config.draw
        drawn = self._digest(lambda key, t: draw(jax.random.wrap_key_data(key), t), _KEY, _COUNT)
        return _joined(drawn, hash(draw.graph))

    def _once[T](self, function: Callable[..., T], *arguments: Any, key: Hashable = ()) -> T:
        key = (function.__name__, self.config.source, key)
        if key not in self._known:
            self._known[key] = function(*arguments)
        return self._known[key]

    def _digest(self, function: Callable[..., PyTree], *arguments: PyTree) -> str:
        """Digests a worker's program."""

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
        return digest_program(lambda: self._traces(name, self.frozen(), *arguments))

    @property
    def _initial_model(self) -> tuple[PyTree, PyTree]:
        return self._traces("init", self.frozen(), keys.run_key(0)).result

    def _plain_model(self, batch_size: int) -> Parts:
        """Digests the model without `jax.jit` around loss and score, and with the default batches."""
        task = self._task
        plain = self
        unwrapped: dict[str, Any] = {
            name: getattr(function, "__wrapped__", function)
            for name in ("loss", "score")
            if isinstance(function := getattr(task, name), jax.stages.Wrapped)
        }
        if unwrapped:
            config = Resolved.unchecked(self.config, task_object=dataclasses.replace(task, **unwrapped))
            plain = Identity(config, self._dataset, self.frozen, batches=self.data.batches)
        found = plain._model(batch_size, Task.eval_batch_size if self.config.data.strict_task else None)
        return self._model(batch_size) if INCOMPLETE in found.values() else found

    def _scored(self, size: int) -> PyTree:
        """Returns the shapes of a batch to score, of at most so many examples."""
        return data.batch_shapes(self._dataset.test, min(size, data.number_of(self._dataset.test)))

    def _model(self, batch_size: int, eval_batch_size: int | None = None) -> Parts:
        task = self._task
        model = self._initial_model
        key = keys.run_key(0)
        batch = self.data.batch(batch_size)
        is_loss = task.score in (None, task.loss)
        names = [jax.tree_util.keystr(path) for path, _ in jax.tree.leaves_with_path(model)]
        loss = self._of_task("gradient", *model, batch, key)
        size = eval_batch_size or task.eval_batch_size
        score = "" if is_loss else self._of_task("score", *model, self._scored(size))
        return {
            "initial model": _joined(self._of_task("init", key), names),
            "loss": _joined(loss, self._of_task("count", batch) if task.count else ""),
            "score": _joined(score, "replayed" if task.finish else "", size),
        }

    def of_optimizer(self) -> Parts:
        """Returns the part of a user's optimizer, with its schedule, wrapper and `eval_params`."""
        config = self.config
        task = self._task
        settings = self.config.optimization
        rate = settings.learning_rate if callable(task.optimizer) else None
        key = rate, settings.optimizer, settings.schedule, config.own_optimizer_args
        is_plain = task.wrapper is None and task.eval_params is None
        if not is_plain or (digest := self._once(self._optimizer, key=key)) == INCOMPLETE:
            digest = self._once(self._whole_step, key=(config.compiled(), *config.traced.values()))
        return {"optimizer": digest}

    def _optimizer(self) -> str:
        """Digests the task's optimizer and schedule alone, which fails if they need the loss."""
        config = self.config
        task = self._task
        (params, _) = self._initial_model
        found: list[object] = [self._marks(), ""]  # stored runs hold digests of this form
        if task.schedule is not None and config.optimization.schedule == adapter.OWN:
            found.append(self._digest(task.schedule, _COUNT))
        if config.optimization.optimizer == adapter.OWN:
            found.append(self._digest(self._update, params, params, _VALUE))
        return _joined(*found)

    def _whole_step(self) -> str:
        """Digests the optimizer as a step calls it: in its wrapper, and followed by `eval_params`."""
        config = self.config
        (params, _) = self._initial_model

        def step(params: PyTree, grads: PyTree, value: Array, count: Array) -> PyTree:
            rate = optimizer.learning_rate(config, config.optimization.learning_rate, 1)
            local = functools.partial(optimizer.local_optimizer, config, rate, used)
            made = optimizer.wrapped(config, rate, used, local, optimizer_needs.stand_ins(value))
            first = made.init(params)
            updates, state = made.update(grads, as_unknown(first), params, round=silent_round(1, count))
            is_evaluated = used.evaluated is not None
            model = optimizer.eval_params(config, used, params, state) if is_evaluated else None
            return first, updates, state, model

        used = optimizer_needs.find(config, 1, params, _VALUE)._replace(is_around=False)
        return _joined(self._marks(), self._digest(step, params, params, _VALUE, _COUNT))

    def _marks(self) -> list[bool]:
        task = self.config.task
        (params, _) = self._initial_model
        return jax.tree.leaves([task.stacked(params), task.outputs_first(params)])

    def _update(self, params: PyTree, grads: PyTree, value: Array) -> PyTree:
        rate = cast(float, self.config.optimization.learning_rate)
        made = adapter.optimizer(self._task, rate, self.config.own_optimizer_args)
        extra = {"value": value} if isinstance(made, optax.GradientTransformationExtraArgs) else {}
        return (state := made.init(params)), made.update(grads, as_unknown(state), params, **extra)

    def _protocol(self, names: list[str]) -> str:
        config = self.config
        is_constant = not callable(optimizer.learning_rate(config, 1.0, 1))
        options = optimizer.offered(config, 0.5 if is_constant else lambda step: 1 / (1 + step), None)
        protocol = config.spec.build(**options | ({"key": keys.run_key(0)} if "key" in options else {}))

        def step(params: PyTree, grads: PyTree, round: PyTree) -> PyTree:
            joined = protocol.join(optax.sgd(0.5))
            worker = jax.lax.axis_index("workers")
            params, grads = jax.tree.map(lambda one: one[worker], (params, grads))
            state = joined.init(params)
            return state, joined.update(grads, as_unknown(state), params, round=round)

        count = config.training.workers
        round = jax.eval_shape(config.draw, keys.run_key(0), 1)
        params = jax.tree.map(
            lambda one: jax.ShapeDtypeStruct((count, *one.shape), one.dtype), self._initial_model[0]
        )
        is_spec = isinstance(
            user_objects.find(names[0], config[names[0]], config.data.task_dir, object), Spec
        )
        return _joined(self._digest(step, params, params, round), self._traffic() if is_spec else "")

    def _traffic(self) -> str:
        """Digests what a user's `Spec` counts for the first steps."""
        config = self.config
        rounds = jax.device_get(draw_rounds(config.draw, keys.run_key(0), 1, _COUNTED_STEPS))
        counted = config.spec.count(rounds, self._initial_model[0], **config.protocol_options)
        sent = np.asarray(counted.bytes_sent, float).tolist()
        return hashing.of_text([float(counted.exchanges), sent])


def _joined(*values: object) -> str:
    """Digests several values. The result is incomplete if a digest among them is."""
    digests = [one for one in values if isinstance(one, str)]
    if INCOMPLETE in digests:
        return INCOMPLETE
    prefix = INCOMPLETE if any(one.startswith(INCOMPLETE) for one in digests) else ""
    exact = prefix + hashing.of_text(values)
    described = [digest.floats() for digest in digests if isinstance(digest, Digest)]
    if not described:
        return exact
    others = [None if isinstance(value, Digest) else value for value in values]
    floats = functools.reduce(Floats.joined, described, Floats.of(None, others))
    return Digest(exact, lambda: floats)
