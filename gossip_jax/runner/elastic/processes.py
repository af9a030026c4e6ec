"""Several processes that train as one, on JAX's distributed runtime.

This is what their programs see of each other. Each has a keeper (`keeper.py`), which begins it anew
where another process is lost.
"""

import contextlib
import dataclasses
import hashlib
import json
import os
import signal
import socket
import sys
import time
import traceback
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Literal, NoReturn

import jax
import jaxlib.version
import numpy as np
from jax.experimental import multihost_utils

from gossip_jax import checks
from gossip_jax.runner.elastic import gloo
from gossip_jax.runner.elastic.heartbeat import Lifeline
from gossip_jax.runner.elastic.secret import VARIABLE, shared_secret
from gossip_jax.runner.elastic.supervisor import Address, Generation, Keeper, free_port
from gossip_jax.runner.util.cli import Outlived, flag
from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.interrupts import Stopped

_AUTO = "auto"
_LONGEST = 512  # bytes of an address
_SLOWEST = 10  # times as long as the others, or before, something may take
_HANDOVER = 120.0  # seconds: a file system may hold the lock of a machine that is gone for 90
_LATE = 3  # times --peer-timeout that others wait before an epoch

OWN_GPUS = "JAX_LOCAL_DEVICE_IDS"
"""The variable of the environment by which `jax.distributed` knows a process's GPUs, of its host's."""


class DisagreementError(ValueError):
    """Processes would train with other rounds than each other."""


@dataclasses.dataclass(frozen=True)
class Processes:
    """Which of several processes this is."""

    coordinator: str | None = None
    """HOST:PORT of process 0, if several processes train as one, or of a coordinator that runs alone
    (gossip-jax launch --coordinator-only). With "auto", JAX finds out which process this is: under
    SLURM, Open MPI and Kubernetes, and on TPU pods."""

    num_processes: int | None = None
    """How many processes there are. You start each one yourself, with the same settings."""

    process_id: int | None = None
    """Which one this is, from 0."""

    min_processes: int | None = None
    """Begin with this many processes, once no other has come for --peer-timeout seconds. The others can
    join at any later epoch. Where not given, the run waits for all."""

    on_lost: Literal["continue", "stop"] = "continue"
    """Where a process is lost: the others go on without its workers, from the last epoch's end, which
    they have in memory; or all stop. With a protocol that needs all workers, they stop."""

    peer_timeout: float = 20.0
    """Seconds without a sign of life after which a process counts as lost. Before an epoch, the others
    wait three times as long for a process that is alive, but late."""

    progress_timeout: float = 3600.0
    """Seconds that the first epoch may take before the processes count as hung. A later one may take
    ten times as long as the longest before it, and at least --join-timeout."""

    join_timeout: float = 300.0
    """Seconds to wait for the other processes at the start, and for a coordinator that is lost. An
    epoch always has at least as long: the first in which workers talk can take much longer."""

    def checked(self) -> "Processes":
        """These; ValueError where they contradict each other or are out of range."""
        for name in ("peer_timeout", "progress_timeout", "join_timeout"):
            if not 1 <= getattr(self, name) <= 1e6:
                raise ValueError(
                    f"train: {flag(name)} must be 1 to 1e6 seconds; got {getattr(self, name)}"
                )
        numbered = {"--num-processes": self.num_processes, "--process-id": self.process_id}
        missing = [name for name, value in numbered.items() if value is None]
        numbered["--min-processes"] = self.min_processes
        given = [name for name, value in numbered.items() if value is not None]
        if self.coordinator in (None, _AUTO):
            if given:
                if self.coordinator is None:
                    raise ValueError(f"train: {given[0]} needs --coordinator HOST:PORT")
                raise ValueError(f"train: {given[0]} must be left out with --coordinator {_AUTO}")
            return self
        if missing:
            raise ValueError(f"train: --coordinator {self.coordinator} needs {' and '.join(missing)}")
        Address.parse(self.coordinator or "")
        num_processes = checks.at_least_one("train", "--num-processes", self.num_processes)
        if not 0 <= (self.process_id or 0) < num_processes:
            raise ValueError(
                f"train: --process-id must be 0 to {num_processes - 1}, since there are "
                f"{num_processes} processes; got {self.process_id}"
            )
        if not 1 <= self.least <= num_processes:
            raise ValueError(
                f"train: --min-processes must be 1 to {num_processes}, since there are {num_processes} "
                f"processes; got {self.min_processes}"
            )
        return self

    @property
    def least(self) -> int:
        """How many are enough to begin."""
        return (self.num_processes or 1) if self.min_processes is None else self.min_processes

    @property
    def are_several(self) -> bool:
        """Whether there is more than this one."""
        return self.coordinator is not None

    def for_protocol(self, name: str, may_miss_workers: bool) -> "Processes":
        """These, which stop where one is lost if the protocol cannot go on; that is said.

        Raises:
          ValueError: they may not begin without one then.
        """
        goes_on = self.on_lost == "continue" and may_miss_workers
        if not goes_on and self.min_processes not in (None, self.num_processes):
            where = name if self.on_lost == "continue" else "--on-lost stop"
            raise ValueError(
                f"train: --min-processes is not for {where}, where none may be missing; leave it out"
            )
        if not self.are_several or self.on_lost == "stop" or goes_on:
            return self
        if not self.process_id:
            _say(f"{name} cannot go on without a worker: where a process is lost, the others stop")
        return dataclasses.replace(self, on_lost="stop")

    def share_of(self, num_workers: int) -> int:
        """How many of the workers are in each process.

        Raises:
          ValueError: they cannot be shared equally.
        """
        num_processes = self.num_processes or 1
        if num_workers % num_processes:
            raise ValueError(
                f"train: the workers are shared equally among the processes, so --workers must be a "
                f"multiple of --num-processes; got {num_workers} for {num_processes} processes"
            )
        return num_workers // num_processes


