"""What a run depends on beside its settings, as a digest of each part.

A built-in task or protocol is its revision. A user's code is what it computes, or else the object
itself. Data and frozen parameters are all of their bytes. docs/changes.md is the user's view of this.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Hashable
from typing import Any, TypeVar

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jaxtyping import PyTree

from gossip_jax._base import keys
from gossip_jax.runner.config import Resolved, own
from gossip_jax.runner.tasks import custom, data, hashing, registry
from gossip_jax.runner.tasks.data import Dataset, without_strings
from gossip_jax.runner.tasks.task import Stream, Task
from gossip_jax.runner.trainer import optimizer
from gossip_jax.runner.trainer.lowering import digest_program
from gossip_jax.runner.trainer.partition import read_stream
from gossip_jax.runner.trainer.program import traces_of
from gossip_jax.runner.trainer.traces import Trace, as_unknown
from gossip_jax.spec import Spec

T = TypeVar("T")

Parts = dict[str, str | None]
"""Digests by the name of their part. None stands for one that cannot be compared."""

EXACT = (
    "training data",
    "validation data",
    "test data",
    "shards",
    "frozen parameters",
    "graph",
    "revision",
)
"""The parts whose digests do not depend on the versions of JAX, Python or this package."""

_NAMES = {"peers": "communication schedule", "p": "schedule of p", "alpha": "schedule of α"}
_KEY = jax.ShapeDtypeStruct((2,), jnp.uint32)  # of which a typed key is made while tracing
_COUNT, _VALUE = jax.ShapeDtypeStruct((), jnp.int32), jax.ShapeDtypeStruct((), jnp.float32)


class Identity:
    """The identity of a run in this process. It reads the data at once, and traces when it is asked.

    Args:
      config: the checked settings.
      dataset: the data that they name.
      frozen: returns the task's frozen parameters.
      known: the digests that were made for other runs on this dataset. New ones are added.
      worker: one whose stream this process can read.
    """

    def __init__(
        self,
        config: Resolved,
        dataset: Dataset,
        frozen: Callable[[], PyTree],
        known: dict[Hashable, Any] | None = None,
        worker: int = 0,
    ):
        self.config, self.about, self.frozen = config, dataset.about, functools.cache(frozen)
        self._known, self._worker = {} if known is None else known, worker
        self._is_own = not registry.is_built_in(config.data.task)
        self._stream = dataset.train if isinstance(dataset.train, Stream) else None
        self._of_data = self._data(dataset) if self._is_own else {}
        if self._is_own:
            self._examples = (
                None if self._stream else data.batch_shapes(without_strings(dataset.train), 1)
            )
            size = min(self._task.eval_batch_size, data.number_of(dataset.test))
            self._scored = data.batch_shapes(dataset.test, size)
        if self._is_own or own.is_own(config["protocol"]) or config.has_own_compressor:
            self._traces = traces_of(config, dataset, self._known)

    def parts(self, batch_size: int) -> Parts:
        """Returns all parts, with the loss on batches of that size."""
        revision = {"revision": f"{self.config.task.revision}.{self.config.spec.revision}"}
        if not self._is_own:
            return revision | self.of_communication()
        found = revision | self._of_data
        if self._task.frozen is not None:
            digest = self._once(lambda: hashing.of_arrays(self.frozen()), key="frozen")
            found["frozen parameters"] = digest
        return found | self.of_model(batch_size) | self._of_optimizer() | self.of_communication()

    def of_model(self, batch_size: int) -> Parts:
        """Returns the parts of a user's model."""
        return self._once(self._model, batch_size, key=(batch_size, self.config.training.workers))

    def of_communication(self) -> Parts:
        """Returns the parts of a user's protocol, compressor, graph, schedules and controller."""
        config, found = self.config, Parts()
        is_own = {"protocol": own.is_own(config["protocol"]), "compressor": config.has_own_compressor}
        if names := [name for name in is_own if is_own[name]]:
            key = config.compiled(), *config.select(config.spec.traced).values()
            found[" or ".join(names)] = self._once(self._protocol, names, key=key)
        if config.has_own_graph:
            graph = own.graph(config["graph"], config["task_dir"], config["workers"])
            found["graph"] = f"{hash(graph):08x}"
        for name in ("peers", "controller", *own.RATES):
            if own.is_own(config[name]) and name not in config.unused:
                found[_NAMES.get(name, name)] = self._function(name)
        return found

    @property
    def _task(self) -> Task:
        return self.config.task.own()

    def _function(self, name: str) -> str | None:
        function = own.function(name, self.config[name], self.config["task_dir"])
        if name == "controller":
            return hashing.of_object(function)
        if name != "peers":
            return self._digest(function, _COUNT, of=function)
        draw = self.config.draw
        drawn = self._digest(
            lambda key, t: draw(jax.random.wrap_key_data(key), t), _KEY, _COUNT, of=function
        )
        return _joined(drawn, hash(draw.graph))

    def _once(self, function: Callable[..., T], *arguments: Any, key: Hashable = ()) -> T:
        if (key := (function.__name__, self.config.source, key)) not in self._known:
            self._known[key] = function(*arguments)
        return self._known[key]

    def _data(self, dataset: Dataset) -> Parts:
        found = self._once(self._splits, dataset)
        if self._stream is None and (how := self.config.data.shards) != "iid":
            found = found | self._once(self._shards, dataset, key=how == "by_group")
        return found

    def _splits(self, dataset: Dataset) -> Parts:
        """The user's own checksum stands for the arrays, and any description for an opaque stream."""
        described = {name: one for name, one in dataset.about.items() if name != "sha256"}
        held_out = [dataset.num_validation, dataset.scores_initial]
        if not isinstance(dataset.about["sha256"], custom.Checksum):
            return {"validation data": hashing.of_text(held_out)}
        found: Parts = {
            "validation data": hashing.of_text([hashing.of_arrays(dataset.validation), held_out]),
            "test data": hashing.of_arrays(dataset.test),
        }
        if self._stream is None:
            return found | {"training data": hashing.of_arrays(without_strings(dataset.train))}
        return found | {
            "stream": hashing.of_stream(self._stream) or ("described" if described else None)
        }

    def _shards(self, dataset: Dataset) -> Parts:
        task = self.config.task
        classify = task.groups if self.config.data.shards == "by_group" else task.labels
        found = classify and classify(dataset.train)
        classes = None if found is None else np.unique(found, return_inverse=True)[1]
        return {"shards": None if classes is None else hashing.of_arrays(classes)}

    def _digest(self, function: Callable[..., PyTree], *arguments: PyTree, of: object) -> str | None:
        """Digests a worker's program, or the objects that it is made `of` if it cannot be lowered."""

        def of_workers(*arguments: PyTree) -> PyTree:
            def of_one() -> PyTree:
                return jax.tree.leaves(function(*arguments))

            return jax.vmap(of_one, axis_name="workers", axis_size=self.config.training.workers)()

        def trace() -> Trace:
            try:
                return Trace(function, *arguments)
            except NameError:  # it uses the worker axis
                return Trace(of_workers, *arguments)

        return _lowered_or_hashed(trace, of)

    def _of_task(self, name: str, *arguments: PyTree, of: object) -> str | None:
        return _lowered_or_hashed(lambda: self._traces(name, self.frozen(), *arguments), of)

    @property
    def _initial_model(self) -> tuple[PyTree, PyTree]:
        return self._traces("init", self.frozen(), keys.run_key(0)).result

    def _model(self, batch_size: int) -> Parts:
        task, model, key = self._task, self._initial_model, keys.run_key(0)
        examples = self._examples
        if self._stream is not None:
            settings = dataclasses.replace(self.config.training, seed=0)
            examples = read_stream(self._stream, settings, self._worker, range(1, 2))
        batch, is_loss = data.batch_shapes(examples, batch_size), task.score in (None, task.loss)
        names = [jax.tree_util.keystr(path) for path, _ in jax.tree.leaves_with_path(model)]
        loss = self._of_task("gradient", *model, batch, key, of=task.loss)
        score = "" if is_loss else self._of_task("score", *model, self._scored, of=task.score)
        return {
            "initial model": _joined(self._of_task("init", key, of=task.init), names),
            "loss": _joined(loss, self._of_task("count", batch, of=task.count) if task.count else ""),
            "score": _joined(score, _of_objects(task.finish), task.eval_batch_size),
        }

    def _of_optimizer(self) -> Parts:
        rate = self.config["learning_rate"] if callable(self._task.optimizer) else None
        key = rate, self.config["optimizer"], self.config["schedule"], self.config.own_optimizer_args
        return self._once(self._optimizer, key=key)

    def _optimizer(self) -> Parts:
        config, task, (params, _) = self.config, self._task, self._initial_model
        marks = jax.tree.leaves([config.task.stacked(params), config.task.outputs_first(params)])
        found = [marks, _of_objects(task.wrapper, task.eval_params)]
        if task.schedule is not None and config["schedule"] == custom.OWN:
            found.append(self._digest(task.schedule, _COUNT, of=task.schedule))
        if config["optimizer"] == custom.OWN:
            found.append(self._digest(self._update, params, params, _VALUE, of=task.optimizer))
        return {"optimizer": _joined(*found)}

    def _update(self, params: PyTree, grads: PyTree, value: Array) -> PyTree:
        made = custom.optimizer(
            self._task, self.config["learning_rate"], self.config.own_optimizer_args
        )
        extra = {"value": value} if isinstance(made, optax.GradientTransformationExtraArgs) else {}
        return (state := made.init(params)), made.update(grads, as_unknown(state), params, **extra)

    def _protocol(self, names: list[str]) -> str | None:
        config = self.config
        is_constant = not callable(optimizer.learning_rate(config, 1.0, 1))
        options = optimizer.offered(config, 0.5 if is_constant else lambda step: 1 / (1 + step), None)
        protocol = config.spec.build(**options | ({"key": keys.run_key(0)} if "key" in options else {}))

        def step(params: PyTree, grads: PyTree, round: PyTree) -> PyTree:
            joined, worker = protocol.join(optax.sgd(0.5)), jax.lax.axis_index("workers")
            params, grads = jax.tree.map(lambda one: one[worker], (params, grads))
            return (state := joined.init(params)), joined.update(
                grads, as_unknown(state), params, round=round
            )

        count, round = config.training.workers, jax.eval_shape(config.draw, keys.run_key(0), 1)
        params = jax.tree.map(
            lambda one: jax.ShapeDtypeStruct((count, *one.shape), one.dtype), self._initial_model[0]
        )
        found = [own.find(name, config[name], config["task_dir"], object) for name in names]
        traffic = hashing.of_object(found[0].traffic) if isinstance(found[0], Spec) else ""
        return _joined(self._digest(step, params, params, round, of=found), traffic)


def _of_objects(*functions: object) -> str | None:
    """Hashes those of a task's functions that run on the host, or on states that only a run has."""
    return hashing.of_object(functions) if any(functions) else ""


def _joined(*values: object) -> str | None:
    return None if any(one is None for one in values) else hashing.of_text(values)


def _lowered_or_hashed(trace: Callable[[], Trace], objects: object) -> str | None:
    with contextlib.suppress(Exception):  # whatever is wrong with the user's code, training says
        return digest_program(trace)
    return hashing.of_object(objects)
