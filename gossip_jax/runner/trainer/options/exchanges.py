"""Communicates outside the compiled steps: the protocol's exchanges, and the means of statistics.

With `--overlap`, an exchange works on a copy of the parameters while the steps continue. The change
that it computes, its *correction* or *pull*, is added to the parameters some steps later.
"""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager
from typing import NamedTuple, override

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import PyTree
from optax import Params

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.trainer import drawn_rounds
from gossip_jax.runner.trainer.compilation import peers
from gossip_jax.runner.trainer.devices import capacity, layout
from gossip_jax.runner.trainer.drawn_rounds import EpochRounds, GroupRounds
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.programs.statistics import Averager
from gossip_jax.runner.trainer.progress.exchange_state import InFlight, Scheduled
from gossip_jax.runner.trainer.progress.state import Progress, Shares
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.trainer.steps.interface import Block, Carry, Steps, Wrapper
from gossip_jax.runner.trainer.update.optimizer import as_arguments
from gossip_jax.runner.trainer.update.step import SeparateState, Traced
from gossip_jax.runner.util import awake_clock, xla

Waiting = Callable[[], AbstractContextManager[None]]
"""Returns a context that times a wait for other processes."""


class Replicas(NamedTuple):
    """The stacked values that both the steps and the exchanges need."""

    params: Params
    # The control variate that corrected gossip adds to every step, and updates from each exchange.
    drift: PyTree  # None under other protocols


