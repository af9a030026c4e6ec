"""Chooses the flags of a run for a link. The rule follows results/studies/whole_commands.md.

Times are measured in training steps. A coded exchange is one of corrected gossip with `--wire-bits 4`,
and a sparse exchange is one of SparseLoCo.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from gossip_jax.runner.doctor.timing import Timing
from gossip_jax.runner.util.flag_names import flag

_WAIT = 0.25  # the time that a run may wait, relative to its computing
_LOAD = 0.9  # the part of the overlapping steps that an exchange may take
_UNEQUAL = 1.25  # the ratio of speeds from which --balance is worth a run's reproducibility
_SHORTEST_PERIOD = 8  # an exchange also costs computation, and shares are whole steps
_PERIOD = 16  # On non-IID data, a run with twice this period needs many more steps.
_DILOCO_PERIODS = (_PERIOD, 32, 64, 128)
# If sending one replica takes longer than this many steps, collecting the models at the end is costly.
_SLOW = 32
# Bytes for each parameter in one message, with the probes or the indices.
_CODED_BYTES = 0.5 + 1 / 32
_SPARSE_BYTES = 0.036


class Workload(NamedTuple):
    """The size, speed and data of the model that is to be trained."""

    parameters: int  # the number of trained parameters, which are float32
    step_seconds: float  # the computing time of a step, in the fastest process
    is_iid: bool


def flags(
    work: Workload,
    link: Timing,
    devices: Sequence[int],
    speeds: Sequence[float] = (1.0,),
    direct: Timing | None = None,
) -> str:
    """Returns the flags of the protocol that sends the most, of those that the link can carry.

    They are tried in the order All-reduce, DiLoCo, corrected gossip. On non-IID data, SparseLoCo
    replaces a gossip that would need a long period, if its own exchange is faster.

    Args:
      work: the model and its data.
      link: the timing between the processes' CPUs, which --overlap uses.
      devices: the number of devices of each process. All of them share the process's link.
      speeds: the speed of one device of each process.
      direct: the timing between their accelerators, if they have any.
    """
    workers = sum(devices)
    speed_ratio = max(speeds) / min(speeds)
    # Faster machines see more of their own data, which only IID data allows.
    balances = work.is_iid and speed_ratio >= _UNEQUAL
    shortest_period = _SHORTEST_PERIOD
    if balances:  # The slowest worker must take a step in each period.
        shortest_period = max(shortest_period, math.ceil(speed_ratio))
    fastest_link = direct or link

    def transfer_steps(messages: int, bytes_per_parameter: float, timing: Timing = link) -> float:
        """Returns the time of consecutive messages of this total size, in training steps."""
        return timing.seconds(messages, bytes_per_parameter * work.parameters) / work.step_seconds

    def ring_steps(itemsize: int, timing: Timing) -> float:
        """Returns the time of a ring all-reduce of `itemsize` bytes a parameter, in training steps."""
        return transfer_steps(workers - 1, itemsize * 2 * (workers - 1) / workers, timing)

    def line(protocol: str, **settings: float | str) -> str:
        """Returns the flags of a protocol with these settings, and the flags that any protocol gets."""
        chosen: dict[str, float | str] = {"workers": "auto", "protocol": protocol, **settings}
        if balances:
            chosen["balance"] = True
        if transfer_steps(1, 4, fastest_link) > _SLOW:
            chosen["collect_models"] = False
        return " ".join(flag(name, value) for name, value in chosen.items())

    if ring_steps(4, fastest_link) <= _WAIT and not balances:
        return line("all_reduce")
    diloco_periods = _DILOCO_PERIODS if work.is_iid else _DILOCO_PERIODS[:1]
    for candidate in diloco_periods:
        period = max(candidate, shortest_period)
        # DiLoCo's outer momentum tolerates a delay of a quarter of its period, so --overlap may hide
        # that many steps of an exchange. The run waits for the rest.
        hidden_steps = period // 4
        wait_steps = ring_steps(2, link) - hidden_steps
        overlap_setting = {"overlap": hidden_steps}
        # Without --overlap, the exchange uses the accelerators' link. That is chosen if its whole time
        # is no longer than that wait, or is negligible.
        if direct and ring_steps(2, direct) <= max(wait_steps, _WAIT):
            wait_steps = ring_steps(2, direct)
            overlap_setting = {}
        if wait_steps <= period * _WAIT:
            return line("diloco", wire_dtype="bfloat16", period=period, **overlap_setting)
    # A process's link carries the pairs of workers of which only one is in that process.
    crossing_pairs = max(min(count, workers - count) for count in devices)  # on the busiest link
    # A coded exchange is two messages, one after the other. A sparse message goes to all other workers.
    coded_steps = transfer_steps(2 * crossing_pairs, _CODED_BYTES * crossing_pairs)
    sparse_steps = transfer_steps(workers - 1, _SPARSE_BYTES * (workers - 1))
    overlap = math.ceil(coded_steps / _LOAD)
    # The overlap takes at most three quarters of a period.
    period = max(math.ceil(overlap * 4 / 3), _PERIOD, shortest_period)
    if not work.is_iid and period > _PERIOD and sparse_steps < coded_steps:
        # On non-IID data a long period costs more than waiting does. So the period is only as long as
        # the exchange, and the run waits for the part of the exchange that --overlap does not hide.
        period = max(math.ceil(sparse_steps), shortest_period)
        return line("sparse_loco", value_bits=2, chunk=4096, period=period, overlap=period // 4)
    return line("corrected_gossip", peers="pairing", p=1, wire_bits=4, period=period, overlap=overlap)
