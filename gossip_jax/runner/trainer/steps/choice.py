"""Chooses how steps are launched. Measured times play no part, so a resumed run chooses the same."""

from typing import NamedTuple

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.trainer.inputs.blocks import Form
from gossip_jax.runner.trainer.program import Program
from gossip_jax.runner.trainer.steps import cpu, fused, split
from gossip_jax.runner.trainer.steps.compiled import Compiled
from gossip_jax.runner.trainer.steps.workload import Workload

_SHORT = Form(steps=64, size=2**20)
_LONG_STEPS, _LONG_BYTES = 1024, 2**25  # of a block, on each device


class Way(NamedTuple):
    """A way to take steps."""

    kind: type[Compiled]
    form: Form  # of the blocks
    length: int | None = 1  # see `Looped`


def stays_on_devices(config: Resolved) -> bool:
    """Returns whether a run leaves to its devices all that it can: the loop, and the data."""
    wanted = config.training.steps_per_launch
    return not axis.is_on_cpu() if wanted == "auto" else wanted > 1


def choose(
    config: Resolved, program: Program, workload: Workload, rounds: gj.Round, has_seeds: bool
) -> list[Way]:
    """Returns the fastest way, and then those to fall back on if it does not fit in memory."""
    wanted, placement = config.training.steps_per_launch, program.cohorts.placement
    updates = [*program.step.kinds_of_update(rounds, has_seeds)]
    # XLA may order the collectives of a program differently, if it compiles the gradient differently.
    can_fuse = program.is_uniform
    # Seeds have different rounds, so within a program, all branches of a conditional would run.
    # And only the host can skip a step on behalf of all workers of a device.
    can_loop = can_fuse and not ((has_seeds and len(updates) > 1) or config.communication.balance)
    if workload.is_light and can_loop:
        plain = Way(fused.Looped, _SHORT, _SHORT.steps if wanted == "auto" else wanted)
    elif program.step.usage.calls:  # the optimizer needs the batch
        plain = Way(fused.Single, _SHORT)
    elif not axis.is_on_cpu():
        is_whole = updates == ["exchange"] and config.training.accumulate == 1 and not has_seeds
        plain = Way(fused.Single if can_fuse and is_whole else split.Split, _SHORT)
    elif placement.workers_per_device > 1 and workload.has_convolution:
        plain = Way(cpu.SideBySide, _SHORT)
    elif placement.workers_per_device > 1 and program.frozen is not None:
        plain = Way(cpu.ByRow, _SHORT)  # the activations of a language model are much of the memory
    else:
        plain = Way(cpu.InPlace, _SHORT)

    # Several processes would time their launches differently.
    is_declined = wanted == "auto" and (workload.is_large or program.placement.has_several_processes)
    if is_declined or not (can_loop and stays_on_devices(config)):
        return [plain]
    length = None if wanted == "auto" else wanted
    size = max(_LONG_BYTES // placement.workers_per_device, _SHORT.size)
    sent = Way(fused.Looped, Form(max(_LONG_STEPS, length or 0), size), length)
    if program.placement.has_several_processes:  # they would not all fall back together
        return [sent]
    return [sent._replace(form=sent.form._replace(is_resident=True)), sent, plain]