def is_first() -> bool:
    """Whether this process is the one that writes files and prints; the only one is."""
    return jax.process_index() == 0


def require_one_cpu_device() -> None:
    """Raises ValueError where one of several processes has several CPU devices.

    Jax 0.10 then hangs: collectives of one process's devices wait for each other.
    """
    if jax.process_count() > 1 and jax.default_backend() == "cpu" and jax.local_device_count() > 1:
        raise ValueError(
            f"train: on CPU, each of several processes has one device, with all its workers; this one "
            f"has {jax.local_device_count()}: take the number out of JAX_NUM_CPU_DEVICES or XLA_FLAGS"
        )


def from_first(text: str, what: str) -> str:
    """A text of the first process, of up to 4,096 bytes, in every one, once all have come to `what`.

    Where some have just come to a run that goes on, it is of the first of the others.
    """
    if _all is None:
        return text
    here = _all.generation
    brought = _all.meet(what, text if here.process == here.first else None)
    return str(brought[here.processes.index(here.first)])


def most(number: int, what: str) -> int:
    """The largest of the numbers that the processes call it with, once all have come to `what`."""
    return number if _all is None else max(_all.meet(what, number))


def wait_for_all(what: str) -> None:
    """Until all processes have come to `what`, which may take one of them as long as an epoch."""
    if _all is not None:
        _all.meet(what, patience=_all.processes.progress_timeout)


def on_a_loss(how_to_go_on: str) -> None:
    """Has the message that ends the run, where another process is lost, end with how to go on."""
    if _all is not None:
        _all.lifeline.tell(how_to_go_on=how_to_go_on)


def generation() -> Generation | None:
    """Of several processes that go on where one is lost: with whom this one trains, and from where."""
    return _all.generation if _all is not None and _all.processes.on_lost == "continue" else None


def in_memory() -> Generation | None:
    """The generation, where its processes hold an epoch to go on from; None at the start of a run."""
    own = generation()
    return None if own is None or own.epoch is None else own


def has_begun() -> bool:
    """Whether an epoch was begun before this generation, if only by processes that are lost."""
    return _all is not None and _all.generation.has_begun


def has_gone_on() -> bool:
    """Whether a process was lost, or came, since the run began."""
    return _all is not None and _all.generation.number > 1


def handover() -> float | None:
    """Seconds that one that was lost has to let go of the run's files; None where none was.

    The others wait for longer.
    """
    return min(_HANDOVER, _all.processes.join_timeout / 2) if _all and has_gone_on() else None


def workers_there(num_workers: int) -> list[int]:
    """Those of the processes that there are: all of them, unless one is lost."""
    if _all is None:
        return list(range(num_workers))
    share = _all.processes.share_of(num_workers)
    return [process * share + i for process in _all.generation.processes for i in range(share)]


@contextmanager
def together(program: jax.stages.Compiled, decides: Any, what: str) -> Iterator[None]:
    """What is run in here, all processes begin at once, and of one mind.

    Args:
      program: the one that is run.
      decides: a pytree of arrays of this process, on which it depends who talks to whom.
      what: what it is, as messages call it.

    Raises:
      DisagreementError: another process holds another `decides`: both would wait for ever.
    """
    if _all is None:
        yield
        return
    _all.longest = _all.took.get(program, 0.0)
    own = hashlib.sha256(b"".join(np.asarray(leaf).tobytes() for leaf in jax.tree.leaves(decides)))
    # What this epoch begins with has been noted: others may join now.
    found = _all.meet(what, own.hexdigest(), limit=_all.longest_wait(), is_boundary=True)
    if len(set(found)) > 1:
        names = _all.generation.names
        others = [names[i] for i, hash in enumerate(found) if hash != found[0]]
        first = f"process {_all.generation.processes[0]}"
        raise DisagreementError(f"{', '.join(others)} drew other rounds than {first} for {what}")
    before = time.monotonic()
    yield
    _all.longest = _all.took[program] = max(_all.longest, time.monotonic() - before)
    _all.meet(f"the end of {what}", patience=_all.longest_wait())


