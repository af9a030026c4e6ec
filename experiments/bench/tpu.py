"""Compiles a step for real TPU topologies, without a TPU."""

import os
import re
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.experimental import topologies
from jax.sharding import NamedSharding, PartitionSpec

import gossip_jax as gj
from gossip_jax import graphs
from gossip_jax._base import keys
from gossip_jax._training import training
from gossip_jax.runner.config import Config, ProtocolName, resolve

TOPOLOGIES = {4: "2x2", 8: "2x4", 16: "4x4", 32: "4x8", 64: "8x8"}  # of v5e, by number of workers
_LEAVES, _WIDTH, _BATCH = 4, 1024, 32  # of an MLP

# Without these, libtpu queries the cloud metadata server, which only TPU hosts have.
_ENVIRONMENT = {
    "TPU_SKIP_MDS_QUERY": "1",
    "TPU_ACCELERATOR_TYPE": "v5litepod-16",
    "TPU_WORKER_HOSTNAMES": "localhost",
}


class Compiled(NamedTuple):
    """A step that was compiled for a TPU but not run."""

    topology: str
    workers: int
    program: str
    compile_seconds: float
    permutes: int
    collectives: int  # all-reduces and all-gathers
    code_bytes: int
    temporary_replicas: float  # memory for temporary values, in replicas
    started: int  # asynchronous permutes
    overlapped: int  # asynchronous permutes that overlap a matrix product


def prepare() -> None:
    """Describes a TPU host to libtpu. Call it before JAX's devices are first used."""
    os.environ.update(_ENVIRONMENT)


def measure(num_workers: int, protocols: Sequence[ProtocolName] = ()) -> list[Compiled]:
    """Compiles steps for TPU v5e, with one worker on each chip.

    Args:
      num_workers: W, a key of `TOPOLOGIES`.
      protocols: protocols to compile in addition if W is 8, each with its default graph and options.

    Raises:
      ValueError: libtpu is not installed.
    """
    devices = _devices(num_workers)
    ring, one_peer = graphs.ring(num_workers), graphs.exponential(num_workers)
    cases = {
        "no_communication": (gj.no_communication(), gj.uniform_peers(num_workers, 0.0)),
        "elastic_gossip, uniform": (gj.elastic_gossip(0.5), gj.uniform_peers(num_workers, 1 / 8)),
        "elastic_gossip, pairing": (gj.elastic_gossip(0.5), gj.pairing(num_workers, 1 / 8)),
        "dpsgd, ring": (gj.dpsgd(), gj.schedules.static(ring)),
        "dpsgd, one-peer exponential": (gj.dpsgd(), gj.schedules.round_robin(one_peer)),
    }
    sgd = optax.sgd(0.1)
    found = [
        _compiled(name, devices, gj.decentralise(sgd, protocol), draw)
        for name, (protocol, draw) in cases.items()
    ]
    for name in protocols if num_workers == 8 else ():
        config = resolve(Config(protocol=name, workers=num_workers, batch_size=num_workers))
        rate = {"learning_rate": 1.0} if config.spec.follows_learning_rate else {}
        optimizer = config.spec.join(sgd, **config.protocol_options, **rate)
        found.append(_compiled(name, devices, optimizer, config.draw))
    return found


def _devices(num_workers: int) -> list[Any]:
    prepare()
    try:
        name = f"v5e:{TOPOLOGIES[num_workers]}"
        return topologies.get_topology_desc(platform="tpu", topology_name=name).devices
    except (RuntimeError, ValueError, NotImplementedError) as error:
        raise ValueError(
            f"bench: the section tpu needs libtpu, as in pip install '.[tpu]'; JAX says: {error}"
        ) from error


def _compiled(
    name: str, devices: list[Any], optimizer: Any, draw: gj.CommunicationSchedule
) -> Compiled:
    placement = gj.place(len(devices), "shard_map", devices=devices)
    update = training.by_route(training.train_update(_loss, optimizer))

    def shaped(tree: Any, *axes: Any) -> Any:
        """Shapes on the devices, stacked if an axis is given."""
        sharding = NamedSharding(placement.mesh, PartitionSpec(*axes))  # pyright: ignore[reportArgumentType]
        leading = (len(devices),) * len(axes)
        return jax.tree.map(
            lambda leaf: jax.ShapeDtypeStruct((*leading, *leaf.shape), leaf.dtype, sharding=sharding),
            tree,
        )

    params = [jax.ShapeDtypeStruct((_WIDTH, _WIDTH), jnp.float32)] * _LEAVES
    state = jax.eval_shape(lambda params: training.init_worker(params, {}, optimizer), params)
    key = jax.eval_shape(lambda: keys.run_key(0))
    round = jax.eval_shape(draw, key, 1)
    batch = jax.ShapeDtypeStruct((_BATCH, _WIDTH), jnp.float32)
    mapped = placement.map(update, in_axes=(0, 0, None, None), donate_argnums=(0,))
    stacked = placement.axis_name
    arguments = shaped(state, stacked), shaped(batch, stacked), shaped(round), shaped(key)
    before = time.perf_counter()
    compiled = mapped.lower(*arguments).compile()
    seconds = time.perf_counter() - before
    program, memory = compiled.as_text(), compiled.memory_analysis()
    assert program is not None
    assert memory is not None
    overlaps = overlapped(program)
    return Compiled(
        f"v5e {TOPOLOGIES[len(devices)]}",
        len(devices),
        name,
        seconds,
        len(re.findall(r"collective-permute(?:-start)?\(", program)),
        len(re.findall(r" all-(?:reduce|gather)(?:-start)?\(", program)),
        memory.generated_code_size_in_bytes,
        memory.temp_size_in_bytes / (4 * _LEAVES * _WIDTH**2),
        len(overlaps),
        sum(overlaps),
    )


def overlapped(program: str) -> list[bool]:
    """For each asynchronous permute in a scheduled program, whether a matrix product overlaps it."""
    found, begun = list[bool](), dict[str, int]()
    lines = program.splitlines()
    for number, line in enumerate(lines):
        if start := re.match(r"\s*(?:ROOT )?%?(\S+) = .* collective-permute-start\(", line):
            begun[start[1]] = number
        elif end := re.search(r" collective-permute-done\(.*?%?([\w.\-]+)\)", line):
            between = "\n".join(lines[begun[end[1]] : number])
            found.append(bool(re.search(r" (convolution|dot)\(|kind=kOutput", between)))
    return found


def _loss(params: Any, model_state: Any, batch: jax.Array, key: jax.Array) -> tuple[jax.Array, Any]:
    del key
    for weights in params:
        batch = jax.nn.relu(batch @ weights)
    return jnp.mean(batch**2), model_state
