"""`supervise`, the entry point of elastic training, and the life of a trainer process.

Each process of a run is a *supervisor*, which forks a *trainer* to do the work. The trainers that form
one `jax.distributed` system are a *generation*. A new generation starts when a process leaves or joins.
"""

import functools
import signal
import traceback
from collections.abc import Callable, Collection, Mapping
from typing import Any

import jax

from gossip_jax.cluster import hardware, transport
from gossip_jax.cluster.authentication import shared_secret
from gossip_jax.cluster.messages import Cause, Crashed, Failed, Finished
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.cluster.process_group import DistributedGroup
from gossip_jax.cluster.reachability import Reachability
from gossip_jax.cluster.supervisor import Assignment, Rescue, Supervisor
from gossip_jax.runner.sweep.devices import equal_parts
from gossip_jax.runner.trainer.devices.process_group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.util import xla
from gossip_jax.runner.util.address import Address
from gossip_jax.runner.util.cli import reported, require_devices
from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.interrupts import Stopped
from gossip_jax.runner.util.messages import announce
from gossip_jax.runner.util.xla import is_runtime_failure

Train = Callable[[ProcessGroup, str], str | None]
"""Trains a run, given the processes and the proposal that they agreed on, and returns its result."""

_SHARD_AUTOTUNING = "xla_gpu_shard_autotuning"


def supervise(
    train: Train,
    options: ProcessOptions,
    settings: Mapping[str, Any],
    proposal: str = "",
    rescue: Rescue | None = None,
    exchanges_on_cpu: bool = False,
    has_pairs: bool = True,
    is_branch: bool = False,
) -> str | None:
    """Calls `train(processes, proposal)`, and again in a new child after every change of members.

    Without a coordinator, `train` is simply called in this process. With one, this process becomes the
    supervisor, and must not have used JAX's devices. An exception in one trainer ends all processes.

    Args:
      train: trains the run.
      options: checked options, after `discovery.resolve`.
      settings: what must be equal in all processes.
      proposal: a text that all processes must agree on, such as the run's directory. Every trainer, of
        every generation, gets the one that the first process proposed.
      rescue: how the supervisor saves the run if its trainer cannot, as when the coordinator is lost.
      exchanges_on_cpu: whether the CPU devices communicate even beside accelerators, as for --overlap.
      has_pairs: whether two devices may exchange by themselves, as in gossip.
      is_branch: whether this process gives --init-from.

    Returns:
      The result of the last call of `train`. By then, this process depends on no other.

    Raises:
      SystemExit: in a supervisor, if the run failed or could not start. The reason has been printed.
    """
    if not options.is_distributed:
        return train(SINGLE_PROCESS, proposal)
    # The processes compare their use of GPUs before JAX starts, since a process with GPUs would wait
    # for the GPUs of all others.
    uses_gpu = hardware.uses_gpu()
    settings = {**settings, "uses a GPU (JAX_PLATFORMS=cpu turns it off):": uses_gpu}
    if uses_gpu:
        # XLA would divide its autotuning among the processes, and wait a day for the results of a
        # program that another process does not compile. When each process autotunes alone, they may
        # choose different kernels, so the trainer compares the order of their collectives.
        xla.add_flag(_SHARD_AUTOTUNING, "false")
    platforms = jax.config.values["jax_platforms"]
    if exchanges_on_cpu and platforms and "cpu" not in platforms.split(","):
        jax.config.update("jax_platforms", f"{platforms},cpu")  # JAX creates only those listed
    run_trainer = functools.partial(_run_trainer, train, options, exchanges_on_cpu, has_pairs)
    with reported(ValueError, OSError):
        supervisor = Supervisor(
            run_trainer, options, shared_secret(), settings, proposal, rescue, is_branch
        )
        code = supervisor.run()
    if code:
        raise SystemExit(code)
    return supervisor.result


def _run_trainer(
    train: Train,
    options: ProcessOptions,
    exchanges_on_cpu: bool,
    has_pairs: bool,
    assignment: Assignment,
) -> int:
    """Runs one trainer, tells the supervisor how it ended, and returns its exit code."""
    client = assignment.client
    code = 0
    result = None
    processes = DistributedGroup(assignment.start, options, client, assignment.snapshots)
    try:
        try:
            with reported(ValueError):
                _join_network(assignment, options, processes, exchanges_on_cpu, has_pairs)
            with reported():
                result = train(processes, assignment.start.proposal)
        except SystemExit as exit:
            # `reported` turns an error into a SystemExit, whose context is that error. All processes
            # agree on a `Stopped`, so they shut down together, as after a success.
            if not isinstance(exit.__context__, Stopped):
                raise
            code = exit.__context__.exit_code
        # The first process writes the last files, which may take longer than JAX's shutdown waits.
        processes.barrier("the end")
        jax.distributed.shutdown()
    except SystemExit as exit:  # the reason has been printed
        client.leave(Failed(brief(exit.__context__ or exit)))
        return exit.code if isinstance(exit.code, int) else 1
    except Exception as error:
        if is_runtime_failure(error):  # usually a lost peer; if none is lost, all trainers restart
            client.leave(Crashed(Cause.ERROR, f"failed: {brief(error)}"))
        else:
            traceback.print_exception(error)
            client.leave(Failed(brief(error)))
        return 1
    client.leave(Finished(code, result))
    return code


