"""The messages between trainers, supervisors and the coordinator, and their encoding as JSON.

Each process of a run is a *supervisor* (S) with one child, its *trainer* (T). The *coordinator* (C)
tracks the supervisors. The trainers that run together are a *generation*. In a *survey*, processes
compare their devices or data before they agree on settings. Each message is a line of at most 256 KiB.

| when | messages |
| --- | --- |
| connecting | C: `Challenge`, S: `Response`, C: `Accepted`, S: `Hello`, C: `Start` or `Refused` |
| a survey | in place of `Hello`, S: `Report`, C: `Inventory` |
| always | `Heartbeat` between T, S and C; T: `Transferring`; C: `Notice` |
| training | T: `Interruptible`; at each barrier, T: `AtBarrier`, C: `Released` |
| restarting | T or S: `Crashed`, C: `Halt`, S: `Ready`, C: `Start` or `Refused` |
| leaving | S: `Leaving`, C: `Stop`, T: `AtBarrier`; C: `Refused` to those that leave, and `Halt` |
| ending | T: `Finished`; or T: `Failed`, C: `Abort` |
"""

import enum
import functools
import json
import operator
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from gossip_jax.runner.util.position import Position

PEER_LOST = 3
"""The exit code if the run stopped because another process failed or was lost."""

LEFT_BEHIND = 4
"""The exit code of a process that was evicted or lost the coordinator. The others may be continuing."""


HEARTBEAT_INTERVAL = 0.5
"""Seconds between two heartbeats."""

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Seconds = Annotated[float, msgspec.Meta(gt=0)]
_Port = Annotated[int, msgspec.Meta(gt=0, lt=2**16)]


class ProtocolError(ConnectionError):
    """The other end of a connection sent something that is not a valid message."""


class Cause(enum.IntEnum):
    """Why a generation ended. Of several causes the lowest is reported: the others follow from it."""

    LOST = 0  # a supervisor disconnected, or sent no heartbeat
    KILLED = 1  # a signal ended a trainer
    HUNG = 2  # a trainer sent no heartbeat, or missed a barrier
    ERROR = 3  # JAX's runtime failed, as it does when another trainer ends


class Route(NamedTuple):
    """The IP addresses of a connection between two machines, as one end sees them."""

    local: str
    remote: str


class Timeout(NamedTuple):
    """A limit on waiting."""

    seconds: _Seconds
    flag: str  # the command-line flag that raises the limit


