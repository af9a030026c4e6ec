"""Compiles again until the programs of all processes can communicate with each other.

If they cannot, `Program.matches_peers` changes how the next attempt compiles: first the gradient gets a
program of its own, and then matrix products get a fixed order. If the programs still differ, it raises.
"""

from collections.abc import Callable

import jax

from gossip_jax.runner.trainer.engine import Engine


class _ProgramChangedError(Exception):
    """The processes have compiled different programs, and the next attempt will compile another."""


def require_match(
    engine: Engine, compiled: jax.stages.Compiled, platform: str, is_fused: bool = False
) -> None:
    """Ends the present attempt of `until_matched` unless all processes have matching programs.

    All processes must call it. `compiled` holds the collectives, `platform` is where it runs, and
    `is_fused` says whether it also computes the gradient.
    """
    if not engine.program.matches_peers(engine.processes, compiled, platform, is_fused):
        raise _ProgramChangedError


def until_matched[T](attempt: Callable[[], T]) -> T:
    """Returns the result of the first call of `attempt` in which `require_match` accepts the program.

    Raises:
      DisagreementError: the programs differ, and no further change can help.
    """
    while True:
        try:
            return attempt()
        except _ProgramChangedError:
            continue
