"""The first state of a run with `--init-from`: the source's replicas, and the other state that fits.

The code of the source is not run, so its leaves are known only by their names. The position of an
optimizer's state in a chain, and that of a wrapper, depend on the protocol and on clipping. So a state
is divided into **components**, those of its transformations, which are matched by their fields, shapes
and order.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import Resolved, portable
from gossip_jax.runner.storage import leaves, states
from gossip_jax.runner.storage.leaves import Arrays
from gossip_jax.runner.storage.parts import MODEL_STATE, PARAMS
from gossip_jax.runner.storage.recovery import agreement, optimizer_state
from gossip_jax.runner.storage.recovery.parent_run import Source
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import RunSpec, init_arguments
from gossip_jax.runner.trainer.tracing import worker_keys
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log

Shapes = Mapping[str, jax.ShapeDtypeStruct]
"""The stored leaves of a part of the new run's state, by name."""

_POSITION = re.compile(r"\[\d+\]|\.state\b")  # `state` is of `Trained` or `SeparateState`
_LAST_FIELD = re.compile(r"(\.\w+|\['[^']*'\])$")
# These fields of a protocol follow a schedule or hold a message in flight, and start anew.
_RESTARTED = re.compile(r"\.(hyperparams|hyperparams_states|gradient_step|periods|flight)\b")
_OF_THE_PROTOCOL = ("protocol", "peers", "graph")  # the settings that give its state a meaning
_NOT_SHOWN = {"origin", "epochs", "steps", "total_examples", "eval_every", "validate_every"}
_NOT_SHOWN |= {"derived_defaults", "reader", "holds_out_tenth"}


def start(setup: RunSpec, initial: Progress) -> tuple[Progress, dict[str, Any]]:
    """Returns the run before its first step, and what it has kept. All processes must call it.

    Args:
      setup: a run with an `origin`.
      initial: that run as it would start without one. Its state is freed.

    Raises:
      ValueError: the source is missing, damaged or not finite, or has another model.
      OSError: a file cannot be read.
    """
    layout.release(initial.state)
    source = Source(setup.config, setup.engine.processes)
    config = setup.config
    divided = optimizer_state.divided(setup)
    params = leaves.by_name(setup.engine.worker_state.params)
    lasting = [name for name in divided.protocol if not _RESTARTED.search(_fields_of(name, params))]
    of_optimizer = _shapes_of(setup, divided.optimizer)
    of_protocol = _shapes_of(setup, lasting)
    # All-reduce never brings replicas together.
    needs_equal = config.spec.averages_gradients and source.config["protocol"] != "all_reduce"
    keeps_replicas = source.config["workers"] == config["workers"] and not needs_equal
    keepers = [one for one in setup.engine.workers if keeps_replicas and one in source.active]
    own, mean = _collect(
        setup, source, keepers, bool(of_protocol) or keepers != list(setup.engine.workers)
    )
    stored = {worker: own.get(worker, mean) for worker in setup.engine.local_workers}
    sample = stored[setup.engine.local_workers[0]]
    _require_same_model(setup, source, sample)

    found = _initialised(setup, stored)
    has_state = of_optimizer or divided.restarted
    kept = {"optimizer": _match(of_optimizer, sample, params)} if has_state else {}
    if of_protocol:
        # Outer parameters must be equal on all workers, even if their replicas are not.
        for worker, arrays in _initialised(setup, dict.fromkeys(stored, mean)).items():
            found[worker] |= {name: arrays[name] for name in of_protocol}
        kept["protocol"] = _match_protocol(setup, source, of_protocol, sample)
    names = {name: old for part in kept.values() for name, old in part.items()}
    started = states.States()
    for worker, arrays in found.items():
        arrays |= {name: stored[worker][old].astype(arrays[name].dtype) for name, old in names.items()}
        state = leaves.to_tree(arrays, setup.engine.worker_state)
        continued = {*names, *_of_model(sample)} if worker in keepers else set[str]()
        copied = worker_keys.select(state, setup.engine.own_keys - continued)
        started[worker] = worker_keys.replaced(state, worker_keys.derived(copied, worker))
    note = {
        "folder": source.folder,
        "replicas": "own" if keeps_replicas else "mean",
        "kept": [part for part in kept if kept[part]],
        "new": [part for part in kept if not kept[part]],
        "restarted": divided.restarted,
    }
    for line in _describe(config, source, note):
        log.info(line)
    return initial._replace(state=states.to_devices(setup, started)), note