class _All:
    """All processes, as one of them sees them."""

    def __init__(self, generation: Generation, lifeline: Lifeline, processes: Processes):
        self.generation, self.lifeline, self.processes = generation, lifeline, processes
        self.took: dict[Any, float] = {}  # the longest time, in seconds, by program
        self.longest = 0.0  # that of the last one

    def meet(
        self,
        what: str,
        brings: Any = None,
        patience: float | None = None,
        limit: float | None = None,
        is_boundary: bool = False,
    ) -> list[Any]:
        """As `Lifeline.meet`; to the next meeting --progress-timeout, where no limit is given."""
        if patience is None:  # at first some read and compile for longer than others
            timeout = self.processes.peer_timeout
            patience = _LATE * timeout if self.longest else max(self.processes.join_timeout, timeout)
        limit = self.processes.progress_timeout if limit is None else limit
        return self.lifeline.meet(what, brings, patience, limit, is_boundary)

    def longest_wait(self) -> float:
        """For something done together, by the longest that it has taken."""
        if not self.longest:
            return self.processes.progress_timeout
        # The first epoch in which workers talk, over slow links, takes much longer than those before.
        at_least = max(self.processes.join_timeout, self.processes.peer_timeout)
        return max(at_least, _SLOWEST * self.longest)


_all: _All | None = None


@contextmanager
def joined(processes: Processes, settings: Mapping[str, Any], proposes: str = "") -> Iterator[str]:
    """Has several processes be one JAX system; where there is one only, does nothing.

    What is run in here is run by a child of this process, and by another one, from here on, where a
    process is lost and the others are to go on. This process is then their keeper. A child that ends
    with an exception tells the others, and these end too.

    Args:
      processes: which one this is. Call it before the first use of JAX's devices.
      settings: what must be the same in all of them.
      proposes: a text.

    Yields:
      What the first process proposed at the start: the same in all, and after a loss.

    Raises:
      ValueError: another process did not come, or has other settings.
      OSError: the coordinator's port is in use.
      SystemExit: in the keeper, at the end, with the exit code of its last child.
    """
    global _all
    if processes.coordinator is None:
        yield proposes
        return
    generation = _keeper(processes, json.loads(json.dumps(settings, default=str)), proposes).keep()
    lifeline = Lifeline(generation.keeper)
    _all = _All(generation, lifeline, processes)
    try:
        _initialize(generation, processes)
        contact = gloo.contact() if jax.default_backend() == "cpu" else lambda: None
        _all.meet("the start")
        contact()
        yield generation.agreed
    except BaseException as error:
        # What stops a run is agreed on: all end in the same way, once the last file is written.
        stopped = error.__context__
        if not isinstance(stopped, Stopped):
            _fail(lifeline, error)
        _leave(lifeline, processes, stopped.exit_code)
        raise
    finally:
        _all = None
    _leave(lifeline, processes)


def _keeper(processes: Processes, settings: Mapping[str, Any], proposes: str) -> Keeper:
    hello = {
        "process": processes.process_id,
        "of": processes.num_processes,
        "least": processes.least,
        "name": f"process {processes.process_id} (host {socket.gethostname()}, PID {os.getpid()})",
        "settings": settings,
        "proposes": proposes,
        "on_lost": processes.on_lost,
        "peer_timeout": processes.peer_timeout,
        "join_timeout": processes.join_timeout,
    }
    return Keeper(Address.parse(processes.coordinator or ""), shared_secret(), hello, _say)


def _initialize(generation: Generation, processes: Processes) -> None:
    on_terminate = signal.getsignal(signal.SIGTERM)
    jax.distributed.initialize(
        str(generation.address),
        len(generation.processes),
        generation.processes.index(generation.process),
        cluster_detection_method="deactivate",
        initialization_timeout=int(processes.join_timeout),
        # The coordinator sees a loss before JAX does, which would abort this program.
        heartbeat_timeout_seconds=int(2 * processes.peer_timeout) + 10,
    )
    # JAX's runtime has taken SIGTERM for a notice of preemption, after which it goes on.
    signal.signal(signal.SIGTERM, on_terminate or signal.SIG_DFL)
    # On CPU these versions may wait for ever for other processes in a program from JAX's cache. On GPUs
    # who compiles waits for all others to do so, and only what lies beside the secret is surely shared.
    is_shared = not {VARIABLE, "JAX_COMPILATION_CACHE_DIR"} & os.environ.keys()
    waits = {"cpu": jaxlib.version.__version_info__ >= (0, 11), "gpu": not is_shared}
    if waits.get(jax.default_backend()):
        jax.config.update("jax_enable_compilation_cache", False)


