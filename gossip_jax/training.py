"""The state of a run, one update, and an epoch as one loop: all as one worker sees it.

Place them on devices with `gossip_jax.place(...).map(...)`.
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

from gossip_jax import axis, exchange, keys
from gossip_jax._typing import jitted
from gossip_jax.draws import Draw
from gossip_jax.keys import Purpose
from gossip_jax.rounds import Round, all_routes, routes_in_use, silence

_MOST_BRANCHES = 8
_SMALL = 2**22  # bytes of a worker's state: to copy so much in a conditional takes next to no time

Loss = Callable[[Any, Any, Any, Key[Array, ""]], tuple[Float[Array, ""], Any]]
"""(params, model_state, batch, key) -> (loss, model_state)"""

Update = Callable[[Any, Any, Round, Key[Array, ""]], tuple[Any, Float[Array, ""]]]
"""(state, batch, round, key) -> (state, loss)"""


class WorkerState(NamedTuple):
    """What one worker holds. A run's state is the same, stacked over workers: [W, ...]."""

    params: Any  # its replica θ_i
    opt_state: Any  # of the optimizer and the protocol; stays local
    model_state: Any  # what else the model keeps, such as batch-norm statistics; stays local


def init_worker(params: Any, model_state: Any, optimizer: optax.GradientTransformation) -> WorkerState:
    """A worker's state before the first update. All workers must start from the same parameters."""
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
def draw_rounds(draw: Draw, key: Key[Array, ""], first_step: ArrayLike, num_updates: int) -> Round:
    """The rounds of consecutive updates, stacked. Compiled once for each `draw` and `num_updates`.

    They are those of a run by `train_epoch`, which keeps other uses of its key apart from them.
    For `key=run_key(seed)`, `decentralise(..., key=rounds_key(seed))` draws the same rounds.

    Args:
      draw: the law of the rounds.
      key: the run's key.
      first_step: the update to start with, counted from 1.
      num_updates: T.

    Returns:
      Stacked rounds, with `step` int32 [T].
    """
    steps = first_step + jnp.arange(num_updates, dtype=jnp.int32)
    return jax.vmap(draw, in_axes=(None, 0))(keys.derive(key, Purpose.ROUNDS), steps)


def train_update(
    loss: Loss, optimizer: optax.GradientTransformationExtraArgs
) -> Callable[[WorkerState, Any, Round, Array], tuple[WorkerState, Array]]:
    """One update of one worker: `(state, batch, round, key) -> (state, loss)`."""

    def update(state: WorkerState, batch: Any, round: Round, key: Array) -> tuple[WorkerState, Array]:
        gradient = jax.value_and_grad(loss, has_aux=True)
        with jax.named_scope("gradient"):
            (value, model_state), grads = gradient(state.params, state.model_state, batch, key)
        with jax.named_scope("optimizer"):
            updates, opt_state = optimizer.update(grads, state.opt_state, state.params, round=round)
            params = optax.apply_updates(state.params, updates)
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
    """An epoch of one worker, as one loop: `(state, shard, rounds, key) -> (state, mean loss)`.

    A last argument may say by which number the worker draws: where others are gone for good, those left
    draw what they would have drawn, whatever their place on the axis is now.

    The shard is this worker's part of the training set, a pytree of arrays [n, ...]. It is
    shuffled at every epoch, and the examples that do not fill a last batch wait for another one.
    Share `rounds` and `key` between workers (`in_axes=None`). The order of the examples and the keys of
    the model follow from the steps of the rounds: give each epoch those of its own updates.

    Updates in silent rounds are compiled for themselves, without an exchange: they cost what they would
    without a protocol, and on GPUs a look at the next round. So are those in which one route is in use,
    and those with more. What cannot be, as `Round.num_routes` says, is not compiled. Of a state of at
    most 4 MiB a worker all updates are compiled as one, which takes half the time; but not where
    workers have devices of their own and a `wrap`, which may spare them silent updates. An epoch cannot
    be differentiated in reverse mode.

    Args:
      loss: the training loss of one worker.
      optimizer: the local optimizer and the protocol, chained.
      batch_size: examples in one worker's mini-batch.
      axis_name: the worker axis.
      lockstep: an axis of `jax.vmap` over several runs, each with rounds of its own. They then go
        through their updates together, and where one of them talks, as if all did.
      wrap: makes of the update another one, such as `gossip_jax.health.watching` does; the state is
        then what that one takes.

    Returns:
      The epoch. It makes one update for each of its stacked rounds: `n // batch_size` of them, at most.

    Raises:
      ValueError: when the epoch is traced, the rounds are not stacked, or too many for the shard, or
        its arrays have different numbers of examples.

    Examples:
      >>> import gossip_jax as gj
      >>> def loss(params, model_state, batch, key):
      ...     return jnp.mean((params - batch) ** 2), model_state
      >>> optimizer = optax.chain(optax.sgd(0.1), gj.elastic_gossip(alpha=0.5))
      >>> workers, draw, key = gj.place(2), gj.uniform_peers(2, p=1 / 4), jax.random.key(0)
      >>> epoch = workers.map(train_epoch(loss, optimizer, batch_size=4), in_axes=(0, 0, None, None))
      >>> state = workers.replicate(init_worker(jnp.zeros(()), {}, optimizer))
      >>> examples = workers.split(jnp.ones(80))  # 40 for each worker: ten updates
      >>> for first in (1, 11, 21):
      ...     state, mean_loss = epoch(state, examples, draw_rounds(draw, key, first, 10), key)
      >>> [round(one, 3) for one in state.params.tolist()]
      [0.999, 0.999]
    """
    update = train_update(loss, optimizer)
    update = update if wrap is None else wrap(update)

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
        num_updates, num_examples = rounds.step.shape[0], lengths[0]
        if num_updates * batch_size > num_examples:
            raise ValueError(
                f"train_epoch: {num_updates} updates of {batch_size} examples need a shard of "
                f"{num_updates * batch_size}; got {num_examples}"
            )
        are_apart = axis.bound(axis_name).devices is not None
        # On CPU nothing travels while something else is computed, and branches would copy the state. Of
        # several runs each has a route of its own: all branches would be computed.
        is_known = are_apart and lockstep is None and not axis.is_on_cpu()
        of_route = by_route(update) if is_known else update
        worker = axis.worker_index(axis_name) if worker is None else worker
        shuffle_key = keys.derive(key, Purpose.SHUFFLE, rounds.step[0], worker)
        order = jax.random.permutation(shuffle_key, num_examples)
        batches = order[: num_updates * batch_size].reshape(num_updates, batch_size)
        is_small = sum(leaf.nbytes for leaf in jax.tree.leaves(state)) <= _SMALL
        is_spared = are_apart and wrap is not None
        kinds, kind_of = _kinds(rounds, lockstep, is_small and not is_spared)

        def step(carry: Any, numbers: range) -> Any:
            t, state, total = carry
            round = jax.tree.map(lambda leaf: leaf[t], rounds).replace(num_routes=numbers)
            if numbers == range(1):  # silent: even the routes are known
                round = silence(rounds.num_workers, round.step)
            key_of_step = keys.derive(key, Purpose.MODEL, round.step, worker)
            batch = jax.tree.map(lambda leaf: leaf[batches[t]], shard)
            state, value = of_route(state, batch, round, key_of_step)
            return t + 1, state, total + value.astype(jnp.float32)

        def advance(carry: Any, kind: int, numbers: range) -> Any:
            """As many updates as follow each other in rounds of one kind."""

            def is_next(carry: Any) -> Array:
                t, *_ = carry
                return (t < num_updates) & (kind_of[t] == kind)

            return lax.while_loop(is_next, functools.partial(step, numbers=numbers), carry)

        def advance_all(carry: Any) -> Any:
            if len(kinds) == 1:
                return step(carry, kinds[0])
            for kind, numbers in enumerate(kinds):
                carry = advance(carry, kind, numbers)
            return carry

        _, state, total = lax.while_loop(
            lambda carry: carry[0] < num_updates,
            advance_all,
            (jnp.int32(0), state, exchange.varying(jnp.float32(0), axis_name)),
        )
        return state, total / num_updates

    return epoch


