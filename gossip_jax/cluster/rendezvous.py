"""Connects a supervisor to the coordinator, which process 0 starts if none is running.

Before that, the processes may take a *survey*: through the coordinator, each learns a value of all the
others, such as their devices.
"""

import contextlib
import os
import secrets
import signal
import socket
import time
from typing import Any

import msgspec

from gossip_jax.cluster.authentication import authenticate, shared_secret
from gossip_jax.cluster.connection import Connection
from gossip_jax.cluster.coordinator import serve
from gossip_jax.cluster.messages import Inventory, Refused, Report
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.runner.util.address import (
    Address,
    is_local,
    listen,
    listening_addresses,
    require_private,
    resolve,
)
from gossip_jax.runner.util.interrupts import stop_signals
from gossip_jax.runner.util.messages import announce
from gossip_jax.runner.util.snapshots import SnapshotStore

_SURVEY_INTERVAL = 0.5  # seconds
_RETRY_INTERVAL = 0.2  # seconds
_NOTICE_DELAY = 1.5  # seconds of waiting before the user is told


_served: dict[Address, Address] = {}
"""The local address of each coordinator that this process has started, by the address that was given.

The given name may not lead back to this host. A survey may start the coordinator before the supervisor
exists, so the addresses belong to the module.
"""


class Rendezvous:
    """Makes a supervisor's connections to the coordinator: the first one, and those after a loss."""

    def __init__(self, options: ProcessOptions, secret: bytes, snapshots: SnapshotStore | None = None):
        """Takes the supervisor's `snapshots`, so that a forked coordinator can close its copy."""
        self.address = Address.parse(options.coordinator or "")
        self._options = options
        self._secret = secret
        self._snapshots = snapshots
        # The first process starts a coordinator, unless it has found one that another process started.
        self._may_serve = options.process_id == options.expected[0]

    def connect(self) -> Connection:
        """Returns an authenticated connection, and retries until the coordinator answers.

        If none is running, the first of the expected processes starts one.

        Raises:
          ValueError: no coordinator answered within --join-timeout, it has a different secret, or
            either end has a public address that is not trusted.
          OSError: this process should start the coordinator, but the port is in use.
        """
        options = self._options
        address = _served.get(self.address, self.address)
        began = time.monotonic()
        has_announced = False
        # A coordinator on another host may be about to start. But the name of a service may also lead
        # back to this host, so process 0 does not wait for long.
        is_remote = not (self.address in _served or is_local(address.host))
        seconds_before_serving = min(options.peer_timeout, options.join_timeout) if is_remote else 0.0
        while True:
            try:
                connection = self._connect_once(address)
            except OSError as error:
                seconds_waited = time.monotonic() - began
                is_absent = (
                    isinstance(error, ConnectionRefusedError)
                    and seconds_waited >= seconds_before_serving
                )
                if is_absent and self._may_serve:
                    self._fork_coordinator()
                    address = _served[self.address]
                    continue
                # A machine that runs no coordinator yet refuses; a firewall usually stays silent.
                is_blocked = not isinstance(error, ConnectionError)
                if is_blocked:
                    question = (
                        f"Is that the right address, and does its firewall admit port {address.port}?"
                    )
                else:
                    question = "Is process 0 running there?"
                if seconds_waited > options.join_timeout:
                    raise ValueError(
                        f"no answer from --coordinator {self.address} for {options.join_timeout:g} s: "
                        f"{error.strerror or error}. {question}"
                    ) from error
                if seconds_waited > _NOTICE_DELAY and not has_announced:
                    why = f": {error.strerror or error}. {question}" if is_blocked else ""
                    announce(f"waiting for the coordinator at {self.address}{why}")
                    has_announced = True
                time.sleep(_RETRY_INTERVAL)
            else:
                self._may_serve = self.address in _served
                return connection

    def _connect_once(self, address: Address) -> Connection:
        connection = Connection(self._open(address), self._options.peer_timeout)
        try:
            if not self._options.trust_network:
                route = connection.route
                if route:
                    require_private("this process", [route.local])
            authenticate(connection, self._secret)
        except BaseException:
            connection.close()
            raise
        return connection

    def _open(self, address: Address) -> socket.socket:
        """Tries the host's usable IP addresses in order, and connects to the first that answers."""
        *others, last = resolve(address.host, self._options.trust_network)
        for host in others:
            with contextlib.suppress(OSError):
                return socket.create_connection((host, address.port), self._options.peer_timeout)
        return socket.create_connection((last, address.port), self._options.peer_timeout)

    def _fork_coordinator(self) -> None:
        """Starts the coordinator as a daemon, which outlives this process."""
        options = self._options
        addresses = listening_addresses(self.address, options.trust_network)
        listeners = [listen(address) for address in addresses]
        pid = os.fork()
        if pid:
            for listener in listeners:
                listener.close()
            _served[self.address] = Address(addresses[0].host or "localhost", addresses[0].port)
            return
        try:
            os.setsid()
            if self._snapshots is not None:
                self._snapshots.close()
            for number in stop_signals():
                signal.signal(number, signal.SIG_IGN)
            null = os.open(os.devnull, os.O_RDWR)
            # Whoever reads the supervisor's output must not wait for the daemon. So the daemon's stdin,
            # stdout and stderr (descriptors 0 to 2) go to the null device.
            for stream in range(3):
                os.dup2(null, stream)
            serve(
                listeners, self._secret, options.join_timeout, options.trust_network, options.process_id
            )
        finally:
            os._exit(0)