class Exchanges:
    """Holds the protocol's state while the loop trains, and runs one exchange at a time.

    Attributes:
      ran: the steps whose exchanges it has run.
      memory: the memory that an exchange needs.
    """

    def __init__(
        self,
        setup: RunSpec,
        rounds: EpochRounds,
        replicas: Replicas,
        separate: SeparateState,
        shares: Shares | None,
    ):
        """Compiles the exchange, unless the program has cached it.

        Args:
          setup: the run.
          rounds: the rounds of the steps to come.
          replicas: the first result of `split`.
          separate: its second result, which is donated: the protocol's state, and with `--overlap` the
            last correction.
          shares: the workers' shares, which may weight their replicas; None without `--balance`.
        """
        self._setup = setup
        self._program = setup.engine.program
        self._rounds = rounds
        self._delay = setup.config.communication.overlap
        placement = self._program.placement
        # A device runs its programs in order, so overlapping exchanges prefer other devices.
        self._place = (
            layout.placement_for_exchanges(placement, setup.engine.processes)
            if self._delay
            else placement
        )
        held = capacity.on_device(separate)
        self._state = layout.move(separate.state, placement, self._place)
        self._correction = separate.correction
        self._flight: Future[Params] | None = None
        self._copy_into = self._program.jit(_copy_into, donate_argnums=0, keep_unused=True)
        self._add = self._program.jit(optax.apply_updates, donate_argnums=0)
        self.ran: list[int] = []
        self._key = self._place.share(setup.key)
        shared = self._shared(rounds.first_step, shares, is_at_once=False)
        signature = jax.tree.structure(shared)
        if signature not in self._program.exchanges:
            self._program.exchanges[signature] = self._compile(replicas.params, shared)
        self._exchange = self._program.exchanges[signature]
        self.memory = self._memory(held)
        if replicas.drift is not None and "learn" not in self._program.exchanges:
            learn = placement.map(self._program.step.learn, (0, 0, 0, None, None), donate_argnums=0)
            arguments = self._learning(replicas.drift, replicas.params, rounds.first_step, None)
            self._program.exchanges["learn"] = learn.lower(*arguments).compile()

    def start(self, params: Params, step: int, shares: Shares | None) -> None:
        """Exchanges a copy of the stacked parameters after a step, in the background."""
        snapshot = jax.block_until_ready(self._copy_into(self._correction, params))
        thread = ThreadPoolExecutor(1)
        self._flight = thread.submit(xla.as_here(self._run), snapshot, step, shares, is_at_once=False)
        thread.shutdown(wait=False)

    def apply(self, replicas: Replicas, flight: InFlight, step: int, shares: Shares | None) -> Replicas:
        """Waits for the exchange in flight, and adds its correction. The replicas are donated."""
        weights = self._weights(shares, flight.due - self._delay)  # as at the exchange's start
        return self._pulled(replicas, self._arrived(), step, weights)

    def run(self, replicas: Replicas, step: int, shares: Shares | None) -> Replicas:
        """Exchanges the parameters at once. The replicas are donated."""
        if replicas.drift is None:
            params = self._run(replicas.params, step, shares, is_at_once=True)
            return Replicas(self._program.placement.scatter(params), None)
        # The control variate is updated from the change itself, so the exchange returns that change. It
        # gets a copy, since it donates its input.
        pull = self._run(self._program.jit(_copy)(replicas.params), step, shares, is_at_once=False)
        return self._pulled(replicas, pull, step, self._weights(shares, step))

    def close(self) -> SeparateState:
        """Waits for the exchange in flight, and returns the protocol's part of the state."""
        correction = self._arrived()
        return SeparateState(layout.move(self._state, self._place, self._program.placement), correction)

    def _pulled(
        self, replicas: Replicas, pull: Params, step: int, weights: np.ndarray | None
    ) -> Replicas:
        """Adds an exchange's correction to the parameters, and updates any control variate with it."""
        params, drift = replicas
        if drift is not None:
            drift = self._program.exchanges["learn"](*self._learning(drift, pull, step, weights))
        return self._program.placement.scatter(Replicas(self._add(params, pull), drift))

    def _learning(
        self, drift: PyTree, pull: Params, step: int, weights: np.ndarray | None
    ) -> tuple[PyTree, ...]:
        """Returns the placed arguments of `Step.learn`, which updates the control variate."""
        placement = self._program.placement
        weights = np.ones(placement.num_workers, np.float32) if weights is None else weights
        stacked = placement.scatter((drift, pull, weights / weights.mean()))
        return *stacked, *placement.share((np.int32(step), self._settings(step)))

    def _memory(self, held: int) -> capacity.Exchange:
        """Returns the memory of an exchange, given the bytes that its state holds on each device.

        An exchange that runs on other devices than the steps runs on CPUs, and takes the host's memory.
        """
        sizes = self._exchange.memory_analysis()
        if sizes is None:
            return capacity.Exchange(held)
        running_bytes = (
            sizes.temp_size_in_bytes + sizes.output_size_in_bytes - sizes.alias_size_in_bytes
        )
        if self._place is self._program.placement:
            return capacity.Exchange(held, running_bytes)
        num_devices = len(layout.placement_of_process(self._place).devices)
        return capacity.Exchange(held, 0, num_devices * (sizes.argument_size_in_bytes + running_bytes))

    def _arrived(self) -> Params:
        """Waits for the correction."""
        if self._flight is not None:
            self._correction = self._flight.result()
            self._flight = None
        return self._correction

    def _run(self, snapshot: Params, step: int, shares: Shares | None, is_at_once: bool) -> Params:
        """Exchanges parameters. Returns the new parameters if `is_at_once`, or else their change."""
        stacked = (layout.move(snapshot, self._program.placement, self._place), self._state)
        arguments = (*self._place.scatter(stacked), *self._shared(step, shares, is_at_once))
        result, self._state = jax.block_until_ready(self._exchange(*jax.block_until_ready(arguments)))
        self.ran.append(step)
        self._setup.engine.trim()
        return layout.move(result, self._place, self._program.placement)

    def _shared(self, step: int, shares: Shares | None, is_at_once: bool) -> tuple[PyTree, ...]:
        """Returns the arguments of `Step.exchange` that are the same for all workers."""
        round = self._rounds.rounds_at(step)
        # `num_routes` is the static range of how many routes a round may use. Only rounds that
        # communicate are exchanged, so 0 is removed, and the program needs no branch for it.
        if 0 in round.num_routes and not round.is_silent:
            round = round.replace(num_routes=round.num_routes[1:])
        step_arguments = (round, self._weights(shares, step), np.bool_(is_at_once))
        return *self._place.share(step_arguments), self._key, self._place.share(self._settings(step))

    def _weights(self, shares: Shares | None, step: int) -> np.ndarray | None:
        """Returns the weight at a step of each worker that is not lost; None if all count equally."""
        weights = self._setup.weights(shares, step)
        return None if weights is None else weights[list(self._setup.engine.workers)]

    def _settings(self, step: int) -> Traced:
        """Returns the settings that the programs take as arguments, with their values at a step."""
        traced = as_arguments(self._setup.config.traced)
        index = step - self._rounds.first_step
        return traced | {name: values[index] for name, values in self._rounds.varying.items()}

    def _compile(self, params: PyTree, shared: tuple[PyTree, ...]) -> jax.stages.Compiled:
        """Compiles the exchange, again if necessary, until the programs of all processes match."""
        if self._delay:
            # If these were compiled during the steps, --balance would count that time as slowness.
            self._copy_into.lower(self._correction, params).compile()
            self._add.lower(params, self._correction).compile()
        place = self._place
        moved = layout.move(params, self._program.placement, place, copies=True)
        stacked = place.scatter((moved, self._state))
        platform = place.devices[0].platform
        options = xla.compiler_options(platform) | xla.least_memory(platform)
        program = self._program
        engine = self._setup.engine
        in_axes = (0, 0) + (None,) * len(shared)

        def attempt() -> jax.stages.Compiled:
            # After a mismatch, `portable` computes the matrix products in a fixed order.
            exchange = program.step.portable(program.step.exchange)
            mapped = place.map(exchange, in_axes, (0, 1))
            compiled = mapped.lower(*stacked, *shared).compile(compiler_options=options)
            if engine.processes.size > 1:
                peers.require_match(engine, compiled, platform)
            return compiled

        return peers.until_matched(attempt)


