"""The functions of `Task.from_nnx`: a Flax NNX model as parameters, state and frozen parameters.

All three are NNX's pure dicts. They do not hold the random streams: each call reseeds the streams from
its key, so the streams differ between workers, steps and micro-batches, and need no checkpoint.

A *sown* value is one that a module stores with `Module.sow` during a call, such as an auxiliary loss.
"""

import dataclasses
import functools
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.core
import jax.numpy as jnp
from jax import Array
from jaxtyping import PyTree

from gossip_jax.runner.tasks import arguments, shared_randomness
from gossip_jax.runner.util import keywords, retracing

_MODES = ("deterministic", "use_running_average")  # the attributes that `Module.eval` sets

_Path = tuple[Any, ...]  # NNX's `PathParts`


class _Split(NamedTuple):
    """A model's graph, and its variables as four `nnx.State`s."""

    graph: Any
    streams: PyTree  # the keys and counts of its random streams
    params: PyTree  # the variables that match `wrt`
    frozen: PyTree  # any other `nnx.Param`
    state: PyTree  # all remaining variables, such as batch statistics


@dataclasses.dataclass(frozen=True)
class LossAsScore:
    """The score of a task that has no other: its loss, after `model.eval()`.

    Attributes:
      loss: `(params, batch, state, frozen, key) -> (loss, state, values)` in evaluation mode. The
        trainer traces it to find whether it is still random or stateful in that mode.
      names: the names of the task's metrics. The loss's other values with these names are scores.
      is_declared: whether the user gave `score=loss`.
    """

    loss: Callable[..., tuple[Array, PyTree, dict[str, Array]]]
    names: Collection[object]
    is_declared: bool

    def __call__(
        self, params: PyTree, batch: PyTree, state: PyTree, frozen: PyTree
    ) -> dict[str, Array]:
        """Returns the scores of a batch."""
        value, _, values = self.loss(params, batch, state, frozen, jax.random.key(1))
        scores = {name: score for name, score in values.items() if name in self.names}
        return {"loss": value} | scores


