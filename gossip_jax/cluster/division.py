"""Divides a run's workers among processes that may have different numbers of devices."""

import os
from collections.abc import Mapping
from typing import NamedTuple

from gossip_jax.cluster import hardware, rendezvous
from gossip_jax.cluster.options import ProcessOptions

SETTING = "workers_per_process"
"""The key of the worker counts in the settings that all processes must agree on."""


class Devices(NamedTuple):
    """The devices that a process sees."""

    number: int
    gpu_pool: str | None  # equal in processes that must divide the same GPUs


def of_workers(options: ProcessOptions, num_workers: int, devices_per_worker: int) -> tuple[int, ...]:
    """Returns the number of workers of each process: equal if possible, or else by their devices.

    Raises:
      ValueError: neither is possible, or the coordinator or a process did not answer in time.
    """
    num_processes = options.num_processes or 1
    if num_workers % num_processes == 0:
        return (num_workers // num_processes,) * num_processes
    other_multiple = ""
    if num_workers > num_processes:
        capacities = by_devices(options, devices_per_worker)
        total_capacity = sum(capacities)
        if capacities and num_workers % total_capacity == 0:
            return tuple(capacity * num_workers // total_capacity for capacity in capacities)
        if len(set(capacities)) > 1:
            other_multiple = f", or of {total_capacity} to use all devices"
    raise ValueError(
        f"without --workers-per-process, --workers must be a multiple of --num-processes"
        f"{other_multiple}; got {num_workers} for {num_processes} processes"
    )


def by_devices(options: ProcessOptions, devices_per_worker: int) -> tuple[int, ...]:
    """Waits for the other processes, and returns how many workers fill the devices of each.

    A process that joins a run gets the numbers of that run.

    Raises:
      ValueError: the coordinator or a process did not answer within --join-timeout.
      OSError: this process should start the coordinator, but the port is in use.
    """
    platform, num_devices = hardware.probe()
    pool = None
    if platform == "gpu":
        pool = hardware.pool_to_divide()
        chosen_ids = os.environ.get(hardware.LOCAL_DEVICES_VARIABLE)
        if chosen_ids:
            num_devices = len(chosen_ids.split(","))
    devices = Devices(num_devices, pool.key if pool else None)
    devices_by_process, settings = rendezvous.survey(options, "devices", devices)
    if settings and SETTING in settings:
        return tuple(settings[SETTING])
    devices_by_process[options.process_id or 0] = devices
    return fill(devices_by_process, options.num_processes or 1, devices_per_worker)


def fill(known: Mapping[int, Devices], num_processes: int, devices_per_worker: int) -> tuple[int, ...]:
    """Returns how many workers fill each process's devices.

    A process that is not in `known` gets as many as the known process with the fewest.
    """
    pools = [devices.gpu_pool for devices in known.values()]
    counts = {}
    for process, devices in known.items():
        num_sharing_processes = pools.count(devices.gpu_pool) if devices.gpu_pool else 1
        counts[process] = max(devices.number // num_sharing_processes // devices_per_worker, 1)
    return tuple(counts.get(process, min(counts.values())) for process in range(num_processes))
