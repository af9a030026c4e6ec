"""Warnings about settings that are valid but unlikely to do what the user wants.

Each check takes a run's `RunSpec` as `setup`, and returns a warning or None.
"""

import jax
import numpy as np

from gossip_jax._training import training
from gossip_jax.exchange import _lattice
from gossip_jax.mixing import preserves_sum
from gossip_jax.runner.config import optimizers
from gossip_jax.runner.config.optimizers import LAYERWISE
from gossip_jax.runner.config.schedules import connected_components, routes_of, without_one_way_edges
from gossip_jax.runner.storage import changes
from gossip_jax.runner.tasks.shards import EQUAL, sizes_of
from gossip_jax.runner.tasks.user.adapter import OWN
from gossip_jax.runner.trainer import drawn_rounds
from gossip_jax.runner.trainer.programs import statistics
from gossip_jax.runner.trainer.progress.state import Shares
from gossip_jax.runner.trainer.setup import RunSpec, count_traffic
from gossip_jax.runner.trainer.update import optimizer_needs
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.schedules import traffic

# One warning has at most this many clauses, and a clause names at most this many workers.
_MOST_CLAUSES = 3
_MOST_WORKERS = 8
_SAMPLED_ROUNDS = 128  # the rounds that are drawn to estimate wasted bytes


def warnings(setup: RunSpec) -> list[str]:
    """Returns the warnings to print before a run."""
    checks = (
        _second_momentum,
        _disconnected,
        _period_too_long,
        _warmup_too_long,
        _milestones_after_the_end,
        _outer_momentum_overshoots,
        _weight_drains,
        _mixes_too_rarely,
        _unequal_weights,
        _wire_bits_save_little,
        _unequal_shares,
        _user_schedule_lags,
        _wasted_bytes,
        _unread_examples,
        _statistics,
        _three_axes,
        _narrow_parameters,
        lambda setup: changes.warning(setup.identity),
    )
    messages = list(setup.warnings)
    for check in checks:
        warning = check(setup)
        if warning:
            messages.append(warning)
    return messages


def _second_momentum(setup: RunSpec) -> str | None:
    """Warns of SGD's momentum under a protocol that brings a momentum itself."""
    config = setup.config
    momentum = config.optimization.momentum
    # Such a protocol is known by its default of 0 for SGD's momentum. `config.unused` names the
    # settings that this run does not read.
    if config.spec.defaults.get("momentum") != 0 or not momentum or "momentum" in config.unused:
        return None
    return (
        f"{config.spec.name} has a momentum of its own, and SGD has {momentum} as well: give "
        f"{flag('momentum', 0)}, or in a table momentum = 0.0 in its row"
    )


def _disconnected(setup: RunSpec) -> str | None:
    """Warns if a user's graph, stragglers or lost workers leave sets of workers without any contact.

    `--pace` simulates stragglers: it gives each worker the interval between the steps that it takes.
    """
    config = setup.config
    workers = setup.engine.workers
    pace = config["pace"]
    routes = routes_of(config["graph"], config["routes"])
    is_paced = pace and config["peers"] == "graph" and routes == "in_turn"
    may_be_disconnected = is_paced or config.has_own_graph or not setup.engine.are_all_there
    if not (config.spec.needs_schedule and may_be_disconnected):
        return None
    graph = setup.draw.graph
    if setup.engine.are_all_there:
        cause = ""
        remaining_graph = graph
    else:
        cause = "without the lost workers, "
        remaining_graph = graph.subgraph(workers)
    # The graph is first tested alone: with a period of 1, and workers that skip no steps.
    components = connected_components(remaining_graph, 1, (1,) * len(workers))
    reason = f"{graph.name} does not connect them"
    if len(components) == 1 and is_paced:
        components = connected_components(
            remaining_graph, config["period"], [pace[worker] for worker in workers]
        )
        cause += f"with {flag('pace')} {' '.join(map(str, pace))}, "
        reason = (
            f"a slow worker always takes part in the same of the {graph.num_turns} phases of "
            f"{graph.name}. Give {flag('pace')} numbers that share no factor with {graph.num_turns}"
        )
    if len(components) == 1:
        return None
    component_texts = []
    for component in components:
        members = " ".join(str(workers[index]) for index in component)
        component_texts.append(f"({members})")
    return (
        f"{cause}the groups of workers {' and '.join(component_texts)} never learn from "
        f"each other: {reason}"
    )


