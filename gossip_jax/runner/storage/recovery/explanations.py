"""Puts the decisions of `history.choose` into words."""

from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path

from gossip_jax.runner.storage.recovery.history import (
    Mark,
    OtherRuns,
    Part,
    State,
    Undecided,
    states_of,
)
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.util.spelling import either, flag

Hint = Callable[[tuple[str, ...]], str]
"""Returns how to resume the run with these values of `--abandon`."""


def plain_hint(marks: tuple[str, ...]) -> str:
    """The `Hint` for a process that has no run to resume yet."""
    return either(
        f"repeat the command with: --abandon {' '.join(marks)}",
        f"repeat the call with: abandon={[*marks]}",
    )


def refusal(
    setup: Setup, path: Path, outcome: OtherRuns | Undecided, abandoned: Collection[Mark], hint: Hint
) -> str:
    """Returns why a run does not continue, and the commands with which it does."""
    if isinstance(outcome, OtherRuns):
        if setup.group.size == 1:
            return f"{path} holds checkpoints of different runs: separate them. Nothing was changed"
        newcomers = {*setup.group.newcomers}
        first, other, *_ = sorted(outcome.processes.values(), key=lambda on: ({*on} <= newcomers, on))
        return (
            f"the directory of {_listed('process', other)} holds another run than that of "
            f"{_listed('process', first)}. Resume this run's directory, or join with the run's first "
            f"command and a new {flag('out')}. Nothing was changed"
        )
    if outcome.incomplete is None:
        problem = "the run was continued separately, and only one of its histories can continue"
    else:
        lacking = {*setup.workers} - outcome.incomplete.workers
        problem = (
            f"the checkpoint of {_position(setup, outcome.incomplete)} in {path} lacks "
            f"{_listed('worker', lacking)}. Copy the run's folders from all machines together, or "
            f"resume on those machines"
        )
        if setup.config.spec.survives_process_loss:
            problem += "; name the processes that are gone with --without"
    lines = [f"{problem}. Nothing was changed."]
    for state, marks in outcome.options:
        lines.append(f"To continue from {_describe(setup, state)},")
        lines.append(f"  {hint(tuple(mark.text for mark in sorted({*abandoned, *marks})))}")
    lines.append(
        f"What you abandon is set aside, not deleted. One process with {flag('abandon')} is enough."
    )
    return "\n".join(lines)


def warnings(setup: Setup, chosen: State, parts: Sequence[Part]) -> Iterator[str]:
    """Yields a line if the run goes back behind a checkpoint, and one if workers lose their state."""
    where, saved = _position(setup, chosen), states_of(one for one in parts if one.name is not None)
    if saved and (newest := saved[0]).position > chosen.position:
        why = f"lacks {_listed('worker', newest.missing)}" if newest.missing else "is not continued"
        yield f"the checkpoint of {_position(setup, newest)} {why}; resuming from {where}"
    if chosen.position and (behind := chosen.missing & {*setup.workers}):
        yield f"no process holds {_listed('worker', behind)} at {where}: copying another worker's state"


def _describe(setup: Setup, state: State) -> str:
    if not state.parts:
        return "the start"
    workers, holders = state.parts[0].members, {part.process for part in state.parts}
    held = f", held by {_listed('process', holders)}" * (setup.group.size > 1)
    return f"{_position(setup, state)} (trained by {_listed('worker', workers)}{held})"


def _position(setup: Setup, state: State) -> str:
    training, (epoch, offset) = setup.config.training, state.position
    if training.steps is None or epoch > training.epochs:
        return str(state.position)
    return f"step {setup.steps_after(epoch) + offset}"


def _listed(noun: str, numbers: Collection[int]) -> str:
    plural = "es" if noun.endswith("s") else "s"
    return f"{noun}{plural * (len(numbers) > 1)} {', '.join(map(str, sorted(numbers)))}"
