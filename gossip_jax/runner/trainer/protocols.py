"""What a protocol is run with: the local optimizer, and the law of its rounds."""

import math
from collections.abc import Mapping
from typing import Any

import optax
from jax import Array

from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Config, ProtocolName, optimizers

USUAL: tuple[ProtocolName, ...] = (
    "no_communication",
    "all_reduce",
    "elastic_gossip",
    "gossiping_sgd",
    "elastic_averaging",
    "dpsgd",
    "push_sum",
    "local_sgd",
)
"""What is shown and measured where no protocols are named: to compile all takes minutes."""


def make_optimizer(
    compiled: Config, traced: Mapping[str, Array], updates_per_epoch: int, key: Array | None = None
) -> optax.GradientTransformationExtraArgs:
    """The local optimizer and its learning rate, with the protocol in its place.

    The rate is that of the run's update, which its round says: an optimizer that counts for itself
    stands still while its worker sits out.

    Args:
      compiled: the settings that are compiled in.
      traced: the learning rate, and the protocol's options that are values of the program, by name.
      updates_per_epoch: tells after which updates the learning rate falls.
      key: of the run, for protocols that draw something themselves; `init` needs none.
    """
    options: dict[str, Any] = dict(traced)
    rate: Any = options.pop("learning_rate")
    num_updates = None
    falls: dict[int, float] = {}
    for factor, epochs in (
        (0.5, compiled.optimization.halve_after),
        (0.1, compiled.optimization.tenth_after),
    ):
        for last in (epoch * updates_per_epoch for epoch in epochs):
            if last < 2**31:  # no update has a later number
                falls[last] = factor * falls.get(last, 1.0)
    if falls:
        rate = optax.piecewise_constant_schedule(rate, falls)
    if compiled.optimization.schedule == "cosine":
        num_updates = compiled.training.epochs * updates_per_epoch
    rate = optimizers.schedule(rate, compiled["warmup"], num_updates)
    options |= compiled.select(compiled.spec.compiled)
    if compiled.spec.draws:
        options["key"] = key
    if callable(rate) and compiled.spec.follows_learning_rate:
        options["learning_rate"] = rate

    def joined(rate: Any) -> optax.GradientTransformationExtraArgs:
        local = optimizers.make(
            compiled["optimizer"],
            compiled["optimizer_args"],
            rate,
            compiled["momentum"],
            compiled["clip"],
        )
        return compiled.spec.join(local, **options)

    if not callable(rate):
        return joined(rate)

    def at(count: Any) -> optax.GradientTransformationExtraArgs:
        now = rate(count)
        return joined(
            now if compiled.optimization.optimizer in optimizers.OF_ONE_RATE else lambda _: now
        )

    def update(updates: Any, state: Any, params: Any = None, *, round: Any = None, **others: Any):
        return at(round.step - 1).update(updates, state, params, round=round, **others)

    return optax.GradientTransformationExtraArgs(lambda params: at(0).init(params), update)


def as_often(protocol: str, p: float) -> dict[str, Any]:
    """The settings with which a protocol communicates about as often as with this probability."""
    spec = SPECS[protocol]
    period = {"period": round(1 / p)}
    if spec.rounds == "graph":
        often = {"p": p, "peers": "graph", "graph": "exponential", "routes": "at_random"}
    elif spec.rounds == "peers":
        often = {"p": p}
    elif spec.is_of_every_update or (spec.rounds == "none" and "period" not in spec.compiled):
        often = {}
    else:
        often = period
    if "fragments" in spec.compiled:  # which divides the period
        often["fragments"] = math.gcd(4, round(1 / p))
    return {"protocol": protocol} | often
