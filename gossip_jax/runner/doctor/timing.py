"""Times the machines and their link."""

import math
import statistics
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from jax import Array

import gossip_jax as gj
from gossip_jax.runner.trainer.devices.process_group import ProcessGroup
from gossip_jax.runner.util.numerics import compute_type

# The sizes of the smallest and the largest replica that are timed, in float32 parameters.
_SMALLEST = 1 << 8
_LARGEST = 1 << 22
_MAX_GROWTH = 128  # the largest factor from one size to the next
_LONG_ENOUGH = 0.5  # the seconds from which a transfer shows the link's rate
_REPEATS = 3
_CPU_SIDE = 512  # rows and columns of the matrices that are timed
_ACCELERATOR_SIDE = 4096
_PRODUCT_SECONDS = 1.0  # how long matrix products are repeated


class Timing(NamedTuple):
    """The median seconds of a step, in the slowest process."""

    num_bytes: int  # the size of the replica
    silent: float  # a step without communication
    exchange: float  # a step in which the workers exchange their replicas in pairs
    latency: float  # what an exchange adds to a step, if the replica is tiny

    @classmethod
    def of_link(cls, mbit: float, latency: float) -> Timing:
        """Returns the timing of a link with a rate in Mbit/s, and a latency in seconds."""
        # The timing is that of an imaginary replica, whose transfer takes this long. That exceeds the
        # latency, so that the lower bound in `Timing.transfer` does not change the rate.
        transfer = 1 + latency
        return cls(math.ceil(mbit * 1e6 / 8 * transfer), 0.0, transfer + latency, latency)

    @property
    def transfer(self) -> float:
        """The seconds of an exchange that grow with the replica.

        Noise could make the difference 0 or negative, so it counts as at least a tenth of `exchange`.
        """
        return max(self.exchange - self.silent - self.latency, self.exchange / 10)

    @property
    def bytes_per_second(self) -> float:
        """The rate in each direction."""
        return self.num_bytes / self.transfer

    def seconds(self, messages: int, num_bytes: float) -> float:
        """Estimates the time of consecutive messages of this total size."""
        return messages * self.latency + num_bytes / self.bytes_per_second


def measure(devices: Sequence[Any], processes: ProcessGroup) -> Timing:
    """Times the link with ever larger replicas, until a transfer is long enough to show the rate.

    A slow link therefore takes no longer to measure than a fast one.
    """
    placement = gj.place(max(len(devices), 2), devices=devices)
    num_parameters = _SMALLEST
    silent, exchange = _time_steps(placement, num_parameters, processes)
    timing = Timing(4 * num_parameters, silent, exchange, latency=max(exchange - silent, 0))
    # The smallest replica gives only the latency, so at least one larger replica is timed.
    while num_parameters == _SMALLEST or (num_parameters < _LARGEST and timing.transfer < _LONG_ENOUGH):
        growth = min(max(3 * _LONG_ENOUGH / timing.transfer, 2), _MAX_GROWTH)
        num_parameters = min(int(num_parameters * growth), _LARGEST)
        silent, exchange = _time_steps(placement, num_parameters, processes)
        timing = Timing(4 * num_parameters, silent, exchange, timing.latency)
    return timing


def measure_beside(cpus: Sequence[object], processes: ProcessGroup) -> Timing:
    """Times an exchange of --overlap: between CPUs, with a copy from the accelerator and one back."""
    timing = measure(cpus, processes)
    seconds = []
    replica = jax.device_put(np.ones(timing.num_bytes // 4, np.float32))
    for _ in range(_REPEATS):
        began = time.perf_counter()
        replica = jax.block_until_ready(jax.device_put(np.array(replica)))
        seconds.append(time.perf_counter() - began)
    copy_seconds = max(processes.all_gather(statistics.median(seconds), "the copies to the host"))
    return timing._replace(exchange=timing.exchange + copy_seconds)


def _time_steps(
    placement: gj.Placement, num_parameters: int, processes: ProcessGroup
) -> tuple[float, float]:
    """Returns the seconds of a silent step and of an exchange; the same in all processes."""
    every_other_step = gj.pairing(placement.num_workers, p=1.0, period=2)
    optimizer = gj.decentralise(optax.sgd(0.1), gj.elastic_gossip(alpha=0.5), every_other_step)

    def step(params: Array, state: optax.OptState) -> tuple[Array, optax.OptState]:
        return gj.apply_gradients(optimizer, params, state, params)

    replica = np.random.default_rng(0).random(num_parameters, np.float32)  # a link may compress zeros
    params = placement.scatter(np.broadcast_to(replica, (placement.num_workers, num_parameters)))
    carry = params, placement.map(optimizer.init)(params)
    mapped_step = placement.map(step, donate_argnums=(0, 1))
    seconds = []
    for _ in range(2 * (1 + _REPEATS)):  # the first two steps compile and connect
        began = time.perf_counter()
        carry = jax.block_until_ready(mapped_step(*carry))
        seconds.append(time.perf_counter() - began)
    # After those two, silent steps and exchanges alternate.
    medians = [statistics.median(seconds[2::2]), statistics.median(seconds[3::2])]
    process_medians = processes.all_gather(medians, "the end of a measurement")
    slowest_silent = max(silent for silent, _ in process_medians)
    slowest_exchange = max(exchange for _, exchange in process_medians)
    return slowest_silent, slowest_exchange


def speeds(processes: ProcessGroup) -> list[float]:
    """Returns the FLOP/s of a device of each process, in the dtype that fine-tuning would take there.

    All devices work at once, as in training: they may share cores, and the slowest sets the pace.
    """
    side = _CPU_SIDE if jax.default_backend() == "cpu" else _ACCELERATOR_SIDE
    matrix = np.random.default_rng(0).random((side, side), np.float32).astype(compute_type("auto"))
    copies = [jax.device_put(matrix, device) for device in jax.local_devices()]
    jax.block_until_ready([copy @ copy for copy in copies])
    processes.barrier("the first matrix product")
    began = time.perf_counter()
    num_products = 0
    while not num_products or time.perf_counter() - began < _PRODUCT_SECONDS:
        jax.block_until_ready([copy @ copy for copy in copies])
        num_products += 1
    # A product of two square matrices takes 2 · side³ operations.
    return processes.all_gather(
        2 * side**3 * num_products / (time.perf_counter() - began), "the speeds"
    )
