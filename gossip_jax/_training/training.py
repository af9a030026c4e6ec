"""A worker's state, one training step, and an epoch as one compiled loop.

All are written for a single worker. Map them over workers with `gossip_jax.place(...).map(...)`.

A *route* is a permutation of the workers, compiled as one `ppermute`, and a *turn* is a set of routes
that a graph uses together. `Round.num_routes` is the range of how many routes a round may use; it is
known at compile time.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array, lax
from jax.typing import ArrayLike
from jaxtyping import Float, Key

from gossip_jax import exchange
from gossip_jax._base import axis, keys
from gossip_jax._base._typing import jitted
from gossip_jax._base.keys import Purpose
from gossip_jax.graphs._graph import Graph
from gossip_jax.schedules import CommunicationSchedule
from gossip_jax.schedules.rounds import Round, all_routes, for_all_workers, routes_in_use, silent_round
from gossip_jax.spec._optimizer import apply_gradients

_MAX_BRANCHES = 8  # the most routes for which `by_route` compiles a separate step each
_SMALL_STATE_BYTES = 2**22  # bytes of a worker's state that a conditional can copy in negligible time

Loss = Callable[[Any, Any, Any, Key[Array, ""]], tuple[Float[Array, ""], Any]]
"""One worker's training loss: (params, model_state, batch, key) -> (loss, model_state)."""

Update = Callable[[Any, Any, Round, Key[Array, ""]], tuple[Any, Float[Array, ""]]]
"""One worker's training step: (state, batch, round, key) -> (state, loss)."""


class WorkerState(NamedTuple):
    """One worker's training state. A run's state is the same, stacked over workers: [W, ...]."""

    params: Any  # the replica θ_i
    opt_state: Any  # the state of the optimizer and the protocol; not exchanged
    model_state: Any  # other model variables, such as batch-norm statistics; not exchanged


def init_worker(params: Any, model_state: Any, optimizer: optax.GradientTransformation) -> WorkerState:
    """Returns a worker's initial state. All workers must start from the same parameters."""
    return WorkerState(params, optimizer.init(params), model_state)


def rounds_key(seed: int) -> Key[Array, ""]:
    """Returns the key from which a trainer run with `--seed seed` draws its rounds.

    With `decentralise(optimizer, protocol, draw, key=rounds_key(seed))` and the run's communication
    schedule, your own loop exchanges between the same workers at the same steps as that run.

    Examples:
      >>> import gossip_jax as gj
      >>> draw = gj.uniform_peers(4, p=0.5)
      >>> recorded = draw_rounds(draw, gj.keys.run_key(3), first_step=1, num_updates=10)
      >>> bool((draw(rounds_key(3), 10).peer == recorded.peer[-1]).all())
      True
    """
    return keys.derive(keys.run_key(seed), Purpose.ROUNDS)


@jitted("draw", "num_updates")
def draw_rounds(
    draw: CommunicationSchedule, key: Key[Array, ""], first_step: ArrayLike, num_updates: int
) -> Round:
    """Returns the stacked rounds of consecutive steps. Compiled once for each `draw` and `num_updates`.

    The rounds use a key derived from the run's, so `train_epoch` can take the same `key`. For
    `key=run_key(seed)`, `decentralise(..., key=rounds_key(seed))` draws the same rounds.

    Args:
      draw: the communication schedule.
      key: the run's key.
      first_step: the first step, counted from 1.
      num_updates: the number of steps, T.

    Returns:
      Stacked rounds, with `step` int32 [T].
    """
    steps = first_step + jnp.arange(num_updates, dtype=jnp.int32)
    return jax.vmap(draw, in_axes=(None, 0))(keys.derive(key, Purpose.ROUNDS), steps)