def parts(
    make_model: Callable[..., Any], loss: Callable[..., Any], wrt: Any = None, **task_arguments: Any
) -> dict[str, Any]:
    """Converts the arguments of `Task.from_nnx` to those of `Task`, except `data`.

    Raises:
      ValueError: an argument is no function or comes from the model.
    """
    from flax import nnx  # slow to import

    if isinstance(make_model, nnx.Module):
        raise ValueError(
            "Task.from_nnx: make_model must be a function of nnx.Rngs that makes the model, so that "
            f"each seed gets its own; got a {type(make_model).__name__}"
        )
    reserved = task_arguments.keys() & {"init", "frozen"}
    if reserved:
        raise ValueError(
            f"Task.from_nnx: {min(reserved)} comes from make_model; wrt chooses what is frozen"
        )
    user_functions = {name: task_arguments.get(name) for name in ("score", "sample", "export")}
    for name, value in {"make_model": make_model, "loss": loss, **user_functions}.items():
        is_left_out = value is None and name in user_functions
        if not (callable(value) or is_left_out):
            raise ValueError(f"Task.from_nnx: {name} must be a function; got {type(value).__name__}")
    trained_filter = nnx.Param if wrt is None else wrt

    def make(key: Array | int) -> Any:
        model = make_model(nnx.Rngs(key))
        if not isinstance(model, nnx.Module):
            raise ValueError(f"make_model must return an nnx.Module; got {type(model).__name__}")
        return model

    def first_model() -> Any:
        """Returns the model of seed 0, with concrete arrays."""
        # `eval_context` makes the model eagerly, even while the caller is traced. Otherwise NNX would
        # take a plain array for a static attribute, and store its tracer in the graph.
        # `ensure_compile_time_eval` is no substitute: it would also fold constants in JAX's lowering.
        with jax.core.eval_context():
            return make(0)

    # This is lazy, since the first use of JAX fixes the number of CPU devices.
    @retracing.once_per_call
    def shapes() -> _Split:
        """Returns the model's graph, and the shapes of its variables."""
        split = _Split(*nnx.split(first_model(), nnx.RngState, trained_filter, nnx.Param, ...))
        if not split.params:
            raise ValueError(f"the model has no variable to train: none matches wrt={trained_filter!r}")
        return jax.eval_shape(lambda: split)

    def merge(
        params: PyTree, state: PyTree, frozen: PyTree, key: Array, trains: bool
    ) -> tuple[Any, Array]:
        """Returns the model in the given mode, and a key that is independent of its streams."""
        template = shapes()
        streams, spare_key = _reseeded(template.streams, key)
        model = nnx.merge(
            template.graph,
            streams,
            _filled(template.params, params),
            _filled(template.state, state),
            _filled(template.frozen, frozen),
        )
        if not trains:
            model.eval()
        # Only modes that are still unset become training. `model.train()` would also switch the parts
        # that make_model has put in evaluation mode, which must stay in it.
        for module, name in _mode_attributes(model):
            if getattr(module, name) is None:
                setattr(module, name, False)
        return model, spare_key

    def model_for_evaluation(
        params: PyTree, state: PyTree, frozen: PyTree, key: Array | None = None
    ) -> Any:
        """Returns the model in evaluation mode."""
        if key is None:
            key = jax.random.key(0)
        model, _ = merge(params, state, frozen, key, trains=False)
        return model

    def initial(model: Any) -> tuple[PyTree, ...]:
        """Returns a model's parameters, state and frozen parameters."""
        template = shapes()
        return tuple(
            _values_at(model, part) for part in (template.params, template.state, template.frozen)
        )

    def init(key: Array) -> tuple[PyTree, ...]:
        """Returns the initial parameters and state."""
        if not shapes().frozen:
            return initial(make(key))[:2]
        # The frozen values are those of the first model, whatever the key. Values that are drawn from
        # the same random numbers, such as a trainable copy of a frozen layer, must then come from the
        # first model too.
        traced, template = jax.make_jaxpr(lambda key: initial(make(key)), return_shape=True)(key)
        # The leaves are those of the parameters and the state, followed by the frozen ones.
        leaves = list(jax.core.eval_jaxpr(traced.jaxpr, traced.consts, key))
        num_unfrozen = len(jax.tree.leaves(template[:2]))
        frozen_indices = set(range(num_unfrozen, len(leaves)))
        related_indices = shared_randomness.related(traced.jaxpr, frozen_indices)
        if related_indices:
            first_leaves = jax.tree.leaves(initial(first_model()))
            for index in related_indices:
                leaves[index] = first_leaves[index]
        return jax.tree.unflatten(jax.tree.structure(template), leaves)[:2]

    def load_frozen() -> PyTree:
        return _values_at(make(0), shapes().frozen) if shapes().frozen else None

    def run(
        function: Callable[..., Any],
        params: PyTree,
        batch: PyTree,
        state: PyTree,
        frozen: PyTree,
        key: Array,
        trains: bool,
    ) -> tuple[Any, PyTree]:
        """Calls `function(model, batch, key)`, the loss or score. Returns its result and the state."""
        model, spare_key = merge(params, state, frozen, key, trains)
        result = keywords.call(function, model, batch, key=spare_key)
        # If make_model has called the model, the state holds sown values, which the function must not
        # see. Only a call tells them from other state, so the call is repeated without them.
        sown = _sown_paths(model, shapes().state)
        if sown:
            model, spare_key = merge(params, state, frozen, key, trains)
            nnx.pop(model, lambda path, _: path in sown)
            result = keywords.call(function, model, batch, key=spare_key)
        # Sown variables, and in evaluation all intermediates, keep their values from before the call.
        unchanged = {
            path: variable
            for path, variable in nnx.to_flat_state(_filled(shapes().state, state))
            if path in sown or (isinstance(variable, nnx.Intermediate) and not trains)
        }
        return result, _values_at(model, shapes().state, unchanged)

    def loss_at(step: Array | None, model: PyTree, batch: PyTree, key: Array) -> PyTree:
        """Calls the user's loss. `step` is None if the loss takes none, or serves as the score."""
        with arguments.naming_unknown(loss, "loss", ("key", "step")):
            return keywords.call(loss, model, batch, key=key, **arguments.of_loss(loss, step))

    def train(
        params: PyTree,
        batch: PyTree,
        state: PyTree,
        frozen: PyTree,
        key: Array,
        step: Array | None = None,
    ) -> Any:
        """The task's loss: returns the user's loss, the new state, and any other values."""
        result, state = run(
            functools.partial(loss_at, step), params, batch, state, frozen, key, trains=True
        )
        if not isinstance(result, tuple):
            return result, state
        value, *other_values = result
        return value, state, *other_values

    def evaluate(params: PyTree, batch: PyTree, state: PyTree, frozen: PyTree, key: Array) -> Any:
        """Returns the loss in evaluation mode, the new state, and the loss's other values."""
        result, state = run(
            functools.partial(loss_at, None), params, batch, state, frozen, key, trains=False
        )
        value, values = result if isinstance(result, tuple) else (result, {})
        return value, state, values

    def score(params: PyTree, batch: PyTree, state: PyTree, frozen: PyTree) -> Any:
        def score_model(model: PyTree, batch: PyTree, key: Array) -> PyTree:
            function = task_arguments["score"]
            offered = {"key": key} if arguments.needs_key(function) else {}
            with arguments.naming_unknown(function, "score", ("key",)):
                return function(model, batch, **offered)

        return run(score_model, params, batch, state, frozen, jax.random.key(0), trains=False)[0]

    def sample(params: PyTree, state: PyTree, frozen: PyTree, key: Array) -> str:
        streams_key, key = jax.random.split(key)
        return keywords.call(
            task_arguments["sample"], model_for_evaluation(params, state, frozen, streams_key), key=key
        )

    def export(params: PyTree, folder: Path, state: PyTree, frozen: PyTree) -> None:
        task_arguments["export"](model_for_evaluation(params, state, frozen), folder)

    functions: dict[str, Any] = {"init": init, "loss": train, "score": score, "frozen": load_frozen}
    if not arguments.takes_step(loss):  # The trainer does not pass an argument that is already bound.
        functions["loss"] = functools.partial(train, step=None)
    if user_functions["score"] in (None, loss):
        if task_arguments.get("finish") is not None:
            raise ValueError(
                "Task.from_nnx: finish needs a score function, which returns the sums to finish"
            )
        names = {getattr(metric, "name", None) for metric in task_arguments.get("metrics", ())}
        functions["score"] = LossAsScore(
            evaluate, names, is_declared=user_functions["score"] is not None
        )
    if user_functions["sample"] is not None:
        functions["sample"] = sample
    if user_functions["export"] is not None:
        functions["export"] = export
    return task_arguments | functions


