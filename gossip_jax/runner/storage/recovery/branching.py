"""Builds the first state of a run with `--init-from`, from the replicas and state of its parent run.

The parent's code is not run, so its leaves are known only by their names. The position of an
optimizer's state in a chain, and that of a wrapper, depend on the protocol and on clipping. So a state
is divided into **components**, one for each transformation, which are matched by their fields, shapes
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
from gossip_jax.runner.storage.recovery.parent_run import ParentCheckpoint
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import RunSpec, init_arguments
from gossip_jax.runner.trainer.tracing import worker_keys
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log

Shapes = Mapping[str, jax.ShapeDtypeStruct]
"""The stored leaves of a part of the new run's state, by name."""

# The pieces of a leaf's name that give its position in a chain or in a wrapper.
_POSITION = re.compile(r"\[\d+\]|\.state\b")  # `state` is a field of `Trained` or `SeparateState`
_LAST_FIELD = re.compile(r"(\.\w+|\['[^']*'\])$")
# These fields of a protocol follow a schedule or hold a message in flight, so they start again.
_RESTARTED = re.compile(r"\.(hyperparams|hyperparams_states|gradient_step|periods|flight)\b")
_OF_THE_PROTOCOL = ("protocol", "peers", "graph")  # the settings that give its state a meaning
# These settings are left out of the list of differences from the parent run.
_NOT_SHOWN = {
    "origin",
    "epochs",
    "steps",
    "total_examples",
    "eval_every",
    "validate_every",
    "derived_defaults",
    "reader",
    "holds_out_tenth",
    "task_info",
    "protocol_info",
}


def start(setup: RunSpec, initial: Progress) -> tuple[Progress, dict[str, Any]]:
    """Returns the run before its first step, and a note of what it took. All processes must call it.

    Args:
      setup: a run whose setting `origin` names the parent's checkpoint.
      initial: that run as it would start without one. Its state is freed.

    Raises:
      ValueError: the parent run is missing, damaged or not finite, or has another model.
      OSError: a file cannot be read.
    """
    layout.release(initial.state)
    config = setup.config
    engine = setup.engine
    parent = ParentCheckpoint(config, engine.processes)
    # `divided` names the leaves of the optimizer and of the protocol that may be kept. Its `restarted`
    # names the types of the optimizer's states that may not, since they may change the learning rate.
    divided = optimizer_state.divided(setup)
    params = leaves.by_name(engine.worker_state.params)
    lasting_names = [
        name for name in divided.protocol if not _RESTARTED.search(_fields_of(name, params))
    ]
    optimizer_shapes = _shapes_of(engine, divided.optimizer)
    protocol_shapes = _shapes_of(engine, lasting_names)

    # Each worker starts from its stored state if it can, and otherwise from the mean state.
    # All-reduce never brings replicas together, so it must start from equal ones.
    needs_equal = config.spec.averages_gradients and parent.config["protocol"] != "all_reduce"
    keeps_replicas = parent.config["workers"] == config["workers"] and not needs_equal
    continuing: list[int] = []
    if keeps_replicas:
        continuing = [worker for worker in engine.workers if worker in parent.active]
    needs_mean = bool(protocol_shapes) or continuing != list(engine.workers)
    continued_states, mean = _collect(setup, parent, continuing, needs_mean)
    stored = {worker: continued_states.get(worker, mean) for worker in engine.local_workers}
    sample_state = stored[engine.local_workers[0]]
    _require_same_model(engine, parent, sample_state)

    # The other state is initialised for these models, and then replaced where the stored state fits.
    initialised = _initialised(setup, stored)
    # For "optimizer" and "protocol", `matches` maps each kept leaf to its name in the parent's state.
    matches: dict[str, dict[str, str]] = {}
    if optimizer_shapes or divided.restarted:
        matches["optimizer"] = _match(optimizer_shapes, sample_state, params)
    if protocol_shapes:
        # The protocol's state is initialised from the mean replica instead, because its outer
        # parameters must be equal on all workers, even if their replicas are not.
        for worker, arrays in _initialised(setup, dict.fromkeys(stored, mean)).items():
            for name in protocol_shapes:
                initialised[worker][name] = arrays[name]
        matches["protocol"] = _match_protocol(setup, parent, protocol_shapes, sample_state)
    stored_names = matches.get("optimizer", {}) | matches.get("protocol", {})
    first_states: states.States = {}
    for worker, arrays in initialised.items():
        for name, stored_name in stored_names.items():
            arrays[name] = stored[worker][stored_name].astype(arrays[name].dtype)
        state = leaves.to_tree(arrays, engine.worker_state)
        # A random key that does not continue this worker's stream is a copy, and must be made distinct.
        # A continuing worker's streams are those in its stored model and in its kept leaves.
        copied_paths = engine.per_worker_keys
        if worker in continuing:
            copied_paths = copied_paths.difference(stored_names, _of_model(sample_state))
        copied_keys = worker_keys.select(state, copied_paths)
        first_states[worker] = worker_keys.replaced(state, worker_keys.derived(copied_keys, worker))
    note = {
        "folder": parent.folder,
        "replicas": "own" if keeps_replicas else "mean",
        "kept": [part for part, names in matches.items() if names],
        "new": [part for part, names in matches.items() if not names],
        "restarted": divided.restarted,
    }
    for line in _describe(config, parent, note):
        log.info(line)
    return initial._replace(state=states.to_devices(setup.engine, first_states)), note


