"""Points gloo, NCCL and gRPC at the network on which the processes found each other.

JAX has no public way to do some of that. No other module of `cluster` uses JAX's private names.
"""

import contextlib
import importlib
import os
from collections.abc import Callable, Iterator, Sequence
from ipaddress import ip_address
from pathlib import Path
from types import FunctionType, SimpleNamespace
from typing import Any

import jax
import numpy as np
from jax import Array, lax
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from gossip_jax.graphs.complete import matchings
from gossip_jax.runner.util import xla
from gossip_jax.runner.util.address import interface_of

_NCCL_INTERFACE = "NCCL_SOCKET_IFNAME"
_LOOPBACK = "127.0.0.1"
_GLOO_TIMEOUT = 1_000_000  # seconds; gloo counts milliseconds in 32 bits


def configure_gloo(host: str) -> None:
    """Makes gloo listen at this address, and wait for slow transfers. Call it before JAX has devices.

    By itself, gloo takes the address that the machine's own name resolves to, which may be public.
    JAX has no option for that, so this binds an argument of a private function of jaxlib.
    """
    # By default gloo gives up after 30 minutes, even if bytes still move. The coordinator finds hangs.
    xla.add_flag("xla_cpu_collective_timeout_seconds", _GLOO_TIMEOUT)
    jaxlib_module: Any = importlib.import_module("jaxlib._jax")
    make_collectives = jaxlib_module.make_gloo_tcp_collectives

    def make_at_host(*arguments: Any, **keywords: Any) -> Any:
        keywords["hostname"] = host
        return make_collectives(*arguments, **keywords)

    jaxlib_module.make_gloo_tcp_collectives = make_at_host


def detected_service(method: str | None, timeout: int) -> str | None:
    """Returns the address at which `jax.distributed.initialize` would serve; None without a cluster.

    `method` and `timeout` are its `cluster_detection_method` and `initialization_timeout`.
    """
    clusters = importlib.import_module("jax._src.clusters").ClusterEnv
    address = os.environ.get("JAX_COORDINATOR_ADDRESS")
    # The three Nones and the results after the address are the number of processes, this process's ID
    # and its local devices.
    detected = clusters.auto_detect_unset_distributed_params(address, None, None, None, method, timeout)
    return detected[0]


def distributed_state() -> Any:
    """Returns the `process_id`, `num_processes` and key-value `client` of JAX, without a backend."""
    return importlib.import_module("jax._src.distributed").global_state


def cache_programs_in_every_process() -> None:
    """Lets this process write to the compilation cache, which JAX allows only in the first process.

    On CPUs, each process needs entries of its own. Without them it compiles again after every change of
    members, while all wait. JAX has no option, so its private writer is told that this is process 0.
    """
    compiler: Any = importlib.import_module("jax._src.compiler")
    write = compiler._cache_write
    process_zero = SimpleNamespace(global_state=SimpleNamespace(process_id=0))
    compiler._cache_write = FunctionType(
        write.__code__, write.__globals__ | {"distributed": process_zero}
    )


def configure_nccl(host: str) -> bool:
    """Makes NCCL use the interface of `host`, unless the user chose one. Returns whether it was set."""
    address = ip_address(host)
    user_variables = _nccl_variables()
    interface = interface_of(_LOOPBACK if address.is_loopback else host)
    if _NCCL_INTERFACE in user_variables or not interface:
        return False
    os.environ[_NCCL_INTERFACE] = f"={interface}"  # without "=", eth1 would also match eth10
    if "NCCL_SOCKET_FAMILY" not in user_variables:
        os.environ["NCCL_SOCKET_FAMILY"] = "AF_INET" if address.version == 4 else "AF_INET6"
    return True


def _nccl_variables() -> set[str]:
    """Returns the names that are set in the environment, or in the files that NCCL reads."""
    names = set(os.environ)
    user_file = os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    for path in (user_file, "/etc/nccl.conf"):
        with contextlib.suppress(OSError):
            lines = Path(path).read_text(encoding="utf-8", errors="replace").splitlines()
            names.update(line.partition("=")[0] for line in lines if "=" in line)
    return names


@contextlib.contextmanager
def without_proxy() -> Iterator[None]:
    """Hides a web proxy, through which gRPC would connect to JAX's coordination service.

    gRPC reads the variables only when it creates a channel, so later downloads still use the proxy.
    """
    hidden = {name: os.environ.pop(name) for name in list(os.environ) if "_proxy" in name.lower()}
    try:
        yield
    finally:
        os.environ.update(hidden)


def compile_warm_up(devices: Sequence[Any], has_pairs: bool) -> Callable[[], object]:
    """Compiles a collective for each set of devices that training uses: all, and perhaps every pair.

    Gloo connects a set of devices at its first collective, and waits only 30 seconds for its members.
    Connections that are made right after a barrier cannot miss that limit, and they stay open.
    The pairs take several round trips for each device, so only a run that `has_pairs` connects them.

    Returns:
      A function that runs the collectives. All processes must call it at the same time.
    """
    mesh = Mesh(np.array(devices), ("devices",), axis_types=(AxisType.Auto,))

    def communicate(x: Array) -> Array:
        x = x + lax.psum(x, "devices")
        if not has_pairs:
            return x
        for partners in matchings(len(devices)).tolist():
            # Each sum depends on the last, which orders them. An unmatched device sums by itself.
            pairs = [
                sorted({device, partner})
                for device, partner in enumerate(partners)
                if device <= partner
            ]
            x = x + lax.psum(x, "devices", axis_index_groups=pairs)
        return x

    spec = PartitionSpec("devices")
    mapped = jax.shard_map(communicate, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=False)
    zeros = jax.make_array_from_callback(
        (len(devices),),
        NamedSharding(mesh, spec),
        lambda index: np.zeros(len(devices), np.float32)[index],
    )
    compiled = jax.jit(mapped).lower(zeros).compile(xla.quick_to_compile())
    return lambda: jax.block_until_ready(compiled(zeros))