def train_update(
    loss: Loss, optimizer: optax.GradientTransformationExtraArgs
) -> Callable[[WorkerState, Any, Round, Array], tuple[WorkerState, Array]]:
    """Returns one worker's training step: `(state, batch, round, key) -> (state, loss)`."""

    def update(state: WorkerState, batch: Any, round: Round, key: Array) -> tuple[WorkerState, Array]:
        gradient = jax.value_and_grad(loss, has_aux=True)
        with jax.named_scope("gradient"):
            (value, model_state), grads = gradient(state.params, state.model_state, batch, key)
        with jax.named_scope("optimizer"):
            params, opt_state = apply_gradients(
                optimizer, grads, state.opt_state, state.params, round=round
            )
        return WorkerState(params, opt_state, model_state), value

    return update


def train_epoch(
    loss: Loss,
    optimizer: optax.GradientTransformationExtraArgs,
    batch_size: int,
    axis_name: str = "workers",
    lockstep: str | None = None,
    wrap: Callable[[Update], Update] | None = None,
) -> Callable[..., tuple[Any, Array]]:
    """Returns one worker's epoch as one loop: `(state, shard, rounds, key) -> (state, mean loss)`.

    The shard is this worker's part of the training set, a pytree of arrays [n, ...]. It is shuffled in
    every epoch, and examples that do not fill a last batch are left out of that epoch. Share `rounds`
    and `key` between workers (`in_axes=None`). The example order and the model's keys are derived from
    the steps of the rounds, so give each epoch the rounds of its own steps.

    An optional fifth argument, `worker`, is the ID from which the shuffle and dropout keys are derived;
    by default the axis index. Pass the original ID after workers were removed, to keep their random
    streams.

    Steps are compiled separately for silent rounds, for rounds with one route and for rounds with more,
    as far as `Round.num_routes` allows these. A silent step thus costs as much as without a protocol,
    plus a look at the next round on GPUs. If a worker's state is at most 4 MiB, all steps share one
    program, which halves the compile time. The programs stay separate if the workers are mapped across
    devices and there is a `wrap`, which may skip silent steps. Under `lockstep`, at any size, there is
    one program for the steps at which all runs are silent, and one for all others. An epoch has no
    reverse-mode derivative.

    On CPU, do not use it for a model with convolutions. Inside a loop, XLA computes their gradients
    with naive code that is over ten times slower. Call a mapped `train_update` for each step instead.

    Args:
      loss: one worker's training loss.
      optimizer: the local optimizer with its protocol, as `decentralise` returns it.
      batch_size: the number of examples in one worker's mini-batch.
      axis_name: the worker axis.
      lockstep: the name of a `jax.vmap` axis over several runs, each with its own rounds. They advance
        together, and if one communicates, all run the communicating step.
      wrap: transforms the step function, as `gossip_jax.health.track_nonfinite` does. The state is then
        that of the transformed step.

    Returns:
      The epoch. It runs one step for each of its stacked rounds, at most `n // batch_size`.

    Raises:
      ValueError: when the epoch is traced, if the rounds are not stacked or too many for the shard, or
        if the shard's arrays have different numbers of examples.

    Examples:
      >>> import gossip_jax as gj
      >>> def loss(params, model_state, batch, key):
      ...     return jnp.mean((params - batch) ** 2), model_state
      >>> optimizer = optax.chain(optax.sgd(0.1), gj.elastic_gossip(alpha=0.5))
      >>> workers, draw, key = gj.place(2), gj.uniform_peers(2, p=1 / 4), jax.random.key(0)
      >>> epoch = workers.map(train_epoch(loss, optimizer, batch_size=4), in_axes=(0, 0, None, None))
      >>> state = workers.replicate(init_worker(jnp.zeros(()), {}, optimizer))
      >>> examples = workers.split(jnp.ones(80))  # 40 for each worker: ten steps
      >>> for first in (1, 11, 21):
      ...     state, mean_loss = epoch(state, examples, draw_rounds(draw, key, first, 10), key)
      >>> [round(one, 3) for one in state.params.tolist()]
      [0.999, 0.999]
    """
    update = train_update(loss, optimizer)
    if wrap is not None:
        update = wrap(update)

    def epoch(
        state: WorkerState, shard: Any, rounds: Round, key: Array, worker: ArrayLike | None = None
    ) -> tuple[WorkerState, Array]:
        if rounds.step.ndim != 1:
            raise ValueError(
                f"train_epoch: rounds must be stacked, with step [T]; got {rounds.step.shape}"
            )
        lengths = sorted({leaf.shape[0] for leaf in jax.tree.leaves(shard)})
        if len(lengths) > 1:
            raise ValueError(
                f"train_epoch: the arrays of a shard must have the same number of examples; got "
                f"{' and '.join(map(str, lengths))}"
            )
        num_updates = rounds.step.shape[0]
        num_examples = lengths[0]
        if num_updates * batch_size > num_examples:
            raise ValueError(
                f"train_epoch: {num_updates} updates of {batch_size} examples need a shard of "
                f"{num_updates * batch_size}; got {num_examples}"
            )
        rounds = for_all_workers(rounds, axis_name)
        crosses_devices = axis.bound(axis_name).devices is not None
        # `by_route` compiles a branch for each route, so that transfers overlap with computation. On
        # CPU they do not overlap, and the branches would copy the state. In lockstep, each run has its
        # own route, so all branches would run.
        can_overlap = crosses_devices and lockstep is None and not axis.is_on_cpu()
        routed_update = by_route(update) if can_overlap else update
        worker = axis.worker_index(axis_name) if worker is None else worker
        shuffle_key = keys.derive(key, Purpose.SHUFFLE, rounds.step[0], worker)
        order = jax.random.permutation(shuffle_key, num_examples)
        batches = order[: num_updates * batch_size].reshape(num_updates, batch_size)
        is_small = sum(leaf.nbytes for leaf in jax.tree.leaves(state)) <= _SMALL_STATE_BYTES
        # A device may skip only a step whose program has no collective, since the others would wait.
        may_skip_steps = crosses_devices and wrap is not None
        shares_program = is_small and not may_skip_steps
        variants, variant_of = _step_variants(rounds, lockstep, shares_program)

        # The carry of the loops below is (index of the step, state, sum of the losses).
        def step(carry: Any, num_routes: range) -> Any:
            index, state, total_loss = carry
            round = jax.tree.map(lambda leaf: leaf[index], rounds).replace(num_routes=num_routes)
            if round.is_silent:  # a silent round is a constant
                round = silent_round(rounds.num_workers, round.step)
            step_key = keys.derive(key, Purpose.MODEL, round.step, worker)
            batch = jax.tree.map(lambda leaf: leaf[batches[index]], shard)
            state, step_loss = routed_update(state, batch, round, step_key)
            return index + 1, state, total_loss + step_loss.astype(jnp.float32)

        def advance(carry: Any, variant: int, num_routes: range) -> Any:
            """Runs consecutive steps for as long as their rounds need this variant of the step."""

            def is_next(carry: Any) -> Array:
                index, _, _ = carry
                return (index < num_updates) & (variant_of[index] == variant)

            return lax.while_loop(is_next, functools.partial(step, num_routes=num_routes), carry)

        def advance_all(carry: Any) -> Any:
            """Runs at least one step, by trying each variant once."""
            if len(variants) == 1:
                return step(carry, variants[0])
            for variant, num_routes in enumerate(variants):
                carry = advance(carry, variant, num_routes)
            return carry

        start = (jnp.int32(0), state, exchange.varying(jnp.float32(0), axis_name))
        _, state, total_loss = lax.while_loop(lambda carry: carry[0] < num_updates, advance_all, start)
        return state, total_loss / num_updates

    return epoch


