"""Derives the flags of a run from the speeds of its machines and of their link."""

import math
from collections.abc import Sequence

from gossip_jax.runner.doctor.timing import Timing
from gossip_jax.runner.util.spelling import flag

_LOAD = 0.7  # the part of the overlapping steps that an exchange may take
_WAIT = 0.05  # the part of a period that an exchange may take without --overlap
_UNEQUAL = 1.25  # the ratio of speeds from which --balance is worth a run's reproducibility
_SHORTEST_PERIOD = 8  # an exchange also costs computation, and shares are whole steps
_SLOW_PERIOD = 32  # from here on, the link is what limits a run
_CODED_BYTES = 0.5 + 1 / 32  # of a parameter with --wire-bits 4, including the probes

_Cost = tuple[int, float]  # of an exchange: its consecutive messages, and its bytes for each parameter


def flags(
    link: Timing,
    speeds: Sequence[float],
    devices: Sequence[int],
    parameters: int,
    step_seconds: float,
    direct: Timing | None = None,
) -> list[str]:
    """Returns flags for each of three protocols, with the shortest period that hides an exchange.

    Args:
      link: the timing between the processes' CPUs, which --overlap uses.
      speeds: of a device of each process.
      devices: how many each process has. All of them share its link.
      parameters: the number of trained parameters, in float32.
      step_seconds: the computing time of a step in the fastest process.
      direct: the timing between their accelerators, if they have any. If that allows as short a
        period, there is no --overlap.
    """
    workers, ratio = sum(devices), max(speeds) / min(speeds)
    shortest = max(_SHORTEST_PERIOD, math.ceil(ratio))  # the slowest takes a step in each period

    def steps(
        messages: int, bytes_per_parameter: float, over: Timing = link, load: float = _LOAD
    ) -> int:
        return math.ceil(
            over.seconds(messages, bytes_per_parameter * parameters) / (load * step_seconds)
        )

    def line(protocol: str, plain: _Cost, coded: _Cost | None = None, factor: int = 1) -> str:
        overlap, code = steps(*plain), ""
        if coded and overlap > max(_SLOW_PERIOD, 2 * steps(*coded)):
            overlap, code = steps(*coded), f" {flag('wire_bits', 4)}"
        period = max(factor * overlap, shortest)
        text = f"{flag('workers', 'auto')} {flag('protocol', protocol)}"
        if direct and (unhidden := max(steps(*plain, direct, _WAIT), shortest)) <= period:
            text += f" {flag('period', unhidden)}"
        else:
            text += f"{code} {flag('period', period)} {flag('overlap', overlap)}"
        text += f" {flag('balance', True)}" * (ratio >= _UNEQUAL)
        return text + " --no-collect-models" * (steps(1, 4, direct or link) > _SLOW_PERIOD)

    pairs = max(min(count, workers - count) for count in devices)  # on the busiest link
    coded = 2 * pairs, _CODED_BYTES * pairs  # two messages, one after the other
    mean = workers - 1, 4 * 2 * (workers - 1) / workers  # a ring all-reduce
    return [
        line(f"elastic_gossip {flag('peers', 'pairing')} {flag('p', 1)}", (1, 4 * pairs), coded),
        line("local_sgd", mean),
        line("diloco", mean, factor=4),  # its outer momentum tolerates a quarter of a period's delay
    ]