class Exchanging(Wrapper):
    """Runs the exchanges between or beside the steps, which are then all silent.

    Until `close`, the carry's `opt_state` pairs the local optimizer's state with `Replicas.drift`.
    With `--overlap`, its `exchange` is `Scheduled` after a step that communicates, `InFlight` from the
    start of the next step, and None again once the correction has been added.
    """

    def __init__(
        self, inner: Steps, engine: Engine, rounds: EpochRounds, waiting: Waiting, exchanges: Exchanges
    ):
        super().__init__(inner)
        self._program = engine.program
        self._rounds = rounds
        self._waiting = waiting
        self._exchanges = exchanges
        self._delay = engine.settings.overlap

    def take(self, carry: Carry, block: Block, limit: int) -> Carry:
        """Takes steps up to `limit` or to the next start or end of an exchange, and handles that."""
        program = self._program
        rounds = self._rounds
        exchange = carry.exchange
        if isinstance(exchange, Scheduled):  # its round may be silent by now, if workers were lost
            exchange = None
            if rounds.communicates_at(carry.step):
                exchange = InFlight(carry.step + self._delay)
                self._exchanges.start(program.from_steps(carry.state.params), carry.step, carry.shares)
        next_event = rounds.next_round(carry.step)  # after this step, an exchange starts or ends
        if exchange:
            next_event = min(next_event, exchange.due)
        silent = block._replace(communicates=np.zeros_like(block.communicates))
        carry = self._inner.take(carry._replace(exchange=exchange), silent, min(limit, next_event))
        if carry.step < next_event:
            return carry
        params, (local_opt_state, drift), model_state = jax.block_until_ready(carry.state)
        replicas = program.from_steps(Replicas(params, drift))
        communicates = rounds.communicates_at(next_event)
        with self._waiting():
            # The exchange in flight is applied when it is due, or earlier if another is about to
            # start, since replicas diverge with several exchanges in flight.
            if exchange and (communicates or next_event == exchange.due):
                replicas = self._exchanges.apply(replicas, exchange, next_event, carry.shares)
                exchange = None
            if communicates and self._delay:
                exchange = Scheduled(next_event)
            elif communicates:
                replicas = self._exchanges.run(replicas, next_event, carry.shares)
        params, drift = program.for_steps(replicas)
        return carry._replace(
            state=WorkerState(params, (local_opt_state, drift), model_state), exchange=exchange
        )

    @override
    def close(self, carry: Carry) -> Carry:
        carry = super().close(carry)
        replicas = Replicas(carry.state.params, carry.state.opt_state[1])
        state = _joined(carry.state, replicas, self._program.for_steps(self._exchanges.close()))
        return carry._replace(state=state, exchanged=tuple(self._exchanges.ran))