def _period_too_long(setup: RunSpec) -> str | None:
    period = setup.config.sync_period
    steps = setup.engine.steps_after(setup.config.training.epochs)
    # A user's protocol may state a period itself. That one counts, although `--period` is unused.
    is_ignored = "period" in setup.config.unused and period == setup.config["period"]
    if is_ignored or period <= steps or not setup.engine.are_all_there:
        return None
    if count_traffic(setup, training.draw_rounds(setup.draw, setup.key, 1, steps)).exchanges:
        return None  # some protocols also communicate within a period
    return (
        f"{flag('period', period)} exceeds the run's {steps} steps: the workers will never communicate"
    )


def _warmup_too_long(setup: RunSpec) -> str | None:
    steps = setup.batches.num_steps
    warmup = optimizers.steps_of(setup.config["warmup"], steps)
    if warmup <= steps or "warmup" in setup.config.unused:
        return None
    return (
        f"the warm-up of {warmup} steps exceeds the run's {steps}, so the learning rate reaches only "
        f"{steps / warmup:.2g} of its peak: give a shorter {flag('warmup')}"
    )


def _milestones_after_the_end(setup: RunSpec) -> str | None:
    config = setup.config
    steps = setup.batches.num_steps
    flag_texts = []
    for name in ("halve_after", "tenth_after"):
        late_epochs = [
            epoch for epoch in config[name] if epoch * setup.engine.updates_per_epoch >= steps
        ]
        if late_epochs and name not in config.unused:
            flag_texts.append(f"{flag(name)} {' '.join(map(str, late_epochs))}")
    if not flag_texts:
        return None
    return (
        "the run ends before these milestones lower the learning rate: "
        f"{' and '.join(flag_texts)}. They count epochs of {setup.engine.updates_per_epoch} steps, "
        f"and the run has {steps} steps"
    )


def _outer_momentum_overshoots(setup: RunSpec) -> str | None:
    """Warns if a large outer momentum gets late exchanges, or too few of them to settle."""
    config = setup.config
    momentum = config["outer_momentum"]
    if "outer_momentum" in config.unused or momentum <= 0.5:
        return None
    max_overlap = config.sync_period // 4
    if config["overlap"] > max_overlap:
        return (
            f"an outer momentum of {momentum} overshoots if exchanges are over a quarter of a period "
            f"late: give {flag('overlap', max_overlap)}, a longer {flag('period')}, or "
            f"{flag('outer_momentum', 0)}"
        )
    synchronisations = setup.engine.steps_after(config.training.epochs) // config.sync_period
    # A branch, which has an `origin`, may take over the momentum of its parent.
    has_settled = config["resume"] or (config["origin"] and config["origin"].has_outer_momentum)
    # The oscillation that a momentum β excites shrinks by a factor of about √β per outer step, and so
    # by a factor of e in 2 / (1 - β) outer steps.
    if has_settled or not (momentum < 1 and 0 < synchronisations < round(2 / (1 - momentum))):
        return None
    return (
        f"with only {synchronisations} synchronisation(s), an outer momentum of {momentum} overshoots, "
        f"and the run may end no better than it began: give {flag('outer_momentum', 0)}, a shorter "
        f"{flag('period')}, or a longer run"
    )


def _weight_drains(setup: RunSpec) -> str | None:
    """Warns if fast workers on a directed graph give away their push-sum weight."""
    pace = setup.config.faults.pace
    # `conserved` lists the protocol's states whose sum over workers is constant, as push-sum's is.
    if not (setup.config.spec.conserved and pace):
        return None
    fastest_workers = [worker for worker, interval in enumerate(pace) if interval == min(pace)]
    fastest = setup.draw.graph.subgraph(fastest_workers)
    if without_one_way_edges(fastest) == fastest:
        return None
    return (
        "between the steps of the slow workers, some of the others send and receive nothing back: they "
        f"lose their weight, and may diverge. Use an undirected graph, such as {flag('graph', 'ring')}"
    )


