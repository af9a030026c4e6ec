"""When the exchanges of `--overlap` and `--balance` start and take effect, as pure functions.

    None --a step's round communicates--> Scheduled --the next step begins--> InFlight --due--> None

Without a delay, an exchange runs right after its step, and the state stays None. With one, it starts
only with the next step, so a pause at the end of a period waits for no message.

Workers are lost, join or restart only at a pause, which keeps the state. A scheduled exchange then runs
among those that are there. One in flight has arrived, and its correction is in each worker's state.
"""

import enum
from typing import NamedTuple

import msgspec


class Scheduled(msgspec.Struct, frozen=True, tag=True):
    """The exchange of the step just taken, which has not started."""

    step: int


class InFlight(msgspec.Struct, frozen=True, tag=True):
    """An exchange that has started. Its correction is added after the step `due` at the latest."""

    due: int


ExchangeState = Scheduled | InFlight | None


class Action(enum.Enum):
    """What to do with the parameters."""

    START = "exchange a snapshot in the background"
    APPLY = "wait for that exchange, and add its correction"
    RUN = "exchange them at once"


class Transition(NamedTuple):
    """The next state, and the actions that lead to it."""

    state: ExchangeState
    actions: tuple[Action, ...] = ()


def after_step(state: ExchangeState, step: int, communicates: bool, delay: int) -> Transition:
    """The transition after a step, given whether its round communicates."""
    assert state is None or (isinstance(state, InFlight) and step <= state.due)
    if not communicates:
        return Transition(None, (Action.APPLY,)) if state == InFlight(step) else Transition(state)
    if not delay:
        return Transition(None, (Action.RUN,))
    # With several exchanges in flight, replicas diverge.
    return Transition(Scheduled(step), () if state is None else (Action.APPLY,))


def before_step(state: ExchangeState, communicates: bool, delay: int) -> Transition:
    """The transition before a step, given whether the last round still communicates."""
    if not isinstance(state, Scheduled):
        return Transition(state)
    return (
        Transition(InFlight(state.step + delay), (Action.START,)) if communicates else Transition(None)
    )


def at_end(state: ExchangeState, communicates: bool) -> Transition:
    """Takes the place of `before_step` if no step follows: the final model lacks no exchange."""
    if isinstance(state, InFlight):
        return Transition(None, (Action.APPLY,))
    return Transition(None, (Action.RUN,) if isinstance(state, Scheduled) and communicates else ())


def next_change(state: ExchangeState, next_round: int) -> int:
    """Returns the first step at which `after_step` acts, given the next one that communicates."""
    return min(state.due, next_round) if isinstance(state, InFlight) else next_round
