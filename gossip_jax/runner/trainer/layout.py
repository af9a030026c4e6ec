"""Says which devices a run has, and how its workers lie on them."""

import collections
from collections.abc import Sequence
from typing import Any

import jax

import gossip_jax as gj


def describe(placement: gj.Placement) -> str:
    """Returns a line such as "devices: 4 x NVIDIA L4; 8 workers, 2 on each device"."""
    devices, groups = jax.devices(), len(placement.devices)
    used = groups if placement.mesh is None else placement.mesh.size
    workers = f"{placement.num_workers} worker{'s' * (placement.num_workers > 1)}"
    if used == 1:
        workers += " on it" if len(devices) == 1 else " on one device"
    elif used == groups:
        workers += f", {placement.workers_per_device} on each device"
    else:
        workers += f", each sharded over {used // groups} devices"
    line = f"devices: {name_devices(devices)}; {workers}"
    if used < len(devices) and devices[0].platform != "cpu":  # CPU devices share the same cores
        line += f"; {len(devices) - used} idle (see --workers auto)"
    return line


def name_devices(devices: Sequence[Any]) -> str:
    """Returns the number of devices of each kind, and of their processes if there are several."""
    kinds = collections.Counter(device.device_kind for device in devices)
    processes = len({device.process_index for device in devices})
    named = " and ".join(f"{count} x {kind}" for kind, count in kinds.items())
    return named if processes == 1 else f"{named} in {processes} processes"