class Sharing(Wrapper):
    """Averages the model states after each step at which the protocol acts."""

    def __init__(
        self, inner: Steps, group: RunGroup, rounds: GroupRounds, waiting: Waiting, averager: Averager
    ):
        super().__init__(inner)
        self._group = group
        self._rounds = rounds
        self._waiting = waiting
        self._averager = averager

    def take(self, carry: Carry, block: Block, limit: int) -> Carry:
        """Takes steps up to `limit` or to the next communicating step, after which it averages."""
        engine = self._group.engine
        program = engine.program
        carry = self._inner.take(carry, block, min(limit, self._rounds.next_round(carry.step)))
        if not self._rounds.communicates_at(carry.step):
            return carry
        weights = np.ones(len(engine.workers), np.float32)
        if (
            engine.settings.has_separate_exchanges
        ):  # Only exchanges outside the steps weight the workers.
            all_weights = self._group.only.participant_weights(carry.shares, carry.step)
            weights = all_weights[list(engine.workers)]
        stacked = program.from_steps(jax.block_until_ready(carry.state.model_state))
        with self._waiting():
            mean = program.for_steps(self._averager(stacked, weights))
        return carry._replace(state=carry.state._replace(model_state=mean))


def split(program: Program, state: WorkerState) -> tuple[Replicas, SeparateState]:
    """Divides a run's whole state into what the steps need too, and what only `Exchanges` holds.

    `state.opt_state` is a pair of the local optimizer's state and the protocol's `SeparateState`.
    """
    separate = state.opt_state[1]
    if program.step.correcting is None:  # The protocol has no control variate.
        return Replicas(state.params, None), separate
    return Replicas(state.params, separate.state), separate._replace(state=None)


def _joined(state: WorkerState, replicas: Replicas, separate: SeparateState) -> WorkerState:
    """Puts the results of `split` back into a state."""
    if replicas.drift is not None:
        separate = separate._replace(state=replicas.drift)
    return state._replace(params=replicas.params, opt_state=(state.opt_state[0], separate))


def ended(setup: RunSpec, progress: Progress) -> Progress:
    """Completes a run's pending exchange, for when no step follows. All processes must call it.

    The result's `before_end` is the state before the exchange, from which a longer run would resume.
    """
    if progress.exchange is None:
        return progress
    program = setup.engine.program
    rounds = drawn_rounds.of_single_run(setup, progress)
    step = setup.engine.steps_done(progress)
    replicas, separate = split(program, progress.state)
    # The exchange gets copies, since it donates its arguments.
    replicas, protocol_state = program.placement.scatter(program.jit(_copy)((replicas, separate.state)))
    copied = separate._replace(state=protocol_state)
    exchanges = Exchanges(setup, rounds, replicas, copied, progress.shares)
    setup.engine.processes.barrier("the last exchange")
    began = awake_clock.seconds()
    if isinstance(progress.exchange, InFlight):
        replicas = exchanges.apply(replicas, progress.exchange, step, progress.shares)
    elif rounds.communicates_at(step):
        replicas = exchanges.run(replicas, step, progress.shares)
    seconds = progress.seconds + awake_clock.seconds() - began
    # The cached mean replica and scores are dropped, since the parameters have changed.
    progress = progress._replace(mean=None, scores=None, seconds=seconds)
    return progress._replace(
        state=_joined(progress.state, replicas, separate),
        traffic=progress.traffic + drawn_rounds.sent(setup, rounds, exchanges.ran),
        exchange=None,
        before_end=progress,
    )


def _copy(tree: PyTree) -> PyTree:
    return jax.tree.map(jnp.copy, tree)


def _copy_into(buffers: PyTree, params: PyTree) -> PyTree:
    """Copies `params`. The unread `buffers` are donated, so that the copy reuses their memory."""
    return jax.tree.map(jnp.copy, params)
