"""`apply_gradients`: an optimizer step that returns the new parameters."""

from collections.abc import Callable
from typing import Any

import optax

Apply = Callable[..., tuple[Any, Any]]
"""(grads, state, params, **extra_args) -> (new params, new state)"""


class Optimizer(optax.GradientTransformationExtraArgs):
    """An optax transformation with a faster way to compute the new parameters than through `update`.

    Args:
      init: as in optax.
      update: as in optax.
      apply: equivalent to `update` followed by `optax.apply_updates`; `apply_gradients` calls it.
    """

    apply: Apply | None = None  # `_replace` bypasses `__new__`, and its result must use `update`

    def __new__(cls, init: Callable[..., Any], update: Callable[..., Any], apply: Apply | None = None):
        """Creates the pair `(init, update)`, with `apply` as an attribute."""
        optimizer = super().__new__(cls, init, update)
        optimizer.apply = apply
        return optimizer


def apply_gradients(
    optimizer: optax.GradientTransformation | optax.MultiSteps,
    grads: Any,
    state: Any,
    params: Any,
    **extra_args: Any,
) -> tuple[Any, Any]:
    """Runs one optimizer step, and returns the new parameters and the new state.

    The result is that of `optimizer.update` followed by `optax.apply_updates`, up to rounding, and the
    state is the same, so the two can be mixed. The difference is speed. `update` has to write the
    updates to memory, in case the protocol changes them. Here the protocol changes the parameters in
    place, so a step without communication costs as much as a step of the local optimizer alone. Donate
    the parameters and the state to the jitted step to get this gain.

    Args:
      optimizer: the result of `decentralise`. Any other optax optimizer works too, such as a wrapper
        around that result, at the speed of its `update`.
      grads: this worker's gradients.
      state: the optimizer's state.
      params: this worker's parameters.
      extra_args: further arguments of `optimizer.update`, such as `round=` or `value=`.

    Returns:
      `(params, state)` after the step.

    Examples:
      >>> import jax.numpy as jnp
      >>> import gossip_jax as gj
      >>> optimizer, workers = gj.decentralise(optax.sgd(0.5), gj.local_sgd(period=1)), gj.place(2)
      >>> def step(params, state, target):
      ...     return apply_gradients(optimizer, params - target, state, params)
      >>> params, state = workers.replicate((0.0, optimizer.init(0.0)))
      >>> params, state = workers.map(step, donate_argnums=(0, 1))(params, state, jnp.array([1.0, 3.0]))
      >>> params.tolist()
      [1.0, 1.0]
    """
    if isinstance(optimizer, Optimizer) and optimizer.apply is not None:
        return optimizer.apply(grads, state, params, **extra_args)
    updates, state = optimizer.update(grads, state, params, **extra_args)
    return optax.apply_updates(params, updates), state