def _shapes_of(engine: Engine, names: Collection[str]) -> Shapes:
    """Returns the stored leaves of the optimizer's state that have these names, in the tree's order."""
    like = engine.worker_state
    names = set(names)
    stored = jax.eval_shape(leaves.raw, WorkerState((), like.opt_state, ()))
    return {name: stored[name] for name in leaves.by_name(like) if name in names and name in stored}


def _fields_of(name: str, params: Collection[str]) -> str:
    """Returns a leaf's name without its parameter's path, whose keys the user has chosen.

    For example, `.opt_state[0].mu['kernel']` gives `.opt_state[0].mu`.
    """
    suffixes = [path for path in params if name.endswith(path)]
    return name.removesuffix(max(suffixes, key=len, default=""))


def _components(names: Iterable[str], params: Collection[str]) -> list[dict[str, str]]:
    """Groups the names of optimizer states by component. Each maps a leaf's fields to its name.

    A key is the leaf's name without its position in a chain or a wrapper, so it is the same in both
    runs: `.opt_state[0][1].mu['kernel']` has the key `.opt_state.mu['kernel']`. Its component also
    holds the other fields of `.opt_state[0][1]`, such as `.nu` and `.count`.
    """
    components: dict[str, dict[str, str]] = {}
    for name in names:
        if not name.startswith(".opt_state"):
            continue
        fields = _fields_of(name, params)
        parameter_path = name.removeprefix(fields)
        component = components.setdefault(_LAST_FIELD.sub("", fields), {})
        component[_POSITION.sub("", fields) + parameter_path] = name
    return list(components.values())


def _match(wanted: Shapes, stored: Arrays, params: Collection[str]) -> dict[str, str]:
    """Returns the stored name of each wanted leaf; empty unless all of them fit."""

    def fits(new: Mapping[str, str], old: Mapping[str, str]) -> bool:
        # The stored component may have extra fields, if they are scalars or would restart anyway.
        for field in old.keys() - new.keys():
            if not _RESTARTED.search(field) and stored[old[field]].ndim != 0:
                return False
        return all(
            field in old and _fits(stored[old[field]], wanted[name]) for field, name in new.items()
        )

    unmatched = _components(stored, params)
    stored_names: dict[str, str] = {}
    for new in _components(wanted, params):
        old = next((component for component in unmatched if fits(new, component)), None)
        if old is None:
            return {}
        unmatched.remove(old)
        for field, name in new.items():
            stored_names[name] = old[field]
    return stored_names