class Message(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """A message; on the wire, the field `type` holds the name of its class."""


class Heartbeat(Message, frozen=True):
    """Sent twice per second in both directions of every connection."""


# Authentication


class Challenge(Message, frozen=True):
    """Coordinator to a new connection: the coordinator's nonce."""

    nonce: str


class Response(Message, frozen=True):
    """Supervisor to coordinator: the supervisor's nonce, and an HMAC of both nonces."""

    nonce: str
    proof: str


class Accepted(Message, frozen=True):
    """Coordinator to supervisor: the coordinator's HMAC of both nonces."""

    proof: str


# Before a run whose settings depend on each process's devices or data


class Report(Message, frozen=True):
    """Process to coordinator, in place of `Hello`: its answer to a survey."""

    process: _Count
    topic: str
    value: Any
    sender: str  # a random name, which distinguishes processes that were given the same ID


class Inventory(Message, frozen=True):
    """The answer to a `Report`, after which the coordinator closes the connection."""

    reports: list[Report]  # the recent reports, received before the one that is answered
    settings: dict[str, Any] | None  # the run's settings, if it has a member already


# From a supervisor to the coordinator


class Ready(Message, frozen=True):
    """The supervisor has no trainer and can start one."""

    snapshot: Position | None  # the position of the snapshot that it holds in memory
    port: _Port  # for the coordination service of `jax.distributed`


class Leaving(Message, frozen=True):
    """The process has received SIGTERM, and asks to leave the run. It replaces each heartbeat."""


class Hello(Message, frozen=True, kw_only=True):
    """The first message after authentication. It holds all that a restarted coordinator needs."""

    process: _Count
    num_processes: _Count
    min_processes: _Count  # how many may start without the others
    expected: list[_Count]  # the processes of its last generation; at first, all
    generation: _Count  # the last generation that it trained in; 0 for none
    name: str  # for messages to the user
    settings: dict[str, Any]  # must be equal in all processes
    proposal: str  # a directory for the run; the first process's proposal is given to all trainers
    on_lost: Literal["continue", "stop"]
    peer_timeout: _Seconds
    join_timeout: _Seconds
    host: str | None  # the address that --advertise-address names
    route: Route | None  # the route to the coordinator; None on the coordinator's machine
    trusts_network: bool  # whether the run may use public addresses
    gpu_pool: str | None  # equal in processes that must divide the same GPUs
    ready: Ready
    is_branch: bool = False  # whether it gives --init-from, which one process may do for all

    def __post_init__(self) -> None:
        if self.process >= self.num_processes:
            raise ValueError(f"there is no process {self.process} among {self.num_processes}")


# From a trainer, through its supervisor, to the coordinator


class AtBarrier(Message, frozen=True):
    """The trainer waits at a barrier."""

    number: _Count  # counts the barriers of this generation
    name: str
    value: Any  # its contribution to the all-gather
    timeout: Timeout  # limits the wait for the others after the first arrival
    next_timeout: Timeout  # limits the time until all pass the next barrier
    is_epoch_start: bool  # all have a snapshot here, so waiting processes may join


class Transferring(Message, frozen=True):
    """The trainer is sending or receiving data, so it is slow and not hung."""


class Finished(Message, frozen=True):
    """The trainer has ended its run in an orderly way."""

    exit_code: int
    result: str | None = None  # the training function's result, for the trainer's supervisor


class Failed(Message, frozen=True):
    """The trainer met an error that a restart would not cure, such as bad input."""

    reason: str


class Crashed(Message, frozen=True):
    """The trainer has ended unexpectedly, and should be restarted."""

    cause: Cause
    reason: str  # continues a sentence that begins with the process's name


# From a trainer to its supervisor


class Interruptible(Message, frozen=True):
    """From now on the trainer saves the run when it gets a signal."""

    resume_hint: str  # ends the supervisor's error messages


# From the coordinator to a supervisor


class Start(Message, frozen=True, kw_only=True):
    """Start the trainer of a new generation."""

    generation: _Count  # from 1
    processes: list[_Count]  # its members, in ascending order
    names: list[str]  # the members' names
    hosts: list[str]  # the IP addresses of the members
    joining: list[_Count]  # the members without a snapshot from the last generation
    has_trained: bool  # whether an earlier generation began an epoch
    proposal: str  # the directory that the first process proposed for the run
    port: _Port  # the port of JAX's coordination service, which the first member runs
    pool_rank: _Count  # the receiver's position among the processes that divide the same GPUs
    pool_size: _Count
    reason: str  # why there is a new generation
    with_coordinator: tuple[_Count, ...] = ()  # the members on the coordinator's machine
    is_branch: bool = False  # whether any process gave --init-from, even one that has left


class Released(Message, frozen=True):
    """All trainers have reached a barrier. The supervisor forwards this to its trainer."""

    number: _Count
    values: list[Any]  # one for each member, in ascending order


class Halt(Message, frozen=True):
    """Kill the trainer and answer with `Ready`."""


class Stop(Message, frozen=True):
    """The answer to `Leaving`: the trainers save and stop. The supervisor forwards this."""


class Notice(Message, frozen=True):
    """Print this line."""

    text: str


class Refused(Message, frozen=True):
    """This process cannot join the run, or the run continues without it."""

    reason: str


class Abort(Message, frozen=True):
    """The run has failed, and all processes exit."""

    reason: str
    saves: bool = True  # whether each first saves its snapshot


_ANY_MESSAGE = functools.reduce(operator.or_, Message.__subclasses__())  # the union of all of them


def encode(message: Message) -> bytes:
    """Returns one line of JSON, without a newline."""
    # Unlike msgspec's encoder, Python's preserves infinity and paths that are not valid UTF-8.
    return json.dumps(msgspec.to_builtins(message)).encode()


def decode(line: bytes) -> Message:
    """Parses and validates what `encode` returned.

    Raises:
      ProtocolError: the line is not JSON, or a field is missing, unknown or invalid.
    """
    try:
        return msgspec.convert(json.loads(line), _ANY_MESSAGE)
    except (ValueError, msgspec.ValidationError, RecursionError) as error:
        raise ProtocolError("it sent an invalid message") from error
