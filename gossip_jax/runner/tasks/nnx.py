"""The functions of `Task.from_nnx`: a Flax NNX model as parameters, state and frozen parameters.

All three are NNX's pure dicts. Random streams are in none of them: each call reseeds the streams from
its key, so they differ between workers, steps and micro-batches, and a checkpoint needs none.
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
    streams: PyTree
    params: PyTree
    frozen: PyTree
    state: PyTree


@dataclasses.dataclass(frozen=True)
class LossAsScore:
    """The score of a task that has no other: its loss, after `model.eval()`.

    Attributes:
      loss: `(params, batch, state, frozen, key) -> (loss, state, values)` in evaluation mode. From its
        trace, the trainer finds whether it is random or stateful all the same.
      names: those of the task's metrics. Further values of the loss with these names are scores.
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
        return {"loss": value} | {name: one for name, one in values.items() if name in self.names}


def parts(
    make_model: Callable[..., Any], loss: Callable[..., Any], wrt: Any = None, **given: Any
) -> dict[str, Any]:
    """Returns the arguments of `Task`, except `data`, for those of `Task.from_nnx`.

    Raises:
      ValueError: an argument is no function or comes from the model.
    """
    from flax import nnx  # only for those who use it

    if isinstance(make_model, nnx.Module):
        raise ValueError(
            "Task.from_nnx: make_model must be a function of nnx.Rngs that makes the model, so that "
            f"each seed gets its own; got a {type(make_model).__name__}"
        )
    taken = given.keys() & {"init", "frozen"}
    if taken:
        raise ValueError(
            f"Task.from_nnx: {min(taken)} comes from make_model; wrt chooses what is frozen"
        )
    own = {name: given.get(name) for name in ("score", "sample", "export")}
    for name, value in {"make_model": make_model, "loss": loss, **own}.items():
        if not callable(value) and (value is not None or name not in own):
            raise ValueError(f"Task.from_nnx: {name} must be a function; got {type(value).__name__}")
    trained = nnx.Param if wrt is None else wrt

    def make(key: Array | int) -> Any:
        model = make_model(nnx.Rngs(key))
        if not isinstance(model, nnx.Module):
            raise ValueError(f"make_model must return an nnx.Module; got {type(model).__name__}")
        return model

    def first_model() -> Any:
        # Not traced: NNX would take a plain array for a static attribute, and keep its tracer.
        with jax.core.eval_context():  # ensure_compile_time_eval would also fold within JAX's lowering
            return make(0)

    @retracing.once_per_call  # not before it is needed, since using JAX fixes the number of CPU devices
    def shapes() -> _Split:
        split = _Split(*nnx.split(first_model(), nnx.RngState, trained, nnx.Param, ...))
        if not split.params:
            raise ValueError(f"the model has no variable to train: none matches wrt={trained!r}")
        return jax.eval_shape(lambda: split)

    def merge(
        params: PyTree, state: PyTree, frozen: PyTree, key: Array, trains: bool
    ) -> tuple[Any, Array]:
        """Returns the model in the given mode, and a key that is independent of its streams."""
        like = shapes()
        streams, spare = _reseeded(like.streams, key)
        states = map(_filled, (like.params, like.state, like.frozen), (params, state, frozen))
        model = nnx.merge(like.graph, streams, *states)
        if not trains:
            model.eval()
        # Not `model.train()`: the parts that make_model has put in evaluation mode stay in it.
        for module, name in _modes(model):
            if getattr(module, name) is None:
                setattr(module, name, False)
        return model, spare

    def evaluated(params: PyTree, state: PyTree, frozen: PyTree, key: Array | None = None) -> Any:
        return merge(params, state, frozen, jax.random.key(0) if key is None else key, trains=False)[0]

    def initial(model: Any) -> tuple[PyTree, ...]:
        return tuple(_read(model, like) for like in (shapes().params, shapes().state, shapes().frozen))

    def init(key: Array) -> tuple[PyTree, ...]:
        if not shapes().frozen:
            return initial(make(key))[:2]
        # The frozen values are the first model's. So are their copies, or the parts would not fit.
        traced, like = jax.make_jaxpr(lambda key: initial(make(key)), return_shape=True)(key)
        leaves = jax.core.eval_jaxpr(traced.jaxpr, traced.consts, key)
        frozen = set(range(len(jax.tree.leaves(like[:2])), len(leaves)))
        related = shared_randomness.related(traced.jaxpr, frozen)
        if related:
            first = jax.tree.leaves(initial(first_model()))
            leaves = [first[index] if index in related else one for index, one in enumerate(leaves)]
        return jax.tree.unflatten(jax.tree.structure(like), leaves)[:2]

    def load_frozen() -> PyTree:
        return _read(make(0), shapes().frozen) if shapes().frozen else None

    def run(
        function: Callable[..., Any],
        params: PyTree,
        batch: PyTree,
        state: PyTree,
        frozen: PyTree,
        key: Array,
        trains: bool,
    ) -> tuple[Any, PyTree]:
        """Calls the loss or the score with the model, and returns its result and the new state."""
        model, spare = merge(params, state, frozen, key, trains)
        result = keywords.call(function, model, batch, key=spare)
        # If make_model has called the model, the state holds sown values, which the function must not
        # see. Only a call tells them from other state, so the call is repeated without them.
        sown = _sown(model, shapes().state)
        if sown:
            model, spare = merge(params, state, frozen, key, trains)
            nnx.pop(model, lambda path, _: path in sown)
            result = keywords.call(function, model, batch, key=spare)
        kept = {
            path: variable
            for path, variable in nnx.to_flat_state(_filled(shapes().state, state))
            if path in sown or (isinstance(variable, nnx.Intermediate) and not trains)
        }
        return result, _read(model, shapes().state, kept)

    def loss_at(step: Array | None, model: PyTree, batch: PyTree, key: Array) -> PyTree:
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
        result, state = run(
            functools.partial(loss_at, step), params, batch, state, frozen, key, trains=True
        )
        value, *further = result if isinstance(result, tuple) else (result,)
        return value, state, *further

    def evaluate(params: PyTree, batch: PyTree, state: PyTree, frozen: PyTree, key: Array) -> Any:
        result, state = run(
            functools.partial(loss_at, None), params, batch, state, frozen, key, trains=False
        )
        value, values = result if isinstance(result, tuple) else (result, {})
        return value, state, values

    def score(params: PyTree, batch: PyTree, state: PyTree, frozen: PyTree) -> Any:
        def of_model(model: PyTree, batch: PyTree, key: Array) -> PyTree:
            function = given["score"]
            offered = {"key": key} if arguments.needs_key(function) else {}
            with arguments.naming_unknown(function, "score", ("key",)):
                return function(model, batch, **offered)

        return run(of_model, params, batch, state, frozen, jax.random.key(0), trains=False)[0]

    def sample(params: PyTree, state: PyTree, frozen: PyTree, key: Array) -> str:
        streams_key, key = jax.random.split(key)
        return keywords.call(given["sample"], evaluated(params, state, frozen, streams_key), key=key)

    def export(params: PyTree, folder: Path, state: PyTree, frozen: PyTree) -> None:
        given["export"](evaluated(params, state, frozen), folder)

    made: dict[str, Any] = {"init": init, "loss": train, "score": score, "frozen": load_frozen}
    if not arguments.takes_step(loss):
        made["loss"] = functools.partial(train, step=None)
    if own["score"] in (None, loss):
        if given.get("finish") is not None:
            raise ValueError(
                "Task.from_nnx: finish needs a score function, which returns the sums to finish"
            )
        names = {getattr(metric, "name", None) for metric in given.get("metrics", ())}
        made["score"] = LossAsScore(evaluate, names, is_declared=own["score"] is not None)
    optional = {"sample": sample, "export": export}
    return given | made | {name: one for name, one in optional.items() if own[name] is not None}