def _mixes_too_rarely(setup: RunSpec) -> str | None:
    """Warns if a protocol that is designed for an exchange at every step communicates rarely."""
    config = setup.config
    if not config.spec.is_of_every_update or config.varies("p") or config.has_own_peers:
        return None
    p = config["p"] if config.depends_on_p else 1
    picks_or_is_picked = 1 - (1 - p) ** 2
    contact_probability = p if config.communication.peers == "graph" else picks_or_is_picked
    frequency = contact_probability / config["period"]
    if not 0 < frequency < 1 / 8:
        return None
    return (
        f"{config.spec.name} can diverge if workers communicate rarely: it is designed for an exchange "
        f"at every step, and here there is one in {1 / frequency:.0f}"
    )


def _unequal_weights(setup: RunSpec) -> str | None:
    """Warns if mixing does not preserve the mean replica, so that some workers count more."""
    spec = setup.config.spec
    some_are_missing = len(set(setup.config.faults.pace)) > 1 or not setup.engine.are_all_there
    # Only protocols that mix by a graph's weights are at risk, unless they conserve a push-sum weight.
    if spec.rounds not in ("graph", "fixed graph") or spec.conserved:
        return None
    if preserves_sum(jax.eval_shape(setup.draw, setup.key, 1), may_miss=some_are_missing):
        return None
    if not some_are_missing:
        return (
            f"the mixing weights of {flag('graph', setup.config['graph'])} are not doubly stochastic, "
            "so the data of some workers counts more than that of others. With non-IID data, use an "
            "undirected graph or push_sum"
        )
    if setup.engine.are_all_there:
        subject = f"with {flag('pace')}, workers do not"
    else:
        subject = "without the lost workers, the others no longer"
    return (
        f"{subject} count equally, since they do not give each other equal weights on "
        f"{setup.draw.graph.name}. With non-IID data, use push_sum"
    )


def _wire_bits_save_little(setup: RunSpec) -> str | None:
    """Warns if small parameter arrays make --wire-bits send at least twice the expected bytes."""
    bits = setup.config.protocol_options.get("wire_bits")
    if not bits:
        return None
    leaves = jax.tree.leaves(setup.engine.worker_state.params)
    sent_bytes = traffic.num_bytes([_lattice.messages(leaf, bits) for leaf in leaves])
    uncoded_bytes = traffic.num_bytes(leaves)
    ideal_bytes = sum(leaf.size for leaf in leaves) * bits / 8
    if sent_bytes < 2 * ideal_bytes:
        return None
    remedy = ""
    if sent_bytes > ideal_bytes * 16 / bits:  # the bytes of a replica with 16 bits an entry
        remedy = f". {flag('wire_dtype', 'bfloat16')} in its place sends less"
    return (
        f"{flag('wire_bits', bits)} sends {sent_bytes / uncoded_bytes:.0%} of a replica's "
        f"bytes instead of about {ideal_bytes / uncoded_bytes:.0%}, since its leaves are small: "
        f"it pads each leaf to whole blocks of {_lattice.BLOCK:,} entries, and sends smaller leaves as "
        f"they are{remedy}"
    )


def _unequal_shares(setup: RunSpec) -> str | None:
    """Warns of the effect of --shares or --balance on the data, and of --balance in one process."""
    config = setup.config
    if config.communication.shares:
        steps = setup.engine.steps_after(config.training.epochs)
        return unequal_data(setup, Shares.initial(config), steps)
    if config.communication.balance and setup.engine.processes.size == 1 and setup.engine.are_all_there:
        return (
            f"{flag('balance', True)} compares the speeds of processes, and there is only one; "
            f"{flag('shares')} fixes them"
        )
    # With `has_own_data`, the processes may read different streams.
    if config.communication.balance and (setup.has_own_data or config.data.shards != "iid"):
        weighs_by_steps = config.communication.worker_weights == "steps"
        cost = "its data counts by the square of its speed" if weighs_by_steps else "it reads less"
        return (
            f"the machines have different data: with {flag('balance', True)}, if one is slower, {cost}"
        )
    return None


