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
    """What is to be trained."""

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
      devices: how many each process has. All of them share its link.
      speeds: of a device of each process.
      direct: the timing between their accelerators, if they have any.
    """
    workers = sum(devices)
    ratio = max(speeds) / min(speeds)
    # Faster machines see more of their own data, which only IID data allows.
    balances = work.is_iid and ratio >= _UNEQUAL
    shortest = max(_SHORTEST_PERIOD, math.ceil(ratio) * balances)  # the slowest takes a step in each

    def steps(messages: int, bytes_per_parameter: float, over: Timing = link) -> float:
        return over.seconds(messages, bytes_per_parameter * work.parameters) / work.step_seconds

    def ring(itemsize: int, over: Timing) -> float:
        return steps(workers - 1, itemsize * 2 * (workers - 1) / workers, over)

    def line(protocol: str, **settings: float | str) -> str:
        chosen = {"workers": "auto", "protocol": protocol} | settings
        chosen |= {"balance": True} if balances else {}
        chosen |= {"collect_models": False} if steps(1, 4, direct or link) > _SLOW else {}
        return " ".join(flag(*pair) for pair in chosen.items())

    if ring(4, direct or link) <= _WAIT and not balances:
        return line("all_reduce")
    # DiLoCo's outer momentum tolerates a delay of a quarter of its period.
    for period in (max(one, shortest) for one in _DILOCO_PERIODS[: None if work.is_iid else 1]):
        hidden = period // 4
        if direct and ring(2, direct) <= max(ring(2, link) - hidden, _WAIT):
            wait = ring(2, direct)
            overlap = {}
        else:
            wait = ring(2, link) - hidden
            overlap = {"overlap": hidden}
        if wait <= period * _WAIT:
            return line("diloco", wire_dtype="bfloat16", period=period, **overlap)
    pairs = max(min(count, workers - count) for count in devices)  # on the busiest link
    coded = steps(2 * pairs, _CODED_BYTES * pairs)  # two messages, one after the other
    sparse = steps(workers - 1, _SPARSE_BYTES * (workers - 1))  # each worker's goes to all others
    overlap = math.ceil(coded / _LOAD)
    period = max(math.ceil(overlap * 4 / 3), _PERIOD, shortest)
    if not work.is_iid and period > _PERIOD and sparse < coded:
        period = max(math.ceil(sparse), shortest)
        return line("sparse_loco", value_bits=2, chunk=4096, period=period, overlap=period // 4)
    in_pairs = {"peers": "pairing", "p": 1, "wire_bits": 4}
    return line("corrected_gossip", **in_pairs, period=period, overlap=overlap)