def _reseeded(streams: PyTree, key: Array) -> tuple[PyTree, Array]:
    """Returns the streams with new keys and counts of 0, as after `nnx.reseed`, and one unused key."""
    leaves, structure = jax.tree.flatten(streams)
    new_leaves = []
    num_streams = 0
    for leaf in leaves:
        if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            stream_key = jax.random.fold_in(key, num_streams)
            num_streams += 1
            if leaf.shape:  # stacked layers have a key each
                stream_key = jax.random.split(stream_key, leaf.shape)
            new_leaves.append(stream_key)
        else:
            new_leaves.append(jnp.zeros(leaf.shape, leaf.dtype))
    return jax.tree.unflatten(structure, new_leaves), jax.random.fold_in(key, num_streams)


def _filled(template: PyTree, values: PyTree) -> PyTree:
    """Returns an `nnx.State` with the structure of `template` and the values of a pure dict."""
    leaves = [jnp.asarray(leaf) for leaf in jax.tree.leaves(values)]
    return jax.tree.unflatten(jax.tree.structure(template), leaves)


def _values_at(model: Any, template: PyTree, overrides: Mapping[_Path, Any] | None = None) -> PyTree:
    """Returns a pure dict of a model's values at the paths of an `nnx.State`.

    At the paths in `overrides`, those variables replace the model's.
    """
    from flax import nnx

    nodes = dict(nnx.iter_graph(model)) | dict(overrides or {})
    return nnx.to_pure_dict(nnx.map_state(lambda path, _: nodes[path], template))


def _sown_paths(model: Any, before: PyTree) -> set[_Path]:
    """Returns the paths of the sown variables among `before`, the model's state from before a call.

    The call has changed the number of their arrays, since `sow` appends one and `nnx.pop` removes all.
    An `nnx.Intermediate` also counts as sown if the call has changed its shape.
    """
    from flax import nnx

    nodes = dict(nnx.iter_graph(model))
    paths: set[_Path] = set()
    for path, variable in nnx.to_flat_state(before):
        old_shapes = [jnp.shape(leaf) for leaf in jax.tree.leaves(variable)]
        new_shapes = [jnp.shape(leaf) for leaf in jax.tree.leaves(nodes.get(path))]
        if len(old_shapes) != len(new_shapes) or (
            old_shapes != new_shapes and isinstance(variable, nnx.Intermediate)
        ):
            paths.add(path)
    return paths


def _mode_attributes(model: Any) -> Iterator[tuple[Any, str]]:
    """Yields each module that has a training mode, with the name of that attribute."""
    from flax import nnx

    for _, module in nnx.iter_modules(model):
        for name in _MODES:
            if hasattr(module, name):
                yield module, name
