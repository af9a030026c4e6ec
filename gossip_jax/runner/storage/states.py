"""The states of single workers on the host: off and onto the devices, and from process to process."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jaxtyping import PyTree

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.storage import leaves
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.setup import RunSpec, initial_progress
from gossip_jax.runner.trainer.tracing import worker_keys

States = dict[int, WorkerState]
"""The states of this process's workers on the host, by worker."""


def to_host(setup: RunSpec, stacked: WorkerState) -> States:
    """Returns this process's part of a stacked state. On CPU, it is valid until the next epoch."""
    program = setup.engine.program
    return split(program.local.gather(program.to_local(stacked)), setup.engine.local_workers)


def local_leaves(setup: RunSpec, stacked: object) -> Iterator[tuple[str, np.ndarray]]:
    """Yields each stored leaf with a row for each of this process's workers. On CPU, they are views."""
    program = setup.engine.program
    for name, leaf in leaves.raw(program.to_local(stacked)).items():
        yield name, layout.for_each_worker(program.local.gather(leaf), program.local.num_workers)


def to_devices(setup: RunSpec, states: Mapping[int, WorkerState]) -> WorkerState:
    """Inverts `to_host`, with a copy."""
    program = setup.engine.program
    rows = [states[worker] for worker in setup.engine.local_workers]
    holders = rows[:: program.local.workers_per_device] if program.step.holds_one_model else rows

    def placed(*trees: PyTree) -> PyTree:
        return jax.tree.map(lambda *leaf: program.local.scatter(stack(*leaf)), *trees)

    stacked = WorkerState(
        params=placed(*(state.params for state in holders)),
        opt_state=placed(*(state.opt_state for state in holders)),
        model_state=placed(*(state.model_state for state in rows)),
    )
    return program.from_local(stacked)


def split[Tree](stacked: Tree, workers: Sequence[int]) -> dict[int, Tree]:
    """Returns the rows of a stacked state on the host as the states of these workers.

    In an array with fewer rows, consecutive workers share a row.
    """

    def of_worker(position: int) -> Tree:
        return jax.tree.map(lambda leaf: leaf[position * len(leaf) // len(workers), ...], stacked)

    return {worker: of_worker(position) for position, worker in enumerate(workers)}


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
      arrays: read only in the source.
      source: the rank of the sender.
      target: the rank of the receiver, which alone gets a result.
    """
    group = setup.engine.processes
    if source == target:
        return arrays if group.rank == target else None
    received, size = group.send(arrays, source, target)
    if group.spans_hosts:
        setup.log.other_bytes.add(size)
    return received


def donor_of(worker: int, healthy: Sequence[int]) -> int:
    """Returns the next healthy worker, in cyclic order."""
    return next((other for other in healthy if other > worker), healthy[0])


def restarted(
    setup: RunSpec, states: States, workers: Collection[int], healthy: Sequence[int]
) -> States:
    """Returns the states after some workers have copied a healthy one's. All processes must call it.

    What the protocol keeps for each worker is not copied. It stays as it is in `states`, or gets its
    initial value if the worker has no state there. Random streams in the state get new keys.
    """
    if not workers:
        return states
    kept = setup.config.spec.kept_at_restart
    like = setup.engine.worker_state
    found = dict(states)
    own = (to_host(setup, _kept_of(initial_progress(setup).state, kept)) if kept else {}) | states
    for worker in sorted(workers):
        donor = donor_of(worker, healthy)
        given = leaves.views(states[donor]) if donor in states else None
        copy = send(setup, given, setup.engine.rank_of(donor), setup.engine.rank_of(worker))
        if copy is not None:
            state = leaves.to_tree(copy, like)
            own_keys = worker_keys.derived(worker_keys.select(state, setup.engine.own_keys), worker)
            state = worker_keys.replaced(state, own_keys)
            found[worker] = adopt(state, own[worker], kept) if kept else state
    return found


def _kept_of(state: WorkerState, kept: tuple[type, ...]) -> WorkerState:
    """Returns the parts of the `kept` types, and None in place of all other arrays."""
    return jax.tree.map(
        lambda node: node if isinstance(node, kept) else None,
        state,
        is_leaf=lambda node: isinstance(node, kept),
    )


def adopt(donor: Any, own: Any, kept: tuple[type, ...]) -> Any:
    """Returns the donor's state, but with a worker's own parts of the `kept` types."""

    def is_kept(node: Any) -> bool:
        return isinstance(node, kept)

    return jax.tree.map(
        lambda theirs, mine: mine if is_kept(mine) else theirs, donor, own, is_leaf=is_kept
    )
