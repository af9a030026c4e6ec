"""Says before training how much memory and network traffic a run needs."""

import math

import jax
from rich.filesize import decimal

from gossip_jax.runner.tasks import registry
from gossip_jax.runner.trainer import drawn_rounds, mean_replica
from gossip_jax.runner.trainer.devices.capacity import memory_of, num_bytes
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.progress.state import MEAN_SHARE, bytes_of_mean
from gossip_jax.runner.trainer.setup import RunSpec, traffic_of

_MAX_COUNTED_STEPS = 10_000  # the traffic of a longer run is extrapolated


def describe(setup: RunSpec) -> str:
    """Returns lines on parameters, memory and traffic. The steps must have been compiled."""
    return "\n".join([_parameters(setup), _memory(setup.engine), _traffic(setup)])


def _parameters(setup: RunSpec) -> str:
    def count_and_bytes(tree: object) -> str:
        count = sum(math.prod(leaf.shape) for leaf in jax.tree.leaves(tree))
        return f"{count:,} ({decimal(num_bytes(tree))})"

    frozen = setup.engine.program.frozen
    trained = f"parameters: {count_and_bytes(setup.engine.worker_state.params)} trained"
    if registry.is_quantised(setup.config.data.task, frozen):
        return f"{trained}, {decimal(num_bytes(frozen))} frozen, with projections in 4 bits"
    return trained if frozen is None else f"{trained}, {count_and_bytes(frozen)} frozen"


def _memory(engine: Engine) -> str:
    """Returns the line on memory: what stays allocated, what a step needs, and the host's copy."""
    program = engine.program
    if program.memory is None:
        return "memory: this backend gives no estimate"
    (held_bytes, temporary_bytes), host = program.memory
    devices_sharing_memory, _ = memory_of(program.placement)
    held_bytes *= devices_sharing_memory
    temporary_bytes *= devices_sharing_memory
    host_text = decimal(host.needed)
    breakdown = (
        f"{decimal(held_bytes)} for weights, optimizer state and data, "
        f"{decimal(temporary_bytes)} for activations, gradients and exchanges"
    )
    if program.placement.devices[0].platform != "cpu":
        return (
            f"memory: {decimal(held_bytes + temporary_bytes)} a device: {breakdown}; and "
            f"{host_text} on the host"
        )
    total = decimal(held_bytes + temporary_bytes + host.needed)
    return f"memory: {total} in this process: {breakdown}, and {host_text} for the copy that is saved"


def _traffic(setup: RunSpec) -> str:
    """Returns the lines on the bytes that a worker will send in the whole run."""
    config = setup.config
    steps = setup.engine.steps_after(config.training.epochs)
    if config.is_controlled:
        return "network: as the controller decides"
    # The first steps stand for all, unless p changes or a user's function draws the rounds.
    is_steady = not (config.varies("p") or config.has_own_peers)
    counted_steps = steps
    if is_steady:
        counted_steps = min(steps, max(_MAX_COUNTED_STEPS, config.sync_period))
    counted_traffic = traffic_of(setup, drawn_rounds.draw(setup, 1, counted_steps))
    protocol_bytes = float(counted_traffic.bytes_sent.mean()) * steps / counted_steps
    if math.isnan(protocol_bytes):
        return "network: unknown in advance, since the protocol has no Spec that counts its traffic"
    other_line = _other_traffic(setup, protocol_bytes)
    if not protocol_bytes:
        return f"network: no bytes are sent in these {steps:,} steps{other_line}"
    if config.spec.needs_schedule:
        counted_bytes = counted_traffic.bytes_sent.sum()
        unit = "an exchange between two workers"
    else:
        counted_bytes = counted_traffic.bytes_sent.mean()
        unit = "a synchronisation from each worker"
    per_exchange = f"{decimal(round(counted_bytes / counted_traffic.exchanges))} {unit}"
    total = decimal(round(protocol_bytes))
    return f"network: {per_exchange}; {total} from each worker in {steps:,} steps{other_line}"


def _other_traffic(setup: RunSpec, protocol_bytes: float) -> str:
    """Returns a line on the bytes that a worker sends between hosts outside the protocol, if any."""
    config = setup.config
    settings = config.training
    processes = setup.engine.processes
    num_present = len(setup.engine.workers)
    state = setup.engine.worker_state
    state_bytes = num_bytes(state)
    if config.asynchrony.ray is not None:
        return f"\nbeside the protocol: {decimal(state_bytes)} from each worker for each checkpoint"
    if not processes.spans_hosts:
        return ""

    def bytes_per_mean(is_coded: bool) -> float:
        """Returns a worker's bytes for one mean replica. If `is_coded`, --wire-bits compresses it."""
        return bytes_of_mean(state, num_present, processes.size, is_coded) / settings.workers

    num_validations = math.ceil(settings.epochs / settings.validate_every)
    # Each validation before the last one may form the mean replica too.
    earlier_bytes = (num_validations - 1) * bytes_per_mean(is_coded=False)
    if settings.evaluate_mean == "auto":  # They then do so only within a share of the protocol's bytes.
        earlier_bytes = min(earlier_bytes, MEAN_SHARE * protocol_bytes)
    other_bytes = earlier_bytes + bytes_per_mean(mean_replica.is_final_coded(setup))
    # The workers outside process 0 send their models and checkpoints to that process.
    remote_share = sum(processes.worker_counts(num_present)[1:]) / settings.workers
    models = ""
    if config.output.collect_models:
        other_bytes += 2 * remote_share * num_bytes((state.params, state.model_state))
        models = " and the final and best models"
    line = (
        f"\nbeside the protocol: about {decimal(round(other_bytes))} from each worker for the mean "
        f"replica{models}; {decimal(round(protocol_bytes + other_bytes))} in all"
    )
    if config.output.checkpoints == "gathered":
        line += f", and {decimal(round(remote_share * state_bytes))} for each checkpoint"
    return line