def _shapes_of(setup: RunSpec, names: Collection[str]) -> Shapes:
    """Returns the stored leaves of the optimizer's state that have these names, in the tree's order."""
    like = setup.engine.worker_state
    names = set(names)
    stored = jax.eval_shape(leaves.raw, WorkerState((), like.opt_state, ()))
    return {name: stored[name] for name in leaves.by_name(like) if name in names and name in stored}


def _fields_of(name: str, params: Collection[str]) -> str:
    """Returns a leaf's name without the path of its parameter, whose fields the user has named."""
    return name.removesuffix(max(filter(name.endswith, params), key=len, default=""))


def _components(names: Iterable[str], params: Collection[str]) -> list[dict[str, str]]:
    """Groups the names of optimizer states by component. Each maps a leaf's fields to its name."""
    found = dict[str, dict[str, str]]()
    for name in (name for name in names if name.startswith(".opt_state")):
        fields = _fields_of(name, params)
        component = found.setdefault(_LAST_FIELD.sub("", fields), {})
        component[_POSITION.sub("", fields) + name.removeprefix(fields)] = name
    return list(found.values())


def _match(wanted: Shapes, stored: Arrays, params: Collection[str]) -> dict[str, str]:
    """Returns the stored name of each wanted leaf; empty unless all of them fit."""

    def fits(new: Mapping[str, str], old: Mapping[str, str]) -> bool:
        others = (old[field] for field in old.keys() - new.keys() if not _RESTARTED.search(field))
        return all(stored[name].ndim == 0 for name in others) and all(
            field in old and _fits(stored[old[field]], wanted[name]) for field, name in new.items()
        )

    left = _components(stored, params)
    found = dict[str, str]()
    for new in _components(wanted, params):
        old = next((one for one in left if fits(new, one)), None)
        if old is None:
            return {}
        left.remove(old)
        found |= {name: old[field] for field, name in new.items()}
    return found


def _match_protocol(setup: RunSpec, source: Source, wanted: Shapes, stored: Arrays) -> dict[str, str]:
    """Like `_match`, for the state of the protocol."""
    config = setup.config
    then = source.config
    is_same = portable(config.select(_OF_THE_PROTOCOL)) == portable(then.select(_OF_THE_PROTOCOL))
    # An invariant need not hold for other workers or weights, and a momentum would carry on the rate.
    if not is_same or config.spec.conserved or config.spec.follows_learning_rate:
        return {}
    params = leaves.by_name(setup.engine.worker_state.params)
    # The point of the gradients, in `Trained`, has the name that outer parameters have in a chain.
    others = {name: one for name, one in stored.items() if not name.startswith(".opt_state.params")}
    found = _match(wanted, others, params)
    if source.notes["exchange"] is None:
        return found
    # In the middle of an exchange of --overlap, the outer parameters do not belong to the replicas.
    return {name: old for name, old in found.items() if PARAMS not in _fields_of(name, params)}


def _fits(stored: np.ndarray, wanted: jax.ShapeDtypeStruct) -> bool:
    are_floats = all(jnp.issubdtype(one.dtype, jnp.floating) for one in (stored, wanted))
    return stored.shape == wanted.shape and (are_floats or stored.dtype == wanted.dtype)


def _of_model(arrays: Arrays) -> Arrays:
    return {name: one for name, one in arrays.items() if name.startswith((PARAMS, MODEL_STATE))}


def _model_shapes(setup: RunSpec) -> Shapes:
    return jax.eval_shape(leaves.raw, setup.engine.worker_state._replace(opt_state=()))


def _require_same_model(setup: RunSpec, source: Source, stored: Arrays) -> None:
    there = _of_model(stored)
    here = _model_shapes(setup)
    for name in sorted({*there, *here}):
        if not (name in there and name in here and _fits(there[name], here[name])):
            old, new = (
                f"{side[name].dtype}{list(side[name].shape)}" if name in side else "missing"
                for side in (there, here)
            )
            message = (
                f"{flag('init_from')}: the run in {source.folder} has another model: {name} is {old} "
                f"there, and {new} here. Give the task and the model of that run"
            )
            agreement.refuse(setup.engine.processes, message, ())


def _initialised(setup: RunSpec, stored: Mapping[int, Arrays]) -> dict[int, Arrays]:
    """Returns the states that this process's workers have if they begin with these models."""
    shapes = _model_shapes(setup)
    like = setup.engine.worker_state._replace(opt_state=())

    def model_of(arrays: Arrays) -> WorkerState:
        return leaves.to_tree({name: arrays[name].astype(shapes[name].dtype) for name in shapes}, like)

    models = states.to_devices(setup, {worker: model_of(one) for worker, one in stored.items()})
    init = setup.engine.program.holders.map(setup.engine.program.step.init, in_axes=(0, None, None))
    state = init(models.params, (), init_arguments(setup)[1])._replace(model_state=models.model_state)
    return {worker: leaves.views(one) for worker, one in states.to_host(setup, state).items()}


