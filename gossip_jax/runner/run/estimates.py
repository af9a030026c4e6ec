"""Says before training how much memory and network traffic a run needs."""

import math

import jax
from rich.filesize import decimal

from gossip_jax.runner.tasks import registry
from gossip_jax.runner.trainer import drawn_rounds, mean_replica
from gossip_jax.runner.trainer.devices.capacity import memory_of, num_bytes
from gossip_jax.runner.trainer.progress.state import MEAN_SHARE, bytes_of_mean
from gossip_jax.runner.trainer.setup import RunSpec, traffic_of

_MAX_COUNTED_STEPS = 10_000  # the traffic of a longer run is extrapolated


def describe(setup: RunSpec) -> str:
    """Returns lines on parameters, memory and traffic. The steps must have been compiled."""
    return "\n".join([_parameters(setup), _memory(setup), _traffic(setup)])


def _parameters(setup: RunSpec) -> str:
    def size(tree: object) -> str:
        count = sum(math.prod(leaf.shape) for leaf in jax.tree.leaves(tree))
        return f"{count:,} ({decimal(num_bytes(tree))})"

    frozen = setup.engine.program.frozen
    trained = f"parameters: {size(setup.engine.worker_state.params)} trained"
    if registry.is_quantised(setup.config.data.task, frozen):
        return f"{trained}, {decimal(num_bytes(frozen))} frozen, with projections in 4 bits"
    return trained if frozen is None else f"{trained}, {size(frozen)} frozen"


def _memory(setup: RunSpec) -> str:
    if setup.engine.program.memory is None:
        return "memory: this backend gives no estimate"
    (held, temporary), host = setup.engine.program.memory
    sharing, _ = memory_of(setup.engine.program.placement)
    held = sharing * held
    temporary = sharing * temporary
    copied = decimal(host.needed)
    parts = (
        f"{decimal(held)} for weights, optimizer state and data, {decimal(temporary)} for activations, "
        f"gradients and exchanges"
    )
    if setup.engine.program.placement.devices[0].platform != "cpu":
        return f"memory: {decimal(held + temporary)} a device: {parts}; and {copied} on the host"
    total = decimal(held + temporary + host.needed)
    return f"memory: {total} in this process: {parts}, and {copied} for the copy that is saved"


def _traffic(setup: RunSpec) -> str:
    config = setup.config
    steps = setup.engine.steps_after(setup.config.training.epochs)
    if config.is_controlled:
        return "network: as the controller decides"
    is_steady = not (config.varies("p") or config.has_own_peers)
    counted = min(steps, max(_MAX_COUNTED_STEPS, config.sync_period)) if is_steady else steps
    sent = traffic_of(setup, drawn_rounds.draw(setup, 1, counted))
    protocol = float(sent.bytes_sent.mean()) * steps / counted
    if math.isnan(protocol):
        return "network: unknown in advance, since the protocol has no Spec that counts its traffic"
    others = _other_traffic(setup, protocol)
    if not protocol:
        return f"network: no bytes are sent in these {steps:,} steps{others}"
    if config.spec.needs_schedule:
        volume = sent.bytes_sent.sum()
        unit = "an exchange between two workers"
    else:
        volume = sent.bytes_sent.mean()
        unit = "a synchronisation from each worker"
    each = f"{decimal(round(volume / sent.exchanges))} {unit}"
    return f"network: {each}; {decimal(round(protocol))} from each worker in {steps:,} steps{others}"


def _other_traffic(setup: RunSpec, protocol: float) -> str:
    """Returns a line on what a worker sends between hosts beside `protocol` bytes, if anything."""
    config = setup.config
    state = setup.engine.worker_state
    settings = config.training
    size = num_bytes(state)
    if config.asynchrony.ray is not None:
        return f"\nbeside the protocol: {decimal(size)} from each worker for each checkpoint"
    if not setup.engine.processes.spans_hosts:
        return ""
    mean, final = (
        bytes_of_mean(state, len(setup.engine.workers), setup.engine.processes.size, is_coded)
        / settings.workers
        for is_coded in (False, mean_replica.is_final_coded(setup))
    )
    earlier = (-(-settings.epochs // settings.validate_every) - 1) * mean
    if settings.evaluate_mean == "auto":
        earlier = min(earlier, MEAN_SHARE * protocol)
    remote = sum(setup.engine.processes.worker_counts(len(setup.engine.workers))[1:]) / settings.workers
    other = earlier + final
    models = ""
    if config.output.collect_models:
        other += 2 * remote * num_bytes((state.params, state.model_state))
        models = " and the final and best models"
    line = (
        f"\nbeside the protocol: about {decimal(round(other))} from each worker for the mean replica"
        f"{models}; {decimal(round(protocol + other))} in all"
    )
    if config.output.checkpoints == "gathered":
        line += f", and {decimal(round(remote * size))} for each checkpoint"
    return line
