"""`--coordinator auto`: takes the coordinator's address and the process IDs from a cluster."""

import dataclasses
import functools
import importlib
import json
import os
import socket
from typing import NamedTuple

import jax

from gossip_jax.cluster import hardware, transport
from gossip_jax.cluster.hardware import LOCAL_DEVICES_VARIABLE
from gossip_jax.cluster.options import AUTO, ProcessOptions
from gossip_jax.runner.util import address, children, extras, plugins
from gossip_jax.runner.util.address import Address, UntrustedNetworkError, free_port
from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.messages import announce


class _Cluster(NamedTuple):
    """What one process has detected about its cluster."""

    coordinator: str
    process_id: int
    num_processes: int
    is_tpu: bool
    gpus: str | None  # the IDs of this process's GPUs, if it shares its host with others


def resolve(options: ProcessOptions) -> ProcessOptions:
    """Replaces `--coordinator auto` by the address, process ID and count that JAX detects.

    On a TPU pod, `on_lost` becomes "stop". If this process may use only certain GPUs, the call also
    sets JAX_LOCAL_DEVICE_IDS for the trainers. Without `auto`, the options are returned unchanged.

    Raises:
      ValueError: there is no cluster, a package that its detection needs is missing, the cluster
        has a public address that is not trusted, or not all processes started.
    """
    if options.coordinator != AUTO:
        return options
    method = _detection_method()
    visible_gpus = os.environ.get("CUDA_VISIBLE_DEVICES", "")
    if visible_gpus and ("SLURM_GPUS_PER_TASK" in os.environ or "," not in visible_gpus):
        # The process sees only the GPUs that were allotted to it, so it uses all of them.
        indices = range(len(visible_gpus.split(",")))
        os.environ.setdefault(LOCAL_DEVICES_VARIABLE, ",".join(str(index) for index in indices))
    # Detection runs in a child, because it starts JAX's runtime, which this process must not have.
    try:
        detect = functools.partial(_detect, method, options.join_timeout, options.trust_network)
        cluster = children.ask(detect, "the detection of the cluster")
    except children.ChildEndedError:  # JAX's runtime has aborted the child
        raise ValueError(
            f"--coordinator auto: not all processes started within --join-timeout "
            f"{options.join_timeout:g} s. To rejoin a run, give the --coordinator HOST:PORT that "
            f"process 0 printed, with --num-processes and --process-id"
        ) from None
    on_lost = "stop" if cluster.is_tpu else options.on_lost  # a TPU slice needs all its hosts
    if cluster.gpus:
        os.environ[LOCAL_DEVICES_VARIABLE] = cluster.gpus
    if cluster.process_id == 0 and on_lost == "continue":
        trust = " --trust-network" if options.trust_network else ""
        gpus = f", and its GPUs in {LOCAL_DEVICES_VARIABLE}" if cluster.gpus else ""
        announce(
            f"a lost process can rejoin with --coordinator {cluster.coordinator} --num-processes "
            f"{cluster.num_processes} --process-id I{trust} instead of auto{gpus}"
        )
    return dataclasses.replace(
        options,
        coordinator=cluster.coordinator,
        process_id=cluster.process_id,
        num_processes=cluster.num_processes,
        on_lost=on_lost,
    )


def _detection_method() -> str | None:
    """Returns JAX's `cluster_detection_method`; None lets JAX choose by the environment.

    Raises:
      ValueError: the detection needs a missing package.
    """
    if "OMPI_MCA_orte_hnp_uri" in os.environ:  # Open MPI up to version 4
        return None
    if "OMPI_COMM_WORLD_SIZE" in os.environ:
        extras.require("mpi4py", "mpi", "--coordinator auto under Open MPI 5")
        return "mpi4py"
    # JAX detects SLURM and TPU pods by their variables, even inside Kubernetes.
    variables = ("SLURM_STEP_NODELIST", "TPU_WORKER_HOSTNAMES", "TPU_PROCESS_ADDRESSES")
    has_other_method = any(name in os.environ for name in variables)
    # JAX detects Kubernetes too, but only warns and skips it if its package is missing.
    if "KUBERNETES_SERVICE_HOST" in os.environ and not has_other_method:
        extras.require("kubernetes", "k8s", "--coordinator auto under Kubernetes")
    return None


def _detect(method: str | None, timeout: float, trust_network: bool) -> _Cluster:
    """Joins the cluster through JAX, and describes it. This runs in a child process."""
    uses_gpu = hardware.uses_gpu()  # this forks, so it must come before JAX's runtime starts
    try:
        with transport.without_proxy():
            _initialize_jax(method, int(timeout), trust_network)
        if method == "mpi4py":  # mpirun fails a job whose processes exit without this
            importlib.import_module("mpi4py.MPI").Finalize()
        return _agree(timeout, uses_gpu)
    except UntrustedNetworkError:
        raise
    except Exception as error:
        raise ValueError(
            f"--coordinator auto found no cluster here, such as SLURM, Open MPI, Kubernetes or "
            f"a TPU pod ({brief(error)}); give --coordinator HOST:PORT of process 0, with "
            f"--num-processes and --process-id"
        ) from error


def _initialize_jax(method: str | None, timeout: int, trust_network: bool) -> None:
    """Joins the cluster's processes, at an address that is private or trusted.

    The addresses are chosen here, because JAX would connect to any, and listen on all interfaces.
    """
    detected = transport.detected_service(method, timeout)
    if detected is None:
        raise ValueError("JAX detects none")
    service = Address.parse(detected)
    bound = address.listening_addresses(service, trust_network)[0]  # JAX takes only one
    hosts = address.resolve(service.host, trust_network)
    # An empty `bound.host` stands for all interfaces: none of the service's addresses is local.
    host = bound.host or min(hosts, key=lambda host: ":" in host)  # IPv4 first, as for the listener
    jax.distributed.initialize(
        str(Address(host, service.port)),
        cluster_detection_method=method,
        initialization_timeout=timeout,
        coordinator_bind_address=str(Address(bound.host or "::", service.port)),
    )


def _agree(timeout: float, uses_gpu: bool) -> _Cluster:
    """Agrees on the coordinator's address with the other processes, and then leaves the cluster.

    The hosts' names go through JAX's key-value store, since gloo and NCCL have no address yet.
    """
    host = socket.gethostname()
    # A pod can reach another one only by a name that includes its service.
    reachable_name = socket.getfqdn() if "KUBERNETES_SERVICE_HOST" in os.environ else host
    state = transport.distributed_state()
    is_tpu = "libtpu" in plugins.installed() and jax.default_backend() == "tpu"
    process = jax.process_index() if is_tpu else state.process_id  # a slice has its own order
    state.client.key_value_set(f"gossip_jax/{process}", json.dumps([host, reachable_name, free_port()]))
    rows = [
        state.client.blocking_key_value_get(f"gossip_jax/{other}", int(1000 * timeout))
        for other in range(state.num_processes)
    ]
    hosts, names, ports = zip(*map(json.loads, rows), strict=True)
    has_several_hosts = len(set(names)) > 1
    # Process 0 will start the coordinator, at the free port that it has offered.
    coordinator = Address(names[0] if has_several_hosts else "127.0.0.1", ports[0])
    chosen_gpus = jax.config.values["jax_cuda_visible_devices"]  # set by `jax.distributed.initialize`
    shares_host = hosts.count(host) > 1
    gpus = chosen_gpus if shares_host and chosen_gpus != "all" and uses_gpu else None
    cluster = _Cluster(str(coordinator), process, state.num_processes, is_tpu, gpus)
    jax.distributed.shutdown()
    return cluster