def _step_variants(
    rounds: Round, lockstep: str | None, shares_program: bool
) -> tuple[list[range], Array]:
    """Chooses the variants of the step that are compiled separately.

    Separate variants make silent steps free, and fuse an exchange over a single route with the update.

    Args:
      rounds: the stacked rounds of T steps.
      lockstep: the name of a `jax.vmap` axis over runs that advance together, or None.
      shares_program: whether all steps are to share one variant.

    Returns:
      The `Round.num_routes` of each variant, and the index of each round's variant, int32 [T].
    """
    possible_counts = rounds.num_routes
    route_counts = routes_in_use(rounds).sum(axis=1)
    may_be_silent = 0 in possible_counts
    # In lockstep, one run may communicate while others are silent. So variant 0 is for steps at which
    # all runs are silent, and variant 1, for all other steps, must allow a silent round too.
    if lockstep is not None and may_be_silent and max(possible_counts) > 0:
        any_run_communicates = lax.pmax((route_counts > 0).astype(jnp.int32), lockstep)
        return [range(1), possible_counts], any_run_communicates
    if shares_program or lockstep is not None:
        return [possible_counts], jnp.zeros_like(route_counts)

    # The variants are for no route, for one route and for more, as far as those can occur.
    variants = [range(count, count + 1) for count in (0, 1) if count in possible_counts]
    larger_counts = possible_counts[len(variants) :]
    # If rounds may be silent, a count of 0 or 1 is the variant's index. If not, one route has index 0.
    variant_up_to_one = route_counts if may_be_silent else 0
    variant_of = jnp.where(route_counts > 1, len(variants), variant_up_to_one)
    if larger_counts:
        variants.append(larger_counts)
    return variants, variant_of.astype(jnp.int32)


