"""Lets processes tell each other what their settings depend on, before they must agree on those."""

import contextlib
import time
from collections.abc import Mapping
from typing import Generic, NamedTuple, TypeVar

from jaxtyping import PyTree

from gossip_jax.cluster.messages import Data, Devices, Inventory, Refused
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.cluster.rendezvous import Rendezvous
from gossip_jax.cluster.secret import shared_secret
from gossip_jax.runner.util.cli import announce

_RETRY_INTERVAL = 0.5  # seconds

Report = TypeVar("Report", Devices, Data)


class Survey(NamedTuple, Generic[Report]):
    """What the other processes have said."""

    reports: Mapping[int, Report]  # by process
    settings: Mapping[str, PyTree] | None  # if a process has fixed them; then reports may be missing


def take(options: ProcessOptions, own: Report) -> Survey[Report]:
    """Waits for the reports of enough processes to start, or for the settings of their run.

    Raises:
      ValueError: the coordinator or a process did not answer within --join-timeout, or another
        process has the same ID.
      OSError: this process should start the coordinator, but the port is in use.
    """
    rendezvous, last_arrival = Rendezvous(options, shared_secret()), time.monotonic()
    known: dict[int, Report] = {}
    has_reported = False
    while True:
        inventory = _ask(rendezvous, own)
        if inventory.settings is not None:
            return Survey(known, inventory.settings)
        reports = {one.process: one for one in inventory.reports if isinstance(one, type(own))}
        if has_reported and reports.get(own.process, own) != own:
            raise ValueError(f"two processes have --process-id {own.process}")
        # The first answer may still hold the report of an earlier process with this ID.
        has_reported, reports[own.process] = bool(inventory.reports), own
        arrived, known = reports.keys() - known.keys(), known | reports
        missing = ", ".join(str(process) for process in options.expected if process not in known)
        if arrived and missing:
            last_arrival = time.monotonic()
            if own.process == min(known):
                announce(f"waiting for the {type(own).__name__.lower()} of --process-id {missing}")
        waited = time.monotonic() - last_arrival
        if not missing or (len(known) >= options.quorum and waited > options.peer_timeout):
            return Survey(known, None)
        if waited > options.join_timeout:
            raise ValueError(
                f"--process-id {missing} (of {options.num_processes} processes) did not connect within "
                f"--join-timeout {options.join_timeout:g} s"
            )
        time.sleep(_RETRY_INTERVAL)


def _ask(rendezvous: Rendezvous, own: Devices | Data) -> Inventory:
    with contextlib.closing(rendezvous.connect()) as connection:
        try:
            connection.send(own)
            answer = connection.receive_one()
        except OSError:  # the caller asks again
            return Inventory([], None)
    if isinstance(answer, Refused):
        raise ValueError(answer.reason)
    if not isinstance(answer, Inventory):
        raise ValueError(f"the coordinator at {rendezvous.address} runs a different version")
    return answer