def _join_network(
    assignment: Assignment,
    options: ProcessOptions,
    processes: DistributedGroup,
    exchanges_on_cpu: bool,
    has_pairs: bool,
) -> None:
    """Initialises JAX at this process's address, and tries each kind of connection before JAX does."""
    start = assignment.start
    host = start.hosts[processes.rank]
    service = Address(start.hosts[0], start.port)
    transport.configure_gloo(host)
    is_nccl_at_host = transport.configure_nccl(host)
    # XLA compiles for its number of threads. With jaxlib 0.12, the collectives of programs that
    # differ in that number wait for each other for ever. So all processes take the largest number.
    num_threads = xla.cpu_threads(spare=1 if exchanges_on_cpu else 0)
    xla.set_cpu_threads(max(processes.all_gather(num_threads, "the number of threads")))
    reachability = Reachability(start, options, processes)
    reachability.require_service(service)
    reachability.await_service(service)
    with transport.without_proxy():
        _initialize_jax(assignment, options, service)
    platform = jax.default_backend()
    uses_gloo = platform == "cpu" or exchanges_on_cpu
    if platform == "gpu" and all(processes.all_gather(is_nccl_at_host, "NCCL's interface")):
        reachability.require_peers(is_gloo=False)  # this check includes gloo's connections
    elif uses_gloo:
        reachability.require_peers(is_gloo=True)
    processes.exchange_jax_indices()
    # JAX reads this setting once, for all backends, at its first compilation.
    if not is_compilation_cache_safe(platform, processes.device_kinds.values()):
        jax.config.update("jax_enable_compilation_cache", False)
    elif platform == "cpu":
        transport.cache_programs_in_every_process()
    if uses_gloo:
        warm_up = transport.compile_warm_up(processes.sort_devices(jax.devices("cpu")), has_pairs)
        processes.all_gather(None, "the first connection")
        warm_up()


def _initialize_jax(assignment: Assignment, options: ProcessOptions, service: Address) -> None:
    """Joins the generation's `jax.distributed` system, with this process's share of the GPUs."""
    start = assignment.start
    pool = assignment.gpu_pool
    # The share is empty if there are no GPUs to divide, or fewer than processes. JAX then gets no IDs.
    gpus = equal_parts(pool.size, start.pool_size)[start.pool_rank] if pool else ()
    sigterm_handler = signal.getsignal(signal.SIGTERM)
    jax.distributed.initialize(
        str(service),
        len(start.processes),
        start.processes.index(options.process_id or 0),
        local_device_ids=list(gpus) if gpus and start.pool_size > 1 else None,
        cluster_detection_method="deactivate",
        coordinator_bind_address=str(service),
        initialization_timeout=int(options.join_timeout),
        # JAX's timeout is longer than --peer-timeout, so that the coordinator notices a loss before JAX
        # aborts this trainer.
        heartbeat_timeout_seconds=int(2 * options.peer_timeout) + 10,
    )
    # JAX has taken over SIGTERM as a preemption notice, after which it would keep running.
    signal.signal(signal.SIGTERM, sigterm_handler or signal.SIG_DFL)
    try:
        require_devices()
    except ValueError as error:
        # A failure of JAX's runtime restarts the trainers, whereas a ValueError would end the run.
        if error.__cause__ and is_runtime_failure(error.__cause__):
            raise error.__cause__ from None
        raise
    if pool and not gpus and jax.default_backend() == "gpu":
        announce(
            f"warning: {start.pool_size} processes on this host share {pool.size} GPU(s), but NCCL "
            f"needs one for each: start fewer processes here, or set JAX_PLATFORMS=cpu for all"
        )


def is_compilation_cache_safe(platform: str, device_kinds: Collection[str]) -> bool:
    """Returns whether processes may load cached programs, though their caches may differ."""
    if platform != "gpu":
        return True
    # The key of a cache entry names only the first GPU's model, so all GPUs must be of one model. And
    # with sharded autotuning, a process that compiles waits for all others to compile too.
    return len(set(device_kinds)) == 1 and f"--{_SHARD_AUTOTUNING}=false" in xla.flags().split()