def by_route(update: Update) -> Update:
    """Compiles a step once for each route, if its round is known to use exactly one.

    A transfer over a route that is known at compile time overlaps with the gradient computation. This
    hides the communication of one-peer graphs, which use one of a few routes per step. The program
    grows with the number of routes. So with more than eight, or if an exchange takes two routes, the
    step is left as it is, with a conditional around the transfer.

    Args:
      update: one worker's step, `(state, batch, round, key) -> (state, loss)`. Create its optimizer
        without a `draw`: only a round that is an argument is known before the gradient.

    Examples:
      >>> import gossip_jax as gj
      >>> draw, workers = gj.schedules.round_robin(gj.graphs.exponential(4)), gj.place(4, "vmap")
      >>> optimizer = gj.decentralise(optax.sgd(0.1), gj.dpsgd())
      >>> def update(state, batch, round, key):
      ...     params, opt_state = state
      ...     updates, opt_state = optimizer.update(params - batch, opt_state, params, round=round)
      ...     return (optax.apply_updates(params, updates), opt_state), jnp.sum((params - batch) ** 2)
      >>> train, key = workers.map(by_route(update), in_axes=(0, 0, None, None)), keys.run_key(0)
      >>> state = workers.replicate((jnp.zeros(3), optimizer.init(jnp.zeros(3))))
      >>> for t in range(1, 51):
      ...     state, loss = train(state, jnp.ones((4, 3)), draw(key, t), key)
      >>> bool(loss.max() < 1e-3)
      True
    """

    def routed(state: Any, batch: Any, round: Round, key: Array) -> tuple[Any, Array]:
        round = for_all_workers(round, "workers")
        graph = round.graph
        uses_one_route = round.peer is None and round.num_routes == range(1, 2)
        if not uses_one_route or not _has_few_independent_routes(graph):
            return update(state, batch, round, key)

        def on_turn(turn: int, state: Any, batch: Any, key: Array) -> tuple[Any, Array]:
            known_round = all_routes(graph.turn(turn), round.step).replace(inactive=round.inactive)
            return update(state, batch, known_round, key)

        # Each branch sees a fixed graph. So the step is also traced with the real round, to raise the
        # error of a protocol that refuses a graph that changes.
        jax.eval_shape(update, state, batch, round, key)
        turns = [functools.partial(on_turn, turn) for turn in range(graph.num_turns)]
        # Route e is turn e here, and `argmax` finds the only route in use.
        return lax.switch(round.routes.argmax(), turns, state, batch, key)

    return routed


def _has_few_independent_routes(graph: Graph) -> bool:
    """Whether a graph has a few routes, each of which is a turn and a whole exchange by itself."""
    if graph.num_routes != graph.num_turns or not 1 < graph.num_routes <= _MAX_BRANCHES:
        return False
    # One route is a whole exchange in a directed graph (no `inverse`), or if workers swap in pairs. In
    # any other undirected graph, an exchange also takes the route back.
    return graph.inverse is None or graph.has_only_matchings
