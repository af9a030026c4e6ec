"""Moves the states of single workers between the devices and the host, and between processes."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jaxtyping import PyTree

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.storage import leaves
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.setup import RunSpec, initial_progress
from gossip_jax.runner.trainer.tracing import worker_keys

States = dict[int, WorkerState]
"""The states of this process's workers on the host, by worker."""


def to_host(engine: Engine, stacked: WorkerState) -> States:
    """Returns the states of this process's workers. On CPU, they are views that training overwrites."""
    program = engine.program
    # `to_local` selects this process's rows, and `program.local` is the `Placement` of its workers.
    return split(program.local.gather(program.to_local(stacked)), engine.local_workers)


def copy_to_host(engine: Engine, stacked: WorkerState) -> States:
    """Like `to_host`, in memory that no step overwrites. A row that workers share is copied once."""
    program = engine.program
    views = program.local.gather(program.to_local(stacked))
    return split(jax.tree.map(leaves.host_copy, views), engine.local_workers)


def local_leaves(engine: Engine, stacked: object) -> Iterator[tuple[str, np.ndarray]]:
    """Yields each leaf by name, with a row for each of this process's workers: on CPU, as a view."""
    program = engine.program
    for name, leaf in leaves.raw(program.to_local(stacked)).items():
        yield name, layout.for_each_worker(program.local.gather(leaf), program.local.num_workers)


def to_devices(engine: Engine, states: Mapping[int, WorkerState]) -> WorkerState:
    """Copies the states of this process's workers to the devices, as a stacked state."""
    program = engine.program
    rows = [states[worker] for worker in engine.local_workers]
    # Under All-reduce, the workers of a device may share one row of parameters and optimizer state.
    holders = rows[:: program.local.workers_per_device] if program.step.holds_one_model else rows

    def stack_on_devices(*trees: PyTree) -> PyTree:
        return jax.tree.map(lambda *leaf: program.local.scatter(stack(*leaf)), *trees)

    stacked = WorkerState(
        params=stack_on_devices(*(state.params for state in holders)),
        opt_state=stack_on_devices(*(state.opt_state for state in holders)),
        model_state=stack_on_devices(*(state.model_state for state in rows)),
    )
    return program.from_local(stacked)


def split[Tree](stacked: Tree, workers: Sequence[int]) -> dict[int, Tree]:
    """Returns the rows of a stacked state on the host as the states of these workers.

    In an array with fewer rows, consecutive workers share a row.
    """

    def row_at(position: int) -> Tree:
        return jax.tree.map(lambda leaf: leaf[position * len(leaf) // len(workers), ...], stacked)

    return {worker: row_at(position) for position, worker in enumerate(workers)}


def stack(*rows: Any) -> Any:
    """Stacks one leaf of several workers' states."""
    if leaves.is_key(rows[0]):
        return jax.numpy.stack(jax.device_put(rows, jax.local_devices()[0]))
    return np.stack(rows)


def send(
    setup: RunSpec, arrays: leaves.Arrays | None, source: int, target: int
) -> leaves.Arrays | None:
    """Sends arrays from one process to another, and counts their bytes. All processes must call it.

    Args:
      setup: the run.
      arrays: what to send. Only the sender's argument is read.
      source: the rank of the sender.
      target: the rank of the receiver, which alone gets a result.
    """
    processes = setup.engine.processes
    if source == target:
        return arrays if processes.rank == target else None
    received, num_bytes = processes.send(arrays, source, target)
    if processes.spans_hosts:
        setup.log.other_bytes.add(num_bytes)
    return received


def donor_of(worker: int, healthy: Sequence[int]) -> int:
    """Returns the worker whose state a restarted one copies: the next healthy one, in cyclic order."""
    for candidate in healthy:
        if candidate > worker:
            return candidate
    return healthy[0]


def restart_workers(
    setup: RunSpec, states: States, workers: Collection[int], healthy: Sequence[int]
) -> States:
    """Returns the states after some workers have copied a healthy one's. All processes must call it.

    The parts of the protocol's state that hold a conserved sum or a message in flight are not copied
    (`Spec.kept_at_restart`). They stay as they are in `states`, or get their initial values if the
    worker is not in `states`. Random streams in the state get new keys.
    """
    if not workers:
        return states
    engine = setup.engine
    kept_types = setup.config.spec.kept_at_restart
    like = engine.worker_state
    old_states = states
    if kept_types:
        old_states = to_host(engine, _select_types(initial_progress(setup).state, kept_types)) | states
    new_states = dict(states)
    for worker in sorted(workers):
        donor = donor_of(worker, healthy)
        donor_arrays = leaves.views(states[donor]) if donor in states else None
        received = send(setup, donor_arrays, engine.rank_of(donor), engine.rank_of(worker))
        if received is None:  # the worker belongs to another process
            continue
        state = leaves.to_tree(received, like)
        new_keys = worker_keys.derived(worker_keys.select(state, engine.per_worker_keys), worker)
        state = worker_keys.replaced(state, new_keys)
        if kept_types:
            state = adopt(state, old_states[worker], kept_types)
        new_states[worker] = state
    return new_states


def _select_types(state: WorkerState, kept: tuple[type, ...]) -> WorkerState:
    """Returns the parts of the `kept` types, and None in place of all other arrays."""
    return jax.tree.map(
        lambda node: node if isinstance(node, kept) else None,
        state,
        is_leaf=lambda node: isinstance(node, kept),
    )


def adopt(donor: PyTree, own: PyTree, kept: tuple[type, ...]) -> PyTree:
    """Returns the donor's state, with the nodes of the `kept` types taken from the state `own`."""

    def is_kept(node: object) -> bool:
        return isinstance(node, kept)

    return jax.tree.map(
        lambda theirs, mine: mine if is_kept(mine) else theirs, donor, own, is_leaf=is_kept
    )