def _match_protocol(
    setup: RunSpec, parent: ParentCheckpoint, wanted: Shapes, stored: Arrays
) -> dict[str, str]:
    """Returns the stored name of each leaf of the protocol's state that the new run may keep."""
    config = setup.config
    is_same = portable(config.select(_OF_THE_PROTOCOL)) == portable(
        parent.config.select(_OF_THE_PROTOCOL)
    )
    # A sum that the protocol conserves need not hold for other workers or weights, and a momentum that
    # follows the learning rate would carry the parent's rate into the new run.
    if not is_same or config.spec.conserved or config.spec.follows_learning_rate:
        return {}
    params = leaves.by_name(setup.engine.worker_state.params)
    # If gradients are taken at another point than the model, as with a schedule-free optimizer, that
    # point is in `.opt_state.params`. It would be mistaken for outer parameters.
    candidates = {
        name: leaf for name, leaf in stored.items() if not name.startswith(".opt_state.params")
    }
    stored_names = _match(wanted, candidates, params)
    if parent.notes["exchange"] is None:
        return stored_names
    # In the middle of an exchange of --overlap, the outer parameters do not belong to the replicas.
    return {name: old for name, old in stored_names.items() if PARAMS not in _fields_of(name, params)}


def _fits(stored: np.ndarray, wanted: jax.ShapeDtypeStruct) -> bool:
    """Returns whether a stored leaf has the wanted shape and dtype. Floats may differ in width."""
    are_floats = jnp.issubdtype(stored.dtype, jnp.floating) and jnp.issubdtype(
        wanted.dtype, jnp.floating
    )
    return stored.shape == wanted.shape and (are_floats or stored.dtype == wanted.dtype)


def _of_model(arrays: Arrays) -> Arrays:
    return {name: leaf for name, leaf in arrays.items() if name.startswith((PARAMS, MODEL_STATE))}


def _model_shapes(engine: Engine) -> Shapes:
    return jax.eval_shape(leaves.raw, engine.worker_state._replace(opt_state=()))


def _require_same_model(engine: Engine, parent: ParentCheckpoint, stored: Arrays) -> None:
    parent_leaves = _of_model(stored)
    new_shapes = _model_shapes(engine)

    def described(leaf: np.ndarray | jax.ShapeDtypeStruct | None) -> str:
        return "missing" if leaf is None else f"{leaf.dtype}{list(leaf.shape)}"

    for name in sorted(parent_leaves.keys() | new_shapes.keys()):
        if (
            name in parent_leaves
            and name in new_shapes
            and _fits(parent_leaves[name], new_shapes[name])
        ):
            continue
        old = described(parent_leaves.get(name))
        new = described(new_shapes.get(name))
        message = (
            f"{flag('init_from')}: the run in {parent.folder} has another model: {name} is {old} "
            f"there, and {new} here. Give the task and the model of that run"
        )
        agreement.refuse(engine.processes, message, ())


def _initialised(setup: RunSpec, stored: Mapping[int, Arrays]) -> dict[int, Arrays]:
    """Returns the states that this process's workers have if they begin with these models."""
    shapes = _model_shapes(setup.engine)
    like = setup.engine.worker_state._replace(opt_state=())

    def model_of(arrays: Arrays) -> WorkerState:
        return leaves.to_tree({name: arrays[name].astype(shapes[name].dtype) for name in shapes}, like)

    program = setup.engine.program
    models = states.to_devices(
        setup.engine, {worker: model_of(arrays) for worker, arrays in stored.items()}
    )
    # `Step.init` takes the parameters, the model state, and the settings that are not compiled in, such
    # as the learning rate: the second of `init_arguments`. `holders` is the `Placement` with a worker
    # for each row of the parameters, since the workers of a device may share one.
    init = program.holders.map(program.step.init, in_axes=(0, None, None))
    stacked = init(models.params, (), init_arguments(setup)[1])._replace(model_state=models.model_state)
    initial_states = states.to_host(setup.engine, stacked)
    return {worker: leaves.views(state) for worker, state in initial_states.items()}