def unequal_data(setup: RunSpec, shares: Shares, steps: int) -> str | None:
    """Describes how much the data of slow workers counts after `steps` steps; None if none is slow."""
    history = shares.up_to(steps).history
    starts = np.array([start for start, _ in history])
    weights = np.array([worker_shares for _, worker_shares in history])
    # `own_steps` counts the steps that each worker has taken by a step of the run. Each row of the
    # differences is an interval in which the shares are constant, and each column is a worker.
    steps_by_interval = np.diff(shares.own_steps(np.append(starts, steps)), axis=0)
    steps_taken = steps_by_interval.sum(axis=0)
    # A replica's weight is its worker's share only with `--worker-weights steps`. Otherwise it is the
    # worker's number of examples, or the same for all.
    if setup.config.communication.worker_weights != "steps":
        weights = np.ones(weights.shape) * (1 if setup.examples is None else setup.examples)
    # A worker's influence is its steps, each times its replica's part of the total weight.
    influence = (steps_by_interval * weights / weights.sum(axis=1, keepdims=True)).sum(axis=0)
    settings = setup.config.training
    clauses: list[str] = []
    slow_step_counts = np.unique(steps_taken[steps_taken < steps])
    for step_count in slow_step_counts[:_MOST_CLAUSES]:
        workers = np.flatnonzero(steps_taken == step_count)
        worker_names = " ".join(map(str, workers[:_MOST_WORKERS]))
        if len(workers) > _MOST_WORKERS:
            worker_names += " ..."
        noun = "workers" if len(workers) > 1 else "worker"
        if setup.batches.shards is None:  # The data is a stream.
            unread = f"{1 - step_count / steps:.0%} of its batches stay unread"
        else:
            shard_size = sizes_of(setup.batches.shards)[workers].mean()
            passes = step_count * (settings.batch_size // settings.workers) / shard_size
            if passes < 1:
                unread = f"{1 - passes:.0%} of it stays unread"
            else:
                unread = f"it gets {passes:.1f} passes"
        clauses.append(
            f"the data of {noun} {worker_names} is "
            f"{steps_taken[workers].sum() / steps_taken.sum():.0%} of the examples trained on, counts "
            f"{influence[workers].sum() / influence.sum():.1%} in the model, and {unread}"
        )
    if len(slow_step_counts) > _MOST_CLAUSES:
        clauses.append(
            f"{np.isin(steps_taken, slow_step_counts[_MOST_CLAUSES:]).sum()} more "
            "workers skip fewer steps"
        )
    return f"with unequal shares, {'; '.join(clauses)}" if clauses else None


def _user_schedule_lags(setup: RunSpec) -> str | None:
    """Warns of a schedule inside a user's optimizer if some workers skip steps."""
    config = setup.config
    if not (config["balance"] or config.skips_steps or config["participation"] < 1):
        return None
    # `OWN` says that the task sets the learning rate. Without a `Task.schedule`, its optimizer does.
    if config.optimization.schedule != OWN or config.task.import_task().schedule is not None:
        return None
    return (
        "a schedule inside the task's optimizer counts each worker's own steps, so it lags on those "
        "that skip some: give the optimizer as a function of the learning rate, and Task(schedule=...)"
    )


def _wasted_bytes(setup: RunSpec) -> str | None:
    """Warns if the run sends over twice the bytes that its active workers or its contacts need."""
    config = setup.config
    if config["participation"] < 0.5 and setup.engine.processes.spans_hosts:
        return (
            f"{flag('participation')} saves computation, but every machine takes part in each average: "
            f"to send less, give a longer {flag('period')} or {flag('wire_dtype')}"
        )
    if not (config.spec.needs_schedule and setup.engine.are_all_there) or config["peers"] == "graph":
        return None
    if config.varies("p") or config.has_own_peers or len(setup.engine.program.placement.devices) == 1:
        return None
    # No route wastes bytes if each connects at most one pair of workers. `receives` is [routes, W].
    if setup.draw.graph.receives.sum(axis=1).max(initial=0) <= 2 or config["asynchronous"]:
        return None
    # The rounds are drawn with a period of 1, so that the period makes none of them silent.
    rounds = drawn_rounds.draw(setup._replace(draw=config.schedule(config["p"], 1)), 1, _SAMPLED_ROUNDS)
    # Only the ratio of the bytes matters, so one number stands for the parameters.
    sampled_traffic = traffic.point_to_point(rounds, np.zeros(1))
    sent_bytes = sampled_traffic.bytes_sent.sum()
    needed_bytes = sampled_traffic.bytes_needed.sum()
    if sent_bytes <= 2 * needed_bytes:
        return None
    # A worker picks a peer with probability p and is picked as often, so a round gives it 2p contacts.
    period = max(round(config["period"] / (2 * config["p"])), 1)
    return (
        "one contact makes a whole matching of workers send, so this run sends "
        f"{sent_bytes / needed_bytes:.0f} times the bytes that its contacts need. "
        f"{flag('peers', 'pairing')} {flag('p', 1)} "
        f"{flag('period', period)} has about as many exchanges and wastes none; so does "
        f"{flag('routes', 'pairs')}, for up to some dozens of workers"
    )


def _unread_examples(setup: RunSpec) -> str | None:
    """Warns if client sampling or unequal shards leave training examples unread."""
    config = setup.config
    participation = config["participation"]
    if setup.batches.shards is None:
        unread = f"about {1 - participation:.0%} of the stream's batches stay unread"
        return f"with {flag('participation')}, {unread}" if participation < 1 else None
    if config["shards"] in EQUAL and participation == 1:  # An epoch then reads all shards alike.
        return None
    shard_sizes = sizes_of(setup.batches.shards)
    steps = setup.engine.steps_after(config["epochs"])
    examples_read = round(participation * steps * config["batch_size"] / config["workers"])
    unread = np.maximum(shard_sizes - examples_read, 0).sum()
    if not unread:
        return None
    about = "about " if participation < 1 else ""
    at_least = "at least " if participation < 1 else ""
    return (
        f"a worker reads {about}{examples_read:,} examples in this run, and the largest shard has "
        f"{shard_sizes.max():,}, so {at_least}{unread:,} of all {shard_sizes.sum():,} stay "
        "unread: train for longer"
    )


def _narrow_parameters(setup: RunSpec) -> str | None:
    """Warns of parameters with fewer than 32 bits, in which small updates are rounded away."""
    config = setup.config
    step = setup.engine.program.step
    params = setup.engine.worker_state.params
    # If the task wraps its optimizer, the arrays that the wrapper passes on are checked, since they may
    # be master weights in float32. The first of the step's `parts` is the learning rate.
    if step.usage.accepted_by_wrapper is not None:  # It is None without a wrapper.
        params = optimizer_needs.inside_wrapper(config, step.parts(config.traced)[0], params)
    narrow = {leaf.dtype.name for leaf in jax.tree.leaves(params) if leaf.dtype.itemsize < 4}
    if not narrow:
        return None
    return (
        f"parameters in {' and '.join(sorted(narrow))} lose every update below half of their last "
        f"digit: let init return float32 parameters, and cast them in the loss"
    )


def _statistics(setup: RunSpec) -> str | None:
    """Warns if --share-statistics has no effect, or is missing under client sampling."""
    is_shared = setup.config["share_statistics"]
    is_sampled = setup.config["participation"] < 1
    has_state = statistics.has_shared_arrays(setup.engine.worker_state.model_state)
    if is_shared and not (is_sampled or has_state):
        return f"{flag('share_statistics', True)} has no effect: the model has no state"
    # `step.shared` lists the leaves of the model state that are averaged with the gradients.
    if is_shared and setup.config.spec.averages_gradients and not setup.engine.program.step.shared:
        return f"{flag('share_statistics', True)} has no effect: training reads no state that differs"
    if is_sampled and has_state and not is_shared:
        return (
            "a worker's batch statistics stay behind the parameters while it rests, so the scores may "
            f"be far too low: give a new run {flag('share_statistics', True)}"
        )
    return None


def _three_axes(setup: RunSpec) -> str | None:
    """Warns of arrays with three axes, which may be stacked layers, under a layer-wise optimizer.

    Muon always warns, since it leaves such arrays to Adam. The other optimizers warn only for a task
    from `--task` that does not say which of its arrays are stacked.
    """
    config = setup.config
    name = config["optimizer"]
    if name not in LAYERWISE or not config["layerwise"]:
        return None
    params = setup.engine.worker_state.params
    stacked_axes = config.task.stacked(params)
    if name != "muon" and (stacked_axes is not None or config.data.task is None):
        return None
    layer_axes = np.array([leaf.ndim for leaf in jax.tree.leaves(params)])
    stacked_leaves = jax.tree.leaves(stacked_axes)
    if stacked_leaves:  # True marks an array whose first axis counts layers. That axis is subtracted.
        layer_axes = layer_axes - stacked_leaves
    num_arrays = (layer_axes == 3).sum()
    if not num_arrays:
        return None
    treatment = "trains with Adam" if name == "muon" else "takes for one layer"
    remedy = ". If they hold stacked layers, say so with Task(stacked=...)" if config["task"] else ""
    return f"{name} {treatment} each of the {num_arrays} array(s) with three axes{remedy}"
