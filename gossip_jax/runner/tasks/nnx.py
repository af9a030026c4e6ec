"""The functions of `Task.from_nnx`: a Flax NNX model as parameters, state and frozen parameters.

All three are NNX's pure dicts. Random streams are in none of them: each call reseeds the streams from
its key, so they differ between workers, steps and micro-batches, and a checkpoint needs none.
"""

import importlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.core
import jax.numpy as jnp
from jax import Array
from jaxtyping import PyTree

from gossip_jax.runner.util import keywords, retracing

_MODES = ("deterministic", "use_running_average")  # the attributes that `Module.eval` sets


class _Split(NamedTuple):
    """A model's graph, and its variables as four `nnx.State`s."""

    graph: Any
    streams: PyTree
    params: PyTree
    frozen: PyTree
    state: PyTree


def parts(
    make_model: Callable[..., Any], loss: Callable[..., Any], wrt: Any = None, **given: Any
) -> dict[str, Any]:
    """Returns the arguments of `Task`, except `data`, for those of `Task.from_nnx`.

    Raises:
      ValueError: an argument is no function or comes from the model, or flax.nnx cannot be imported.
    """
    nnx = _import_nnx()
    if isinstance(make_model, nnx.Module):
        raise ValueError(
            "Task.from_nnx: make_model must be a function of nnx.Rngs that makes the model, so that "
            f"each seed gets its own; got a {type(make_model).__name__}"
        )
    if taken := given.keys() & {"init", "frozen"}:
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

    @retracing.once_per_call  # not before it is needed, since using JAX fixes the number of CPU devices
    def shapes() -> _Split:
        # Not traced: NNX would take a plain array for a static attribute, and keep its tracer.
        with jax.core.eval_context():  # ensure_compile_time_eval would also fold within JAX's lowering
            split = _Split(*nnx.split(make(0), nnx.RngState, trained, nnx.Param, ...))
        if not split.params:
            raise ValueError(f"the model has no variable to train: none matches wrt={trained!r}")
        return jax.eval_shape(lambda: split)

    def merge(params: PyTree, state: PyTree, frozen: PyTree, key: Array) -> tuple[Any, Array]:
        """Returns the model, and a key that is independent of its streams."""
        like = shapes()
        streams, spare = _reseeded(like.streams, key)
        states = map(_filled, (like.params, like.state, like.frozen), (params, state, frozen))
        return nnx.merge(like.graph, streams, *states), spare

    def evaluated(params: PyTree, state: PyTree, frozen: PyTree, key: Array | None = None) -> Any:
        model, _ = merge(params, state, frozen, jax.random.key(0) if key is None else key)
        model.eval()
        return model

    def init(key: Array) -> tuple[PyTree, PyTree]:
        model = make(key)
        return _read(model, shapes().params), _read(model, shapes().state)

    def load_frozen() -> PyTree:
        return _read(make(0), shapes().frozen) if shapes().frozen else None

    def train(params: PyTree, batch: PyTree, state: PyTree, frozen: PyTree, key: Array) -> Any:
        model, key = merge(params, state, frozen, key)
        # Not `model.train()`: the parts that make_model has put in evaluation mode stay in it.
        for module, name in _modes(model):
            if getattr(module, name) is None:
                setattr(module, name, False)
        result = keywords.call(loss, model, batch, key=key)
        value, *further = result if isinstance(result, tuple) else (result,)
        return value, _read(model, shapes().state), *further

    def score(params: PyTree, batch: PyTree, state: PyTree, frozen: PyTree) -> Any:
        model = evaluated(params, state, frozen)
        if own["score"] not in (None, loss):
            return given["score"](model, batch)
        before = _trace_of_training(model)
        result = keywords.call(loss, model, batch, key=jax.random.key(1))
        if any(old is not new for old, new in zip(before, _trace_of_training(model), strict=False)):
            raise ValueError(
                "the loss runs the model in training mode even after model.eval(), so it cannot be the "
                "score: leave the mode to Task.from_nnx, or give it a score function"
            )
        value, values = result if isinstance(result, tuple) else (result, {})
        listed = {metric.name for metric in given.get("metrics", ())}
        return {"loss": value} | {name: one for name, one in values.items() if name in listed}

    def sample(params: PyTree, state: PyTree, frozen: PyTree, key: Array) -> str:
        streams_key, key = jax.random.split(key)
        return keywords.call(given["sample"], evaluated(params, state, frozen, streams_key), key=key)

    def export(params: PyTree, folder: Path, state: PyTree, frozen: PyTree) -> None:
        given["export"](evaluated(params, state, frozen), folder)

    made = {"init": init, "loss": train, "score": score, "frozen": load_frozen}
    optional = {"sample": sample, "export": export}
    return given | made | {name: one for name, one in optional.items() if own[name] is not None}


def _import_nnx() -> Any:
    try:
        return importlib.import_module("flax.nnx")
    except (ImportError, AttributeError) as error:
        raise ValueError(
            f"flax.nnx cannot be imported with jax {jax.__version__} ({error}); the extra `nnx` of "
            f"gossip_jax installs versions of jax and flax that work together"
        ) from error


def _reseeded(streams: PyTree, key: Array) -> tuple[PyTree, Array]:
    """Returns the streams' keys and counts as `nnx.reseed` sets them, and the next key."""
    leaves, structure = jax.tree.flatten(streams)
    fresh, number = [], 0
    for leaf in leaves:
        if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            own, number = jax.random.fold_in(key, number), number + 1
            fresh.append(jax.random.split(own, leaf.shape) if leaf.shape else own)  # stacked layers
        else:
            fresh.append(jnp.zeros(leaf.shape, leaf.dtype))
    return jax.tree.unflatten(structure, fresh), jax.random.fold_in(key, number)


def _filled(like: PyTree, values: PyTree) -> PyTree:
    """Returns an `nnx.State` like another, with the values of a pure dict."""
    return jax.tree.unflatten(jax.tree.structure(like), map(jnp.asarray, jax.tree.leaves(values)))


def _read(model: Any, like: PyTree) -> PyTree:
    """Returns a pure dict of a model's values at the paths of an `nnx.State`."""
    nnx = _import_nnx()
    nodes = dict(nnx.iter_graph(model))
    return nnx.to_pure_dict(nnx.map_state(lambda path, _: nodes[path], like))


def _modes(model: Any) -> Iterator[tuple[Any, str]]:
    """Yields each module that has a training mode, with the name of that attribute."""
    for _, module in _import_nnx().iter_modules(model):
        yield from ((module, name) for name in _MODES if hasattr(module, name))


def _trace_of_training(model: Any) -> list[Any]:
    """Returns the objects that are replaced if a model enters training mode, or runs in it."""
    nnx = _import_nnx()
    statistics = jax.tree.leaves(nnx.state(model, nnx.BatchStat))
    return [*(getattr(module, name) for module, name in _modes(model)), *statistics]