def _collect(
    setup: RunSpec, source: Source, keepers: Collection[int], needs_mean: bool
) -> tuple[dict[int, Arrays], Arrays]:
    """Returns the stored states of this process's `keepers`, and the mean state if it is needed.

    The first process adds up the states one at a time, so it never holds all of them.
    """
    homes = {worker: setup.engine.rank_of(worker) for worker in keepers}
    own = dict[int, Arrays]()
    weights = np.array(source.notes.get("mean_weights") or [1] * source.config["workers"], np.float32)
    weights = weights if weights[source.active].any() else np.ones_like(weights)
    weights /= weights[source.active].sum()
    first, shift = Arrays(), Arrays()  # the mean is their sum, so equal leaves stay as they are
    for worker, holder, arrays in source.read(homes):
        if arrays and any(np.isnan(one).any() for one in _of_model(arrays).values()):
            raise ValueError(
                f"{flag('init_from')}: worker {worker} of the run in {source.folder} holds NaN at step "
                f"{source.step}; name an earlier step, as RUN@STEP"
            )
        if worker in homes and (state := states.send(setup, arrays, holder, homes[worker])):
            own[worker] = state
        if needs_mean and (state := states.send(setup, arrays, holder, 0)):
            first = first or state
            for name in filter(lambda name: _is_averaged(source, name, first[name]), first):
                difference = _difference(state[name], first[name])
                shift[name] = shift.get(name, 0) + weights[worker] * difference
    mean = first | {name: np.asarray(first[name] + shift[name], first[name].dtype) for name in shift}
    for rank in range(1, setup.engine.processes.size) if needs_mean else ():
        mean = states.send(setup, mean, 0, rank) or mean
    return own, mean


def _is_averaged(source: Source, name: str, leaf: np.ndarray) -> bool:
    """Returns whether the mean state has the mean of a leaf, and not the first worker's."""
    is_of_first = name.startswith(MODEL_STATE) and not source.config.averages_statistics
    return jnp.issubdtype(leaf.dtype, jnp.inexact) and not is_of_first


def _difference(leaf: np.ndarray, other: np.ndarray) -> np.ndarray:
    """Returns `leaf - other` in float32 or wider. It is 0 for equal infinities, as in a mask."""
    wide = jnp.promote_types(leaf.dtype, np.float32) if leaf.dtype.itemsize < 4 else leaf.dtype
    found = np.zeros(leaf.shape, wide)
    return np.subtract(leaf.astype(wide), other.astype(wide), out=found, where=leaf != other)


def _describe(config: Resolved, source: Source, note: Mapping[str, Any]) -> list[str]:
    """Returns lines on what the run takes from its source, and on the settings in which they differ."""
    taken = ["all workers start from the mean replica"]
    if note["replicas"] == "own":
        taken = ["each worker keeps its replica"]
        gone = sorted(set(range(config["workers"])) - set(source.active))
        if gone:
            taken[0] += f", but the lost or isolated ones ({', '.join(map(str, gone))}) get the mean"
    for part in note["kept"]:
        restarted = ", ".join(note["restarted"]) if part == "optimizer" else ""
        but = f", except for {restarted}, which may change the learning rate" if restarted else ""
        taken.append(f"the {part}'s state is kept{but}")
    taken += [f"the {part}'s state starts anew" for part in note["new"]]
    data = "the training data is not that of the source, and is read from its start"
    if config.cursor is not None:
        data = "the data continues in the source's order, with its validation split"
        division = ("workers", "shards", "dirichlet_alpha", "train_examples")
        if config.select(division) != source.config.select(division):
            data += f", and is divided anew among {config['workers']} workers"
    then, now = (portable(one.settings()) for one in (source.config, config))
    hidden = _NOT_SHOWN | config.unused | {"task_info", "protocol_info"}
    changed = [
        f"{flag(name)} {now[name]} (was {then[name]})"
        for name in now
        if name not in hidden and now[name] != then[name]
    ]
    return [
        f"starting from step {source.step} of {source.folder}: {'; '.join(taken)}",
        data,
        *[f"other settings than the source's: {', '.join(changed)}"] * bool(changed),
    ]