def _collect(
    setup: RunSpec, parent: ParentCheckpoint, continuing: Collection[int], needs_mean: bool
) -> tuple[dict[int, Arrays], Arrays]:
    """Returns the stored states of this process's `continuing` workers, and the mean state if needed.

    The first process adds up the states one at a time, so it never holds all of them. Without
    `needs_mean`, the mean state is empty. All processes must call this function.
    """
    # A worker's home is the rank of the process that trains it in the new run.
    homes = {worker: setup.engine.rank_of(worker) for worker in continuing}
    weights = np.array(parent.notes.get("mean_weights") or [1] * parent.config["workers"], np.float32)
    if not weights[parent.active].any():
        weights = np.ones_like(weights)
    weights /= weights[parent.active].sum()
    local_states: dict[int, Arrays] = {}
    # The mean is the first state plus the mean difference from it, so equal leaves stay bit-exact.
    first: Arrays = {}
    shift: Arrays = {}
    # `arrays` is None except in the process of rank `holder`, and `send` returns None except in the
    # receiving process.
    for worker, holder, arrays in parent.read(homes):
        if arrays and any(np.isnan(leaf).any() for leaf in _of_model(arrays).values()):
            raise ValueError(
                f"{flag('init_from')}: worker {worker} of the run in {parent.folder} holds NaN at step "
                f"{parent.step}; name an earlier step, as RUN@STEP"
            )
        if worker in homes:
            state = states.send(setup, arrays, holder, homes[worker])
            if state:
                local_states[worker] = state
        if not needs_mean:
            continue
        state = states.send(setup, arrays, holder, 0)
        if not state:
            continue
        if not first:
            first = state
        for name in first:
            if _is_averaged(parent, name, first[name]):
                difference = _difference(state[name], first[name])
                shift[name] = shift.get(name, 0) + weights[worker] * difference
    mean = first | {name: np.asarray(first[name] + shift[name], first[name].dtype) for name in shift}
    if needs_mean:
        for rank in range(1, setup.engine.processes.size):
            received = states.send(setup, mean, 0, rank)
            if received:
                mean = received
    return local_states, mean


def _is_averaged(parent: ParentCheckpoint, name: str, leaf: np.ndarray) -> bool:
    """Returns whether the mean state has the mean of a leaf, and not the first worker's."""
    uses_first_worker = name.startswith(MODEL_STATE) and not parent.config.averages_statistics
    return jnp.issubdtype(leaf.dtype, jnp.inexact) and not uses_first_worker


def _difference(leaf: np.ndarray, other: np.ndarray) -> np.ndarray:
    """Returns `leaf - other` in float32 or wider. It is 0 for equal infinities, as in a logit mask."""
    wide = jnp.promote_types(leaf.dtype, np.float32) if leaf.dtype.itemsize < 4 else leaf.dtype
    zeros = np.zeros(leaf.shape, wide)
    return np.subtract(leaf.astype(wide), other.astype(wide), out=zeros, where=leaf != other)


def _describe(config: Resolved, parent: ParentCheckpoint, note: Mapping[str, Any]) -> list[str]:
    """Returns lines on what the run takes from its parent, and on the settings in which they differ.

    `note` is the one that `start` returns. The lines call the parent the source.
    """
    if note["replicas"] == "own":
        replicas = "each worker keeps its replica"
        gone = sorted(set(range(config["workers"])) - set(parent.active))
        if gone:
            replicas += f", but the lost or isolated ones ({', '.join(map(str, gone))}) get the mean"
    else:
        replicas = "all workers start from the mean replica"
    clauses = [replicas]
    for part in note["kept"]:
        clause = f"the {part}'s state is kept"
        if part == "optimizer" and note["restarted"]:
            clause += f", except for {', '.join(note['restarted'])}, which may change the learning rate"
        clauses.append(clause)
    clauses += [f"the {part}'s state starts anew" for part in note["new"]]
    data_line = "the training data is not that of the source, and is read from its start"
    if config.cursor is not None:
        data_line = "the data continues in the source's order, with its validation split"
        division_settings = ("workers", "shards", "dirichlet_alpha", "train_examples")
        if config.select(division_settings) != parent.config.select(division_settings):
            data_line += f", and is divided anew among {config['workers']} workers"
    lines = [f"starting from step {parent.step} of {parent.folder}: {'; '.join(clauses)}", data_line]
    old_settings = portable(parent.config.settings())
    new_settings = portable(config.settings())
    hidden = _NOT_SHOWN | config.unused
    changed = [
        f"{flag(name)} {new_settings[name]} (was {old_settings[name]})"
        for name in new_settings
        if name not in hidden and new_settings[name] != old_settings[name]
    ]
    if changed:
        lines.append(f"other settings than the source's: {', '.join(changed)}")
    return lines
