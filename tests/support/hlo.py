"""Inspects compiled programs: which instructions always run, and which only in a conditional."""

import re
from typing import Any, NamedTuple

AS_IN_USE: dict[str, Any] = {"xla_backend_optimization_level": 3}
"""Compiler options that restore the defaults, overriding the fast ones of `conftest.py`."""
NOT_OPTIMIZED = "--xla_backend_optimization_level=0"
"""For `XLA_FLAGS`: halves the time of small programs, which is mostly compilation."""

COLLECTIVES = re.compile(
    r"(all-reduce|all-gather|all-to-all|reduce-scatter|ragged-all-to-all"
    r"|collective-(permute|broadcast)|send|recv)(-start|-done)?"
)

# Opcodes that cannot move values between the workers of a stacked array, [W, ...].
WORKER_BY_WORKER = re.compile(
    r"parameter|constant|get-tuple-element|tuple|copy|bitcast|broadcast|convert|compare|select"
    r"|add|subtract|multiply|divide|negate|maximum|minimum|and|or|not"
    r"|conditional|fusion|call|while"  # their callees are inspected separately
)


class Instruction(NamedTuple):
    """One instruction of a program."""

    opcode: str
    shape: str  # of its result
    line: str


def computations(program: str) -> tuple[dict[str, list[Instruction]], str]:
    """The computations of an HLO text by name, and the name of the entry computation."""
    found: dict[str, list[Instruction]] = {}
    entry = name = ""
    for line in program.splitlines():
        if head := re.match(r"(ENTRY )?%?([\w.\-]+) \(.*\{$", line):
            name = head[2]
            found[name] = []
            entry = name if head[1] else entry
        elif instruction := re.match(r"\s+(?:ROOT )?%?[\w.\-]+ = (.*?) ([a-z][a-z\-]*)\(", line):
            found[name].append(Instruction(instruction[2], instruction[1], line))
    assert entry, "no ENTRY: this is not the HLO text of a compiled program"
    return found, entry


def unconditional(program: str) -> list[Instruction]:
    """The instructions that always run: those reached without entering a conditional."""
    found, entry = computations(program)
    return reached(found, entry, "conditional")


def turns(program: str) -> list[list[Instruction]]:
    """The instructions of each loop body, without nested loops, and those outside all loops."""
    found, entry = computations(program)
    loops = [i.line for part in found.values() for i in part if i.opcode == "while"]
    bodies = {name for line in loops for name in re.findall(r"body=%?([\w.\-]+)", line)}
    return [reached(found, name, "while") for name in sorted(bodies | {entry})]


def reached(found: dict[str, list[Instruction]], start: str, stop_at: str) -> list[Instruction]:
    """The instructions of a computation and its callees, not descending into one opcode."""
    seen, pending = {start}, [start]
    while pending:
        for instruction in found[pending.pop()]:
            if instruction.opcode != stop_at:
                callees = called(found, instruction) - seen
                seen |= callees
                pending += callees
    return [instruction for name in sorted(seen) for instruction in found[name]]


def called(found: dict[str, list[Instruction]], instruction: Instruction) -> set[str]:
    """The computations that an instruction calls."""
    return set(re.findall(r"%?([\w.\-]+)", instruction.line)) & found.keys()


def holders(program: str) -> list[list[Instruction]]:
    """For each computation, its conditionals and loops that hold collectives, where there are any."""
    found, _ = computations(program)

    def holds(instruction: Instruction) -> bool:
        return instruction.opcode in ("conditional", "while") and any(
            collectives(reached(found, name, stop_at="")) for name in called(found, instruction)
        )

    return [holding for part in found.values() if (holding := [i for i in part if holds(i)])]


def collectives(instructions: list[Instruction]) -> list[Instruction]:
    """The instructions that communicate with another device."""
    return [i for i in instructions if COLLECTIVES.fullmatch(i.opcode)]


def mixing(instructions: list[Instruction], size: int) -> list[Instruction]:
    """The instructions that could move values between the workers (rows) of a stacked array.

    Args:
      instructions: of a program in which nothing but replicas has an extent of `size`.
      size: the number of entries of each worker's replica.
    """

    def has_replicas(line: str) -> bool:
        line = line.split(", metadata=")[0]
        extents = re.findall(r"\d+", " ".join(re.findall(r"\b[a-z]+\d*\[([\d,]*)\]", line)))
        return any(int(extent) and int(extent) % size == 0 for extent in extents)

    return [
        i for i in instructions if has_replicas(i.line) and not WORKER_BY_WORKER.fullmatch(i.opcode)
    ]
