"""The flags with which the processes that are left start again."""

import dataclasses
import shlex
from collections.abc import Mapping

from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.runner.util.address import Address
from gossip_jax.runner.util.spelling import flag


def flags(options: ProcessOptions, hosts: Mapping[int, str], has_coordinator: bool = True) -> str:
    """Returns this process's flags for a run of some of the processes.

    Args:
      options: those with which this process was started.
      hosts: the address of each process that takes part, by its ID.
      has_coordinator: False if the coordinator's machine is lost.
    """
    assert options.num_processes is not None
    without = tuple(process for process in range(options.num_processes) if process not in hosts)
    changed = dataclasses.replace(options, without=without, min_processes=None)
    if not has_coordinator or without[:1] == (0,):  # the first process starts a coordinator
        port = Address.parse(options.coordinator or "").port
        changed = dataclasses.replace(changed, coordinator=str(Address(hosts[min(hosts)], port)))
    words = []
    for field in dataclasses.fields(changed):
        if (value := getattr(changed, field.name)) != field.default:
            values = value if isinstance(value, tuple) else () if value is True else (value,)
            words += [
                flag(field.name),
                *(f"{one:g}" if type(one) is float else str(one) for one in values),
            ]
    return shlex.join(words)