def _kinds(rounds: Round, lockstep: str | None, is_small: bool) -> tuple[list[range], Array]:
    """What is compiled for itself, as numbers of routes; and which of these each round is, int32 [T].

    Silent updates cost nothing then, and an exchange over a single route is fused with the update.
    """
    numbers = rounds.num_routes
    count = routes_in_use(rounds).sum(axis=1)
    is_one_kind = 0 not in numbers or not max(numbers)
    if lockstep is not None and not is_one_kind:  # one of several runs may talk while others are silent
        return [range(1), numbers], lax.pmax((count > 0).astype(jnp.int32), lockstep)
    if is_small or lockstep is not None:
        return [numbers], jnp.zeros_like(count)
    few = [range(number, number + 1) for number in (0, 1) if number in numbers]
    more = numbers[len(few) :]
    kind_of = jnp.where(count > 1, len(few), count if 0 in numbers else 0)
    return [*few, more] if more else few, kind_of.astype(jnp.int32)


def by_route(update: Update) -> Update:
    """The same update, compiled once for each route, where a round is known to use a single one.

    What is sent over a route that is known travels while the gradient is computed. So one-peer graphs,
    which use one of a few routes at an update, communicate in the shadow of computing. It makes a
    program as many times larger as there are routes: more than eight, or routes of which two make an
    exchange, are left to a conditional around what is sent.

    Args:
      update: one worker's, `(state, batch, round, key) -> (state, loss)`. Make its optimizer without a
        `draw`: only a round that is an argument is known before the gradient.

    Examples:
      >>> import gossip_jax as gj
      >>> draw, workers = gj.in_turn(gj.graphs.exponential(4)), gj.place(4, "vmap")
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

    def of_one_route(state: Any, batch: Any, round: Round, key: Array) -> tuple[Any, Array]:
        graph = round.graph
        if not (
            round.peer is None
            and round.num_routes == range(1, 2)
            and 1 < graph.num_routes == graph.num_turns <= _MOST_BRANCHES
            and (graph.inverse is None or graph.is_of_matchings)
        ):
            return update(state, batch, round, key)

        def on(turn: int, state: Any, batch: Any, key: Array) -> tuple[Any, Array]:
            known = all_routes(graph.turn(turn), round.step).replace(away=round.away)
            return update(state, batch, known, key)

        jax.eval_shape(update, state, batch, round, key)  # a protocol may refuse a graph that changes
        turns = [functools.partial(on, turn) for turn in range(graph.num_turns)]
        return lax.switch(round.routes.argmax(), turns, state, batch, key)

    return of_one_route