def _reseeded(streams: PyTree, key: Array) -> tuple[PyTree, Array]:
    """Returns the streams' keys and counts as `nnx.reseed` sets them, and the next key."""
    leaves, structure = jax.tree.flatten(streams)
    fresh = []
    number = 0
    for leaf in leaves:
        if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            own = jax.random.fold_in(key, number)
            number = number + 1
            fresh.append(jax.random.split(own, leaf.shape) if leaf.shape else own)  # stacked layers
        else:
            fresh.append(jnp.zeros(leaf.shape, leaf.dtype))
    return jax.tree.unflatten(structure, fresh), jax.random.fold_in(key, number)


def _filled(like: PyTree, values: PyTree) -> PyTree:
    """Returns an `nnx.State` like another, with the values of a pure dict."""
    return jax.tree.unflatten(jax.tree.structure(like), map(jnp.asarray, jax.tree.leaves(values)))


def _read(model: Any, like: PyTree, kept: Mapping[_Path, Any] | None = None) -> PyTree:
    """Returns a pure dict of a model's values at the paths of an `nnx.State`, or of the `kept` ones."""
    from flax import nnx

    nodes = dict(nnx.iter_graph(model)) | dict(kept or {})
    return nnx.to_pure_dict(nnx.map_state(lambda path, _: nodes[path], like))


def _sown(model: Any, before: PyTree) -> set[_Path]:
    """Returns the paths in an `nnx.State` of the variables that a call has grown or popped."""
    from flax import nnx

    nodes = dict(nnx.iter_graph(model))
    found = set[_Path]()
    for path, variable in nnx.to_flat_state(before):
        old, new = (list(map(jnp.shape, jax.tree.leaves(one))) for one in (variable, nodes.get(path)))
        if len(old) != len(new) or (old != new and isinstance(variable, nnx.Intermediate)):
            found.add(path)
    return found


def _modes(model: Any) -> Iterator[tuple[Any, str]]:
    """Yields each module that has a training mode, with the name of that attribute."""
    from flax import nnx

    for _, module in nnx.iter_modules(model):
        yield from ((module, name) for name in _MODES if hasattr(module, name))
