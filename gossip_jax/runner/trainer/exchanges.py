"""The exchanges of `--overlap` and `--balance`, which are apart from the steps (see `gj.overlap`).

An exchange starts with the step after its own, so a pause at the end of a period waits for no message.
Any other pause waits for the correction, which is saved with the state and applied when it is due.
"""

import functools
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import PyTree

from gossip_jax.runner.trainer import layout
from gossip_jax.runner.trainer.plan import Plan
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.step import FROZEN, Apart
from gossip_jax.runner.util import xla
from gossip_jax.training import WorkerState

# Keys of `Progress.cursor`.
_STARTED = "exchanged"  # the step of the last exchange that has started
_IS_PENDING = "is_pending"  # whether its correction has yet to be applied


class Exchanges:
    """Holds the protocol's state from one pause to the next, and runs one exchange at a time."""

    def __init__(
        self,
        setup: Setup,
        plan: Plan,
        cursor: Mapping[str, PyTree],
        state: WorkerState,
        weights: PyTree,
    ):
        """Takes over the protocol's part of `state`, and compiles the exchange if that is new."""
        self._setup, self._program, self._plan = setup, setup.program, plan
        self._delay, self._last = setup.config["overlap"], setup.steps_after(setup.config["epochs"])
        self._due = np.asarray(plan.rounds.step)[plan.communicates]
        self._started, self._is_pending = cursor.get(_STARTED, 0), cursor.get(_IS_PENDING, False)
        self._place = (
            layout.beside(setup.program.placement, setup.group)
            if self._delay
            else setup.program.placement
        )
        self._state = layout.move(state.opt_state[1].state, self._program.placement, self._place)
        self._correction = state.opt_state[1].correction
        self._flight: Future[None] | None = None
        traced = {name: value for name, value in setup.traced.items() if name != FROZEN}
        self._constants = self._place.share((setup.key, traced))
        shared = self._shared(int(plan.rounds.step[0]), weights, is_at_once=False)
        self._signature = jax.tree.structure(shared)
        if self._signature not in self._program.exchanges:
            self._program.exchanges[self._signature] = self._compile(state.params, shared)

    @property
    def cursor(self) -> dict[str, PyTree]:
        """What a later `Exchanges` continues from."""
        return {_STARTED: self._started, _IS_PENDING: self._is_pending}

    @property
    def is_in_flight(self) -> bool:
        """Whether a pause might have to wait for a message."""
        return self._flight is not None

    def start(self, params: PyTree, step: int, weights: PyTree) -> int:
        """Starts the exchange of the step just taken, if any. Returns when to call `finish`."""
        if step > self._started and step in self._due:
            self._started, self._is_pending = step, True
            snapshot = jax.block_until_ready(_copy_into(self._correction, params))
            thread = ThreadPoolExecutor(1)
            self._flight = thread.submit(self._correct, snapshot, step, weights)
            thread.shutdown(wait=False)
        lands = [self._started + self._delay] if self._is_pending else []
        return int(min([*self._due[self._due > step][:1], *lands, self._last]))

    def finish(self, params: PyTree, step: int, weights: PyTree) -> PyTree:
        """Applies the pending correction. An exchange that has no steps to overlap follows at once."""
        self._wait()
        if self._is_pending:
            params, self._is_pending = _add(params, self._correction), False
        if step in self._due and (not self._delay or step == self._last):
            params, self._started = self._run(params, step, weights, is_at_once=True), step
        return self._program.placement.scatter(params)

    def close(self) -> Apart:
        """Waits for the exchange in flight, and returns the protocol's part of the state."""
        self._wait()
        return Apart(layout.move(self._state, self._place, self._program.placement), self._correction)

    def _wait(self) -> None:
        flight, self._flight = self._flight, None
        if flight is not None:
            flight.result()

    def _correct(self, snapshot: PyTree, step: int, weights: PyTree) -> None:
        self._correction = self._run(snapshot, step, weights, is_at_once=False)

    def _run(self, snapshot: PyTree, step: int, weights: PyTree, is_at_once: bool) -> PyTree:
        own = layout.move(snapshot, self._program.placement, self._place), self._state
        arguments = (*self._place.scatter(own), *self._shared(step, weights, is_at_once))
        exchange = self._program.exchanges[self._signature]
        result, self._state = jax.block_until_ready(exchange(*jax.block_until_ready(arguments)))
        return layout.move(result, self._place, self._program.placement)

    def _shared(self, step: int, weights: PyTree, is_at_once: bool) -> tuple[PyTree, ...]:
        rounds = self._plan.rounds
        round = jax.tree.map(lambda leaf: leaf[step - rounds.step[0]], rounds)
        if 0 in round.num_routes and not round.is_silent:
            round = round.replace(num_routes=round.num_routes[1:])
        return *self._place.share((round, weights, np.bool_(is_at_once))), *self._constants

    def _compile(self, params: PyTree, shared: tuple[PyTree, ...]) -> jax.stages.Compiled:
        if self._delay:  # ahead of the steps, or --balance would take the time for their speed
            _copy_into.lower(self._correction, params).compile()
            _add.lower(params, self._correction).compile()
        place = self._place
        own = place.scatter((layout.move(params, self._program.placement, place), self._state))
        mapped = place.map(self._program.step.exchange, (0, 0, *[None] * len(shared)), (0, 1))
        options = xla.compiler_options(place.devices[0].platform)
        return mapped.lower(*own, *shared).compile(compiler_options=options)


@functools.partial(jax.jit, donate_argnums=0, keep_unused=True)
def _copy_into(buffers: PyTree, params: PyTree) -> PyTree:
    return jax.tree.map(jnp.copy, params)


_add = jax.jit(optax.apply_updates, donate_argnums=0)
