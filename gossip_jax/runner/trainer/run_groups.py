"""Groups of runs that train in one program: which runs may form one, and how their states are stacked.

A group's runs share their compiled steps and their length. They may differ in their seeds, their
rounds, their shards, and the *traced* settings: those that the steps take as arguments, such as the
learning rate. While they train, their states are stacked [W, S, ...], where S is the number of runs.
"""

from collections.abc import Hashable, Sequence

import jax
import jax.numpy as jnp
from jax import Array, lax
from jaxtyping import PyTree

from gossip_jax._base import axis
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.tasks import data
from gossip_jax.runner.trainer import drawn_rounds
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import RunSpec, infinite
from gossip_jax.runner.trainer.tracing.traces import signature
from gossip_jax.runner.trainer.update import measurements
from gossip_jax.runner.util import xla

# The runs of a group may differ in these settings, and in the traced ones.
_MAY_DIFFER = {
    *("seed", "shards", "dirichlet_alpha", "init_from", "origin", "on_nan", "derived_defaults"),
    *("p", "alpha", "period", "peers", "graph", "routes"),  # as far as the rounds keep their structure
    *("momentum", "optimizer_args"),  # as far as the program stays the same
}
_MOST_BY_DEFAULT = 64  # runs in a group; more would delay the first result for little gain


class RunGroup:
    """Runs that train in one program. A single run is a group of one.

    Attributes:
      engine: what the runs share. Its program, which is the first run's, takes the steps of all.
      members: the runs. Lists of their states, rounds or journals are in this order.
    """

    def __init__(self, setups: Sequence[RunSpec]):
        """Joins runs. Raises ValueError if they differ in something that a group must share."""
        first, *others = setups
        if others:
            _require_agreement(first, others)
        self.engine = first.engine._replace(runs_at_once=len(setups))
        self.members: list[RunSpec] = []
        for setup in setups:
            # A run initialises its state with its own program, which may have its seed compiled in.
            engine = self.engine._replace(program=setup.engine.program)
            self.members.append(setup._replace(engine=engine))

    @property
    def only(self) -> RunSpec:
        """The run of a group of one, for the options with which a run always trains alone."""
        (member,) = self.members
        return member

    def infinite(self) -> measurements.Infinite:
        """Returns the arrays of a state that may hold infinities. All processes must call it."""
        return infinite(self.members[0])  # the program finds them once, for whichever run asks first


def _require_agreement(first: RunSpec, others: Sequence[RunSpec]) -> None:
    """Raises ValueError unless these runs can train in one program."""
    expected = _shared_traits(first)
    for index, other in enumerate(others, start=1):
        differing = [name for name, trait in _shared_traits(other).items() if trait != expected[name]]
        if differing:
            raise ValueError(f"runs 0 and {index} of a group differ in their {', '.join(differing)}")
    if first.engine.settings.has_separate_exchanges or first.engine.processes.size > 1:
        raise ValueError("a run with several processes or with separate exchanges must train alone")


def _shared_traits(setup: RunSpec) -> dict[str, Hashable]:
    """Returns everything in which the runs of a group must be equal, by a name for messages."""
    config = setup.config
    engine = setup.engine
    free_names = _MAY_DIFFER | config.traced.keys()
    fixed = {name: value for name, value in config.settings().items() if name not in free_names}
    return {
        "settings": (engine.settings, repr(fixed), config.varies("alpha")),
        "data": (config.data_key, signature(engine.batch), data.number_of(setup.validation)),
        "workers": engine.workers,
        "length": engine.updates_per_epoch,
        # A step gets the run's key as an argument, so a compiled-in seed does not separate runs.
        # `usage` says how the task's optimizer is called. Its `code` is a cache key that may be unique
        # to each run, so it is left out.
        "program": (config.with_seed(0).compiled(), engine.program.step.usage._replace(code=())),
        "form of rounds": drawn_rounds.signature_of_rounds(setup),
        # The statistics of all runs are averaged after the same steps.
        "period": config["period"] if engine.settings.share_statistics else None,
    }


def kind_of(setup: RunSpec) -> Hashable | None:
    """Returns a key that is equal for runs that can train together, or None if the run cannot."""
    config = setup.config
    # Exchanges outside the steps, as with --overlap, need separate launches for each run. And these
    # policies for NaN may change the graph of one run alone.
    if config.has_separate_exchanges or config.faults.on_nan in ("isolate", "restart"):
        return None
    return tuple(_shared_traits(setup).values())


def default_size(setup: RunSpec) -> int:
    """Returns how many runs like this one form a group by default: as many as are worth batching.

    A user's stream, source or controller runs on the host, and may keep a state from call to call. So a
    run that has one of them trains alone.
    """
    engine = setup.engine
    if not engine.is_in_memory or setup.config.communication.controller is not None:
        return 1
    # This many workers together have steps so short that launching them takes much of the time.
    workers_at_once = engine.program.workload(engine.batch).workers_at_once
    runs_at_once = workers_at_once // engine.program.placement.workers_per_device
    return min(max(runs_at_once, 1), _MOST_BY_DEFAULT)


def stacked(engine: Engine, runs: Sequence[Progress]) -> WorkerState:
    """Returns a copy of a group's states, [W, S, ...]. A single run's state stays as it is."""
    states = [progress.state for progress in runs]
    if len(states) == 1:
        return states[0]
    return engine.program.jit(_stack, compiler_options=xla.quick_to_compile())(states)


def unstacked(engine: Engine, state: WorkerState) -> list[WorkerState]:
    """Returns the state of each run. This inverts `stacked`."""
    num_runs = engine.runs_at_once
    if num_runs == 1:
        return [state]
    if axis.is_on_cpu():  # a program for all runs would take longer to compile than these launches take
        select = engine.program.jit(select_run, compiler_options=xla.for_small_program())
        return [select(state, run) for run in range(num_runs)]
    unstack = engine.program.jit(_unstack, static_argnums=1, compiler_options=xla.quick_to_compile())
    return unstack(state, num_runs)


def _stack(states: list[WorkerState]) -> WorkerState:
    return jax.tree.map(lambda *leaves: jnp.stack(leaves, axis=1), *states)


def select_run(stacked: PyTree, run: Array | int) -> PyTree:
    """Returns one run's part of a group's values: leaves [W, S, ...] become [W, ...]."""
    return jax.tree.map(lambda leaf: lax.dynamic_index_in_dim(leaf, run, 1, keepdims=False), stacked)


def _unstack(state: WorkerState, count: int) -> list[WorkerState]:
    return [select_run(state, run) for run in range(count)]
