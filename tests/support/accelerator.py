"""A stand-in for the accelerators of two hosts: a second CPU client, which is the default backend."""

import types

import jax
from jax._src import compilation_cache, distributed
from jax.extend import backend
from jaxlib import _jax, xla_client

from gossip_jax.cluster import runtime
from gossip_jax.runner.util.address import free_port
from tests.support.commands import PATIENCE

_SERVICES = []  # each stops when it is collected


def install() -> None:
    """Gives this process's trainer the stand-in. Call it in a forked process, before the command.

    It is the only platform listed, as with JAX_PLATFORMS=tpu. It numbers the two processes in reverse,
    as a TPU slice may, through its own coordination service.
    """

    def make_client():
        rank, main = distributed.global_state.process_id, distributed.global_state.client
        if rank == 0:
            address = f"127.0.0.1:{free_port()}"
            _SERVICES.append(_jax.get_distributed_runtime_service(address, 2))
            main.key_value_set("stand_in", address)
        address = main.blocking_key_value_get("stand_in", 1000 * PATIENCE)
        store = _jax.get_distributed_runtime_client(address, 1 - rank, init_timeout=PATIENCE)
        store.connect()
        shutdown, is_cache_used = jax.distributed.shutdown, compilation_cache.is_cache_used
        jax.distributed.shutdown = lambda: (store.shutdown(), shutdown())
        client = xla_client.make_cpu_client(
            distributed_client=store,
            node_id=1 - rank,
            num_nodes=2,
            collectives=_jax.make_gloo_tcp_collectives(distributed_client=store),
            num_devices=1,
        )
        # The cache cannot tell the two clients apart.
        compilation_cache.is_cache_used = lambda one: one is not client and is_cache_used(one)
        return client

    backend.register_backend_factory("stand_in", make_client, priority=1000)
    jax.config.update("jax_platforms", "stand_in")
    runtime.jax = types.SimpleNamespace(**vars(jax) | {"default_backend": lambda: "tpu"})
