"""Chooses the flags of a run for a link. The rule follows results/studies/whole_commands.md."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from gossip_jax.runner.doctor.timing import Timing
from gossip_jax.runner.util.flag_names import flag

_WAIT = 0.25  # the time that a run may wait, relative to its computing
_LOAD = 0.9  # the part of the overlapping steps that an exchange may take
_UNEQUAL = 1.25  # the ratio of speeds from which --balance is worth a run's reproducibility
_SHORTEST_PERIOD = 8  # an exchange also costs computation, and shares are whole steps
_PERIOD = 16  # on non-IID data, twice as much needs many more steps
_DILOCO_PERIODS = (_PERIOD, 32, 64, 128)
_SLOW = 32  # steps that a replica needs on the link; from here on, collecting the models is costly
# Bytes for each parameter in one message, with the probes or the indices.
_CODED_BYTES = 0.5 + 1 / 32
_SPARSE_BYTES = 0.036


class Workload(NamedTuple):
    """The size, speed and data of the model that is to be trained."""

    parameters: int  # that are trained, in float32
    step_seconds: float  # of computing, in the fastest process
    is_iid: bool


def flags(
    work: Workload,
    link: Timing,
    devices: Sequence[int],
    speeds: Sequence[float] = (1.0,),
    direct: Timing | None = None,
) -> str:
    """Returns the flags of the protocol that sends the most, of those that the link can carry.

    Args:
      work: the model and its data.
      link: the timing between the processes' CPUs, which --overlap uses.
      devices: the number of devices of each process. All of them share the process's link.
      speeds: the speed of one device of each process.
      direct: the timing between their accelerators, if they have any.
    """
    workers = sum(devices)
    ratio = max(speeds) / min(speeds)
    # Faster machines see more of their own data, which only IID data allows.
    balances = work.is_iid and ratio >= _UNEQUAL
    shortest = _SHORTEST_PERIOD
    if balances:  # The slowest worker must take a step in each period.
        shortest = max(shortest, math.ceil(ratio))
    fastest_link = direct or link

    def transfer_steps(messages: int, bytes_per_parameter: float, over: Timing = link) -> float:
        """Returns the time of a transfer, in training steps."""
        return over.seconds(messages, bytes_per_parameter * work.parameters) / work.step_seconds

    def ring_steps(itemsize: int, over: Timing) -> float:
        """Returns the time of a ring all-reduce, in training steps."""
        return transfer_steps(workers - 1, itemsize * 2 * (workers - 1) / workers, over)

    def line(protocol: str, **settings: float | str) -> str:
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
        period = max(candidate, shortest)
        hidden = period // 4  # DiLoCo's outer momentum tolerates a delay of a quarter of its period.
        wait = ring_steps(2, link) - hidden
        overlap_setting = {"overlap": hidden}
        if direct and ring_steps(2, direct) <= max(wait, _WAIT):
            wait = ring_steps(2, direct)
            overlap_setting = {}
        if wait <= period * _WAIT:
            return line("diloco", wire_dtype="bfloat16", period=period, **overlap_setting)
    pairs = max(min(count, workers - count) for count in devices)  # on the busiest link
    # A coded exchange is two messages, one after the other. A sparse message goes to all other workers.
    coded = transfer_steps(2 * pairs, _CODED_BYTES * pairs)
    sparse = transfer_steps(workers - 1, _SPARSE_BYTES * (workers - 1))
    overlap = math.ceil(coded / _LOAD)
    period = max(math.ceil(overlap * 4 / 3), _PERIOD, shortest)
    if not work.is_iid and period > _PERIOD and sparse < coded:
        period = max(math.ceil(sparse), shortest)
        return line("sparse_loco", value_bits=2, chunk=4096, period=period, overlap=period // 4)
    return line("corrected_gossip", peers="pairing", p=1, wire_bits=4, period=period, overlap=overlap)
