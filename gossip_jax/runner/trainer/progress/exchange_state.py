"""When the exchanges of `--overlap` and `--balance` start and take effect.

The state is None until a step's round communicates, and is then `Scheduled`. It becomes `InFlight` when
the next step begins, and None again when the exchange is due. Its *correction*, the change that it has
computed, is then added to the parameters.

Without a delay, an exchange runs right after its step, and the state stays None. With one, it starts
only with the next step, so a pause at the end of a period waits for no message.

Workers are lost, join or restart only at a pause, which keeps the state. A scheduled exchange then runs
among those that are there. One in flight has arrived, and its correction is in each worker's state.
"""

import msgspec


class Scheduled(msgspec.Struct, frozen=True, tag=True):
    """The exchange of the step just taken, which has not started."""

    step: int


class InFlight(msgspec.Struct, frozen=True, tag=True):
    """An exchange that has started. Its correction is added after the step `due` at the latest."""

    due: int


ExchangeState = Scheduled | InFlight | None
