"""The flags of a run with several processes."""

import dataclasses
import os
import shlex
from collections.abc import Mapping
from typing import Literal

from gossip_jax.runner.util.address import Address, advertised_address, require_private
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import announce

AUTO = "auto"
_MAX_PROCESSES = 1000  # the coordinator uses `select`, which takes file descriptors below 1024
_MEMBERSHIP_OPTIONS = ("num_processes", "process_id", "min_processes", "without")
_NETWORK_OPTIONS = ("advertise_address", "jax_port")

# The variables for a process's rank and the number of processes. Open MPI comes first, because its
# processes also inherit the variables of a SLURM job.
_RANK_VARIABLES = (
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
)


@dataclasses.dataclass(frozen=True)
class ProcessOptions:
    """Training with several processes."""

    coordinator: str | None = None
    """HOST:PORT of process 0, or of a standalone coordinator (gossip-jax launch --coordinator-only).
    With "auto", JAX detects the cluster: SLURM, Open MPI, Kubernetes or a TPU pod."""

    num_processes: int | None = None
    """Number of processes. Start each one yourself, with the same settings. Default under srun and
    mpirun: the number of tasks."""

    process_id: int | None = None
    """ID of this process, from 0. Default under srun and mpirun: the rank of the task."""

    min_processes: int | None = None
    """Start with this many processes, once no other has connected for --peer-timeout seconds. The rest
    can join at any later epoch. Default: wait for all."""

    without: tuple[int, ...] = ()
    """Start without the processes of these IDs, such as lost ones; they can still join later. The first
    of the others starts the coordinator, so --coordinator names its machine."""

    on_lost: Literal["continue", "stop"] = "continue"
    """What to do when a process is lost: continue without its workers, from the end of the last epoch,
    or stop. With continue, SIGTERM makes only that process save and leave, and no work is lost.
    Protocols that need every worker always stop."""

    peer_timeout: float = 20.0
    """Seconds without a heartbeat after which a process counts as lost. Before an epoch, the others
    wait three times as long for a process that is alive but late.
    """

    progress_timeout: float = 3600.0
    """Seconds that the first epoch may take before the processes count as hung. A later epoch may take
    ten times as long as the longest one so far, and at least --join-timeout."""

    join_timeout: float = 300.0
    """Seconds to wait for the other processes at the start, and for a lost coordinator. Loading the
    devices' drivers and every epoch may also take this long. No timeout but that of the heartbeats runs
    while data moves between the processes."""

    advertise_address: str | None = None
    """The IP address or interface, such as wg0, at which the other processes connect to this one.
    Default: the address of this machine's route to the coordinator."""

    jax_port: int | None = None
    """Port of JAX's coordination service, which the first of the present processes runs. Give it if a
    firewall admits only some ports. Default: any free port."""

    trust_network: bool = False
    """Allow addresses outside loopback and the private ranges, also with --ray. Traffic is not
    encrypted, so give it only if nobody else can read or reach that network."""

    def checked(self) -> ProcessOptions:
        """Returns these options, completed from the environment of srun or mpirun.

        Raises:
          ValueError: an option is missing or out of range, or contradicts another one.
        """
        for name in ("peer_timeout", "progress_timeout", "join_timeout"):
            seconds = getattr(self, name)
            if not 1 <= seconds <= 1e6:
                raise ValueError(f"{flag(name)} must be 1 to 1e6 seconds; got {seconds}")
        for name in _NETWORK_OPTIONS + _MEMBERSHIP_OPTIONS:
            if getattr(self, name) in (None, ()):
                continue
            if self.coordinator is None:
                raise ValueError(f"{flag(name)} needs --coordinator HOST:PORT")
            if self.coordinator == AUTO and name in _MEMBERSHIP_OPTIONS:
                raise ValueError(f"{flag(name)} must be left out with --coordinator {AUTO}")
        if self.advertise_address is not None:
            host = advertised_address(self.advertise_address)
            if not self.trust_network:
                require_private("this process (--advertise-address)", [host])
        if self.jax_port is not None and not 0 < self.jax_port < 2**16:
            raise ValueError(f"--jax-port must be 1 to 65535; got {self.jax_port}")
        if self.coordinator in (None, AUTO):
            return self
        options = self._with_rank_from_environment()
        options._check_numbers()
        return options

    def _with_rank_from_environment(self) -> ProcessOptions:
        """Takes the ID and the number of processes from mpirun or srun, if the user gave neither."""
        if self.num_processes is None and self.process_id is None:
            for rank_variable, size_variable in _RANK_VARIABLES:
                rank = os.environ.get(rank_variable, "")
                num_tasks = os.environ.get(size_variable, "")
                if rank.isdecimal() and num_tasks.isdecimal():
                    return dataclasses.replace(self, process_id=int(rank), num_processes=int(num_tasks))
        return self

    def _check_numbers(self) -> None:
        """Checks the ports, the IDs and the numbers of processes, for an explicit coordinator."""
        if self.num_processes is None or self.process_id is None:
            missing = [
                flag(name) for name in ("num_processes", "process_id") if getattr(self, name) is None
            ]
            raise ValueError(f"--coordinator {self.coordinator} needs {' and '.join(missing)}")
        if Address.parse(self.coordinator or "").port == self.jax_port:
            raise ValueError(
                f"--jax-port must differ from the port of --coordinator; got {self.jax_port}"
            )
        count = self.num_processes
        if not 1 <= count <= _MAX_PROCESSES:
            raise ValueError(f"--num-processes must be 1 to {_MAX_PROCESSES}; got {count}")
        if not 0 <= self.process_id < count:
            raise ValueError(
                f"--process-id must be 0 to {count - 1}, since there are {count} processes; got "
                f"{self.process_id}"
            )
        others = set(range(count)) - {self.process_id}
        if not others.issuperset(self.without):
            raise ValueError(
                f"--without takes the IDs of other processes, from 0 to {count - 1}; got "
                f"{' '.join(map(str, self.without))} in process {self.process_id}"
            )
        if not 1 <= self.quorum <= count:
            raise ValueError(
                f"--min-processes must be 1 to {count}, since there are {count} processes; got "
                f"{self.min_processes}"
            )

    @property
    def expected(self) -> list[int]:
        """The processes that are waited for at the start."""
        return [process for process in range(self.num_processes or 1) if process not in self.without]

    @property
    def quorum(self) -> int:
        """The number of processes that is enough to start."""
        return len(self.expected) if self.min_processes is None else self.min_processes

    @property
    def is_distributed(self) -> bool:
        """Whether the run has a coordinator."""
        return self.coordinator is not None

    def for_protocol(self, name: str, survives_process_loss: bool) -> ProcessOptions:
        """Returns these options, with `on_lost="stop"` if the protocol needs every worker.

        Raises:
          ValueError: --min-processes or --without is given, although no process may be missing.
        """
        if self.on_lost == "continue" and survives_process_loss:
            return self
        if self.without or self.min_processes not in (None, self.num_processes):
            option = "--without" if self.without else "--min-processes"
            culprit = name if self.on_lost == "continue" else "--on-lost stop"
            raise ValueError(f"{option} cannot be used with {culprit}, which needs every process")
        if not self.is_distributed or self.on_lost == "stop":
            return self
        if not self.process_id:
            announce(f"{name} needs every worker: if a process is lost, the others stop")
        return dataclasses.replace(self, on_lost="stop")

    def continuation(self, hosts: Mapping[int, str], has_coordinator: bool = True) -> str:
        """Returns this process's flags for starting again with some of the processes.

        Args:
          hosts: the address of each process that takes part, by its ID.
          has_coordinator: False if the coordinator's machine is lost.
        """
        assert self.num_processes is not None
        without = tuple(process for process in range(self.num_processes) if process not in hosts)
        changed = dataclasses.replace(self, without=without, min_processes=None)
        if not has_coordinator or 0 in without:  # the first remaining process starts a new coordinator
            port = Address.parse(self.coordinator or "").port
            changed = dataclasses.replace(changed, coordinator=str(Address(hosts[min(hosts)], port)))
        words = []
        for field in dataclasses.fields(changed):
            value = getattr(changed, field.name)
            if value == field.default:
                continue
            words.append(flag(field.name))
            if isinstance(value, tuple):
                words.extend(str(process) for process in value)
            elif type(value) is float:
                words.append(f"{value:g}")
            elif value is not True:  # a switch takes no value
                words.append(str(value))
        return shlex.join(words)
