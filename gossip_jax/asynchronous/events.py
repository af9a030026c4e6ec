"""The event log: what each peer did, and after which of its steps."""

import collections
import dataclasses
import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

Kind = Literal["join", "step", "snapshot", "apply", "serve", "fetch", "refusal", "failure", "leave"]


@dataclasses.dataclass(frozen=True)
class Event:
    """One entry of a peer's log.

    Attributes:
      kind: "snapshot" and "apply" are the start and the end of one side of an exchange. "serve" is the
        snapshot that a new or stale peer asked for, and "fetch" its arrival. "step" marks progress, at
        most ten times per second. The others are "join", "leave", "refusal" and "failure".
      peer: the name of the peer that logged the event.
      step: the number of steps that this peer had made.
      time: seconds since the Unix epoch, by this peer's clock.
      exchange: the ID of the exchange, which both sides share.
      partner: the name of the other side.
      reason: the cause of a refusal or failure.
    """

    kind: Kind
    peer: str
    step: int
    time: float
    exchange: str | None = None
    partner: str | None = None
    reason: str | None = None


_LINE_START = b'{"kind"'  # how every event's line begins


class EventFile:
    """A `log` for `Group.join` that appends events to a JSON Lines file.

    The peers of one machine may share a file. A process that is killed loses no event.
    """

    def __init__(self, path: str | os.PathLike[str]):
        """Creates the file if it does not exist, and removes a last event that was cut short."""
        self.path = Path(path)
        with self.path.open("ab+") as file:
            file.seek(max(file.tell() - 1, 0))
            if file.read() not in (b"", b"\n"):
                file.seek(0)
                _, _, last_line = file.read().rpartition(b"\n")
                # The line may have been cut even within `_LINE_START`.
                is_cut_event = _LINE_START.startswith(last_line[: len(_LINE_START)])
                if is_cut_event:
                    file.truncate(file.tell() - len(last_line))
                else:  # the user wrote this line, so it stays
                    file.write(b"\n")

    def __call__(self, event: Event) -> None:
        """Appends one event."""
        fields = {name: value for name, value in vars(event).items() if value is not None}
        with self.path.open("ab", buffering=0) as file:
            file.write(json.dumps(fields).encode() + b"\n")


def read_events(*paths: str | os.PathLike[str]) -> list[Event]:
    """Reads files written by `EventFile`, ignoring a last line that was cut short.

    Raises:
      ValueError: a line is not an event.
    """
    events = []
    for path in paths:
        lines = Path(path).read_bytes().splitlines(keepends=True)
        for number, line in enumerate(lines, start=1):
            try:
                if line.strip():
                    events.append(Event(**json.loads(line)))
            except (TypeError, ValueError) as error:
                if line.endswith(b"\n"):
                    raise ValueError(f"{path}, line {number}: not an event ({error})") from None
    return events


def one_sided_exchanges(events: Iterable[Event]) -> list[Event]:
    """Returns the "apply" events without a counterpart: each shifted the sum of the replicas."""
    applied = [event for event in events if event.kind == "apply"]
    sides_by_exchange = collections.Counter(event.exchange for event in applied)
    return [event for event in applied if sides_by_exchange[event.exchange] == 1]
