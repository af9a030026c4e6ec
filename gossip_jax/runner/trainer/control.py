"""Gives each step its communication probability p and its moving rate α.

They follow their schedules, or the decisions of a *controller*: a function on the host that gets
measurements of the run at regular intervals.
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jaxtyping import Float32, PyTree

from gossip_jax._base import checks, keys
from gossip_jax.runner.config import Resolved, schedules, user_objects
from gossip_jax.runner.tasks.user.loading import UserCodeError, user_code
from gossip_jax.runner.util import retracing
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log

SKETCH_SIZE = 1021  # a prime, so that no column of a matrix falls into one bucket

# Random exchanges make the distance jump. So p aims well below the target, and falls slowly.
_AIM = 0.6  # as a fraction of the target distance
_LEAST_FACTOR = 0.85  # One decision multiplies p by a factor between these two.
_LARGEST_FACTOR = 4.0
_LEAST_P = 2**-10  # The floor is positive, so that multiplying p can raise it again.
_ROUNDING = 1e-6  # A schedule may overshoot 0 or 1 by this much, and is then clipped.
_CHECKED_AT_FIRST = 2**20  # steps, spread over the run; the others are checked with their epoch
_MOST_STEPS = 2**31 - 1  # Steps are counted in int32.


class Decision(NamedTuple):
    """What was measured after a step, and the p and α that hold from there on. See `Measurement`."""

    step: int
    distance: float
    loss: float
    bytes_sent: float
    p: float
    alpha: float
    epoch_loss: float  # the sum over the epoch so far, from which the next `loss` is counted
    epoch_steps: int  # the number of losses in that sum, over all workers
    costs: tuple[tuple[float, float], ...] = ()  # each p that the controller priced, with its cost


class Measurement(NamedTuple):
    """What a controller gets: before the first step, and then every `control_every` steps."""

    step: int
    """The number of steps done."""
    num_steps: int
    """The length of the run."""
    distance: float
    """The consensus distance. For a model of over 1,021 numbers it is an estimate, from a random sketch
    of that size, and typically 2% off."""
    loss: float
    """The mean training loss since the last decision, or since the epoch began if that was later. NaN
    before the first step."""
    bytes_sent: float
    """The mean over workers so far, with the measurements; NaN if it is unknown."""
    p: float
    """The present communication probability."""
    alpha: float
    """The present moving rate."""
    every: int
    """The number of steps for which the decision will hold."""
    cost: Callable[[float], float]
    """Maps a p to what `bytes_sent` would grow by up to the next decision. It counts the rounds."""
    earlier: tuple[Decision, ...]
    """All earlier decisions, so that a controller needs no state that a resumed run would lack."""


Controller = Callable[[Measurement], Mapping[str, float]]
"""Returns the new "p", "alpha", both or neither."""


def consensus_control(now: Measurement, target: float, budget: float | None = None) -> dict[str, float]:
    """Sets p so that the consensus distance stays below a target, as far as a budget of bytes allows.

    The squared distance is about proportional to 1 / p. So p is multiplied by the square of the
    distance over 0.6 times the target, but at least by 0.85 and at most by 4. It is then halved until
    the next steps cost at most twice their share of the bytes that are left.

    Args:
      now: the measurement.
      target: the consensus distance to stay below.
      budget: the most bytes that a worker sends in the run, on average and with the measurements.

    Raises:
      ValueError: the bytes are unknown, or the measurements alone exceed the budget.

    References:
      Kong, Lin, Koloskova, Jaggi, Stich, *Consensus Control for Decentralized Deep Learning*, 2021
      (https://arxiv.org/abs/2102.04828)
    """
    factor = min(max((now.distance / (_AIM * target)) ** 2, _LEAST_FACTOR), _LARGEST_FACTOR)
    p = min(max(now.p * factor if now.step else now.p, _LEAST_P), 1.0)
    if budget is None:
        return {"p": p}
    intervals_left = math.ceil((now.num_steps - now.step) / now.every)  # until the run's end
    measurement_bytes = now.cost(0.0)
    bytes_left = budget - now.bytes_sent - intervals_left * measurement_bytes
    if math.isnan(bytes_left):
        raise ValueError("a budget needs a protocol whose bytes can be counted in advance")
    if bytes_left < 0 and not now.step:
        raise ValueError(
            f"the measurements alone take {intervals_left * measurement_bytes:,.0f} bytes, more than "
            f"the budget: raise it, or {flag('control_every')}"
        )
    while p and now.cost(p) - measurement_bytes > bytes_left * min(2 / intervals_left, 1):
        p = p / 2 if p > _LEAST_P else 0.0
    return {"p": p}


class Control:
    """Gives each step its p and α.

    Attributes:
      decisions: the controller's decisions, in the order of their steps.
    """

    def __init__(self, config: Resolved, num_steps: int):
        """Imports the user's schedules and controller. Raises ValueError if a value is out of range."""
        self._config = config
        self._num_steps = num_steps
        self.decisions: list[Decision] = []
        # `RATES` names p and α. A value that is text, and not a number, describes a schedule.
        names = [
            name for name in user_objects.RATES if isinstance(config[name], str) and config.varies(name)
        ]
        self._schedules = {name: self._schedule(name) for name in names}
        self._controller: Controller | None = None
        self._has_warned = False
        reference = config.communication.controller
        if reference is not None:
            self._controller = user_objects.function("controller", reference, config.data.task_dir)
        elif config.communication.target_distance is not None:
            target = config.communication.target_distance
            budget = config.communication.byte_budget
            self._controller = functools.partial(consensus_control, target=target, budget=budget)
        self._checked = dict.fromkeys(names, (math.inf, -math.inf))  # the least and the largest value
        last_step = min(num_steps, _MOST_STEPS)
        for name in names:
            steps = (
                np.linspace(1, last_step, min(last_step, _CHECKED_AT_FIRST)).round().astype(np.int64)
            )
            self.at(name, steps)  # This raises if a value is out of range.

    def at(self, name: str, steps: np.ndarray) -> Float32[np.ndarray, " T"] | None:
        """Returns "p" or "alpha" at steps that count from 1; None if it is constant.

        Raises:
          ValueError: its schedule fails, or gives a value that is out of range.
        """
        if not self._config.varies(name):
            return None
        last_step = min(self._num_steps, _MOST_STEPS)
        # Spare rounds are drawn for steps beyond the run's ends, which get the nearest step's value.
        counts = np.clip(steps - 1, 0, last_step - 1).astype(np.int32)
        if name in self._schedules:
            with user_code(flag(name, self._config[name])):
                values = np.asarray(self._schedules[name](counts), np.float32).reshape(counts.shape)
            values = np.where(abs(values - 0.5) < 0.5 + _ROUNDING, values.clip(0, 1), values)
            self._check_extremes(name, counts, values)
            return values
        decided = [(decision.step, getattr(decision, name)) for decision in self.decisions]
        # Each pair holds a number of steps done, and the value from there on.
        return schedules.piecewise([(0, self._config[name]), *decided], counts)

    def next_decision(self, step: int) -> float:
        """Returns the first later step after which the controller is asked; infinity without one."""
        every = self._config.communication.control_every
        return math.inf if self._controller is None else (step // every + 1) * every

    def is_due(self, step: int) -> bool:
        """Returns whether the controller is asked after this number of steps."""
        return self.next_decision(step - 1) == step

    def decide(
        self,
        step: int,
        distance: float,
        epoch_loss: tuple[float, int, int],
        bytes_sent: float,
        cost: Callable[[float], float],
        agreed: Callable[[list[float]], list[float]],
    ) -> None:
        """Records the decision after a step. A replay that measures the same keeps the recorded one.

        Args:
          step: the number of steps done.
          distance: the consensus distance. If it is not finite, p and α stay: recovery comes first.
          epoch_loss: the sum of the epoch's losses, their number, and the step before the epoch.
          bytes_sent: the bytes sent so far, as a mean over workers.
          cost: maps a p to the bytes that a worker would send up to the next decision.
          agreed: maps this process's [p, α] to those of the first process.

        Raises:
          ValueError: the controller fails, or returns anything but allowed values.
        """
        if any(decision.step == step and decision.distance == distance for decision in self.decisions):
            return
        total, count, epoch_start = epoch_loss
        earlier = [decision for decision in self.decisions if decision.step < step]
        self.decisions = earlier
        new_total = total
        new_count = count
        if earlier and earlier[-1].step > epoch_start:  # that decision has seen a part of the sum
            new_total -= earlier[-1].epoch_loss
            new_count -= earlier[-1].epoch_steps
        loss = new_total / new_count if new_count else math.nan
        # p and α are placeholders until the controller has answered.
        measured = Decision(
            step, distance, loss, bytes_sent, p=0, alpha=0, epoch_loss=total, epoch_steps=count
        )
        costs: dict[float, float] = {}
        answer = self._answer(measured, earlier, lambda p: costs.setdefault(float(p), cost(p)))
        p, alpha = agreed(answer)
        self.decisions.append(measured._replace(p=p, alpha=alpha, costs=tuple(costs.items())))

    def answers(self) -> list[list[float]]:
        """Gives the controller the measurements of all decisions again, and returns each p and α.

        Raises:
          ValueError: the controller fails, or asks for a cost that was not recorded.
        """

        def cost(decision: Decision, p: float) -> float:
            recorded = dict(decision.costs).get(float(p))
            if recorded is None:
                raise UserCodeError(f"it asks for the cost of p = {p}, which was not recorded")
            return recorded

        return [
            self._answer(decision, self.decisions[:index], functools.partial(cost, decision))
            for index, decision in enumerate(self.decisions)
        ]

    def recorded(self, step: int) -> list[dict[str, Any]]:
        """Returns the decisions under which a run's first steps were taken, as JSON values."""
        return [decision._asdict() for decision in self.decisions if decision.step < step]

    def restore(self, recorded: Sequence[Mapping[str, Any]]) -> None:
        """Sets the decisions from `recorded` ones, in which null is a number that is not finite."""

        def restored(value: Any) -> Any:
            if isinstance(value, list | tuple):
                return tuple(restored(item) for item in value)
            return math.nan if value is None else value

        self.decisions = []
        for fields in recorded:
            self.decisions.append(Decision(**{name: restored(value) for name, value in fields.items()}))

    def _answer(
        self, measured: Decision, earlier: Sequence[Decision], cost: Callable[[float], float]
    ) -> list[float]:
        """Returns [p, α] after a measurement.

        A value stays as it was if the controller leaves it out, or if the distance is not finite.
        """
        assert self._controller is not None
        values = self._config.select(("p", "alpha"))
        if earlier:
            values = {"p": earlier[-1].p, "alpha": earlier[-1].alpha}
        if math.isfinite(measured.distance):
            now = Measurement(
                step=measured.step,
                num_steps=self._num_steps,
                distance=measured.distance,
                loss=measured.loss,
                bytes_sent=measured.bytes_sent,
                every=self._config.communication.control_every,
                cost=cost,
                earlier=tuple(earlier),
                **values,
            )
            values |= self._ask(self._controller, now)
        return list(values.values())

    def _ask(self, controller: Controller, now: Measurement) -> dict[str, float]:
        """Calls the controller, and returns its answer after checking it."""
        name = "target_distance" if self._config.communication.controller is None else "controller"
        what = flag(name, self._config[name])
        with user_code(what):
            answer = controller(now)
        allowed = [rate for rate in user_objects.RATES if self._config.varies(rate)]
        if not (isinstance(answer, Mapping) and answer.keys() <= set(allowed)):
            raise ValueError(
                f"{what} must return a dict with at most {' and '.join(allowed)}, which this run uses; "
                f"got {answer!r:.80}"
            )
        # The budget has held p back if the built-in controller would answer differently without it.
        # A user's controller has no target, and so gets no warning.
        target = self._config.communication.target_distance or math.inf
        if not self._has_warned and now.distance > target and answer != consensus_control(now, target):
            self._has_warned = True
            log.warning(
                f"after {now.step} steps, the consensus distance is {now.distance:.3g}, above {what}, "
                f"and {flag('byte_budget')} holds p back"
            )
        after = f"of {what} after {now.step} steps"
        return {rate: self._check(rate, f"the {rate} {after}", value) for rate, value in answer.items()}

    def _check_extremes(self, name: str, counts: np.ndarray, values: np.ndarray) -> None:
        """Checks those of a schedule's values that lie outside the range checked so far."""
        for extreme in (values.argmin(), values.argmax()):
            least, largest = self._checked[name]
            value = values[extreme].item()
            if not least <= value <= largest:
                what = f"{flag(name, self._config[name])} after {counts[extreme]} steps"
                self._check(name, what, value)
                self._checked[name] = min(least, value), max(largest, value)

    def _check(self, name: str, what: str, value: object) -> float:
        """Returns a value of "p" or "alpha" as a float. Raises ValueError if it is not allowed."""
        config = self._config
        number = checks.in_range("train", what, value, "[0, 1]")
        if name == "alpha" and number:  # The protocol may refuse an α that makes replicas diverge.
            round = jax.eval_shape(config.draw, keys.run_key(0), 1)
            config.spec.check(round, **config.protocol_options | {name: number})
        return number

    def _schedule(self, name: str) -> Callable[[np.ndarray], Any]:
        """Returns the schedule of "p" or "alpha", as a function of an array of counts of steps done."""
        text = self._config[name]
        if user_objects.names_user_code(text):  # it names a user's function
            function = user_objects.function(name, text, self._config.data.task_dir)
            return jax.jit(jax.vmap(retracing.anew()(function)))
        return functools.partial(schedules.piecewise, schedules.parse(name, text, self._num_steps))


def sketch(params: PyTree, key: Array) -> Array:
    """Returns at most `SKETCH_SIZE` numbers that are about as far from another worker's as `params`.

    This is the count sketch: the entries are added up in buckets, with signs that all workers share.
    """
    leaves = [jnp.ravel(leaf) for leaf in jax.tree.leaves(params)]
    real_parts = []
    for leaf in leaves:
        real_parts += [leaf.real, leaf.imag] if jnp.iscomplexobj(leaf) else [leaf]
    # Entries at or below this value are masks, such as -inf, and count as 0.
    lowest = float(jnp.finfo(jnp.bfloat16).min)
    rows = []
    for part in real_parts:
        wide = part.astype(jnp.float32)
        rows.append(jnp.where(wide <= lowest, 0, wide))
    if sum(len(row) for row in rows) <= SKETCH_SIZE:
        return jnp.concatenate(rows)
    total = jnp.zeros(SKETCH_SIZE, jnp.float32)
    offset = 0
    for row, row_key in zip(rows, jax.random.split(key, len(rows)), strict=True):
        signed = row * jax.random.rademacher(row_key, row.shape, jnp.float32)
        # Each array starts in the bucket after the previous one's end, and is padded to whole rows.
        padded = jnp.pad(signed, (offset, -(offset + len(row)) % SKETCH_SIZE))
        total += padded.reshape(-1, SKETCH_SIZE).sum(0)
        offset = (offset + len(row)) % SKETCH_SIZE
    return total