def detected(processes: Processes) -> Processes:
    """These, with --coordinator auto as JAX finds them out.

    It does so in a child: there is to be no JAX backend in a keeper. Which GPUs of its host are this
    process's own, the programs learn from the environment.

    Raises:
      ValueError: there is no cluster here, or not all processes came.
    """
    if processes.coordinator != _AUTO:
        return processes
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "")
    if visible and ("SLURM_GPUS_PER_TASK" in os.environ or "," not in visible):  # it sees no others
        os.environ.setdefault(OWN_GPUS, ",".join(map(str, range(1 + visible.count(",")))))
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        os.close(reader)
        try:
            jax.distributed.initialize(initialization_timeout=int(processes.join_timeout))
            found = {"coordinator": _address_of_first(), "process_id": jax.process_index()}
            found["num_processes"] = jax.process_count()
            if jax.default_backend() == "tpu":  # a slice does not start without all of its hosts
                found["on_lost"] = "stop"
            if jax.default_backend() == "gpu" and _shares_host():
                own = [str(device.local_hardware_id) for device in jax.local_devices()]
                found[OWN_GPUS] = ",".join(own)
            jax.distributed.shutdown()
        except BaseException as error:  # nothing may lead out of here: this is no program
            found = {"error": brief(error)}
        os.write(writer, json.dumps(found).encode())
        os._exit(0)
    os.close(writer)
    with open(reader, "rb") as answer:
        found = json.loads(answer.read() or b"{}")
    os.waitpid(child, 0)
    if not found:  # JAX's runtime has ended it
        raise ValueError(
            f"train: --coordinator auto: not all processes were there within --join-timeout "
            f"{processes.join_timeout:g} s. One that comes back to a run needs the --coordinator "
            f"HOST:PORT that process 0 printed, with --num-processes and --process-id"
        )
    if "error" in found:
        raise ValueError(
            f"train: --coordinator auto found no cluster here, such as SLURM, Open MPI, Kubernetes "
            f"or a TPU pod ({found['error']}); give --coordinator HOST:PORT of process 0, "
            f"with --num-processes and --process-id"
        )
    if not found["process_id"] and found.get("on_lost", processes.on_lost) == "continue":
        flags = f"--coordinator {found['coordinator']} --num-processes {found['num_processes']}"
        of_host = f", and its GPUs in {OWN_GPUS}" if OWN_GPUS in found else ""
        _say(
            f"a process that is lost can come back with {flags} --process-id I instead of auto{of_host}"
        )
    if OWN_GPUS in found:
        os.environ[OWN_GPUS] = found.pop(OWN_GPUS)
    return dataclasses.replace(processes, **found)


def _shares_host() -> bool:
    """Whether another process is on the same host as this one."""
    own = np.uint32(zlib.crc32(socket.gethostname().encode()))
    return int((np.atleast_1d(multihost_utils.process_allgather(own)) == own).sum()) > 1


def _address_of_first() -> str:
    """Where the others find process 0, by the name of its host."""
    # A pod finds another one only by a name that has its service in it.
    is_pod = "KUBERNETES_SERVICE_HOST" in os.environ
    own = str(Address((socket.getfqdn if is_pod else socket.gethostname)(), free_port())).encode()
    padded = np.frombuffer(own.ljust(_LONGEST, b"\0"), np.uint8)
    return bytes(multihost_utils.broadcast_one_to_all(padded)).rstrip(b"\0").decode()


def _say(text: str) -> None:
    print(text, file=Outlived(sys.stdout), flush=True)


def _leave(lifeline: Lifeline, processes: Processes, code: int = 0) -> None:
    # The first one writes the last files, which may take it longer than the others wait in JAX.
    lifeline.meet("the end", patience=(limit := processes.progress_timeout), limit=limit)
    jax.distributed.shutdown()
    lifeline.leave(left=code)


def _fail(lifeline: Lifeline, error: BaseException) -> NoReturn:
    """Ends this program as the exception would, but without waiting for the others."""
    code = 1
    if isinstance(error, SystemExit):
        code = error.code if isinstance(error.code, int) else code
    elif isinstance(error, jax.errors.JaxRuntimeError) or any(
        sign in str(error) for sign in ("Gloo", "UNAVAILABLE: ")
    ):
        # As where another process is lost. If none is, all begin once more.
        lifeline.leave(broke=f"failed: {brief(error)}")
        os._exit(code)
    else:
        traceback.print_exception(error)
    cause = error.__context__ if isinstance(error, SystemExit) else error
    lifeline.leave(failed=brief(cause or error))
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError):  # nobody may read it any more
            stream.flush()
    os._exit(code)
