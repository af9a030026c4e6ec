"""Checks that the processes' compiled programs can communicate, since otherwise they would deadlock.

Over gloo and on TPUs, the programs must be equal except for the values of constants: a launch is
matched with those of the other processes by the program's fingerprint. NCCL matches collectives by
their order, which can depend on the kernels that each process has chosen
(https://github.com/openxla/xla/issues/7716).
"""

import re

import jax

from gossip_jax.runner.tasks.fingerprints import hashing

# This matches an HLO instruction such as "= f32[8]{0} all-reduce(".
_COLLECTIVE = re.compile(
    r"= (\S+|\(.*?\)) "
    r"((?:all-reduce|all-gather|all-to-all|reduce-scatter|collective-permute|collective-broadcast)"
    r"(?:-start)?)\("
)


def in_order(text: str) -> list[tuple[str, str]]:
    """Returns the result type and the operation of each collective in a scheduled program's text."""
    return _COLLECTIVE.findall(text)


def digest(program: jax.stages.Compiled, platform: str) -> str:
    """Returns a text that is equal for two programs if they can communicate with each other."""
    collectives = in_order(program.as_text() or "")
    executable = program.runtime_executable()
    if platform == "gpu" or not collectives or executable is None:
        return hashing.of_text(collectives)
    return hashing.of_text([collectives, executable.fingerprint])