def survey[Value](
    options: ProcessOptions, topic: str, value: Value
) -> tuple[dict[int, Value], dict[str, Any] | None]:
    """Exchanges a value that the settings depend on, before the processes must agree on the settings.

    Args:
      options: checked options, with an explicit coordinator.
      topic: names the survey, also in messages to the user.
      value: this process's value.

    Returns:
      A pair `(values, settings)`. Normally `values` holds the values of enough processes to start, by
      ID, and `settings` is None. If the run has begun without this process, `values` holds those that
      are known so far, and `settings` holds the settings of that run.

    Raises:
      ValueError: the coordinator or a process did not answer within --join-timeout, or another
        process has the same ID.
      OSError: this process should start the coordinator, but the port is in use.
    """
    rendezvous = Rendezvous(options, shared_secret())
    last_arrival = time.monotonic()
    process = options.process_id or 0
    report = Report(process, topic, value, secrets.token_hex(8))
    values: dict[int, Value] = {}
    has_reported = False
    while True:
        inventory = _ask(rendezvous, report)
        if inventory.settings is not None:
            return values, inventory.settings
        reports = {other.process: other for other in inventory.reports if other.topic == topic}
        if has_reported and process in reports and reports[process].sender != report.sender:
            raise ValueError(f"two processes have --process-id {process}")
        # The first answer may still hold the report of an earlier process with this ID, so the check
        # above waits until this process's report has replaced it. Only an answer with reports proves
        # that the report arrived, since `_ask` returns an empty one if the connection fails.
        has_reported = bool(inventory.reports)
        reports[process] = report
        arrived = reports.keys() - values.keys()
        for other in reports.values():
            values[other.process] = msgspec.convert(other.value, type(value))
        missing_ids = ", ".join(
            str(expected) for expected in options.expected if expected not in values
        )
        if arrived and missing_ids:
            last_arrival = time.monotonic()
            if process == min(values):
                announce(f"waiting for the {topic} of --process-id {missing_ids}")
        seconds_waited = time.monotonic() - last_arrival
        if not missing_ids or (len(values) >= options.quorum and seconds_waited > options.peer_timeout):
            return values, None
        if seconds_waited > options.join_timeout:
            raise ValueError(
                f"--process-id {missing_ids} (of {options.num_processes} processes) did not connect "
                f"within --join-timeout {options.join_timeout:g} s"
            )
        time.sleep(_SURVEY_INTERVAL)


def _ask(rendezvous: Rendezvous, report: Report) -> Inventory:
    """Sends a report over a new connection. Returns the answer, or an empty one if that is lost."""
    with contextlib.closing(rendezvous.connect()) as connection:
        try:
            connection.send(report)
            answer = connection.receive_one()
        except OSError:  # the caller asks again
            return Inventory([], None)
    if isinstance(answer, Refused):
        raise ValueError(answer.reason)
    if not isinstance(answer, Inventory):
        raise ValueError(f"the coordinator at {rendezvous.address} runs a different version")
    return answer
