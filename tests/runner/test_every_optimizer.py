"""Every optimizer and wrapper of optax ends where a plain loop ends, or is refused for a reason."""

import inspect
import typing

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from optax import contrib

from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.setup import initial_progress
from tests.support.trainer import set_up

STEPS = 6
X = np.random.default_rng(0).integers(-4, 5, (4, 2)).astype(np.float32) / 4
START = np.float32([[1, -0.5], [0.25, 2]])
SCHEDULE = optax.linear_schedule(0.0, 0.125, 3)


class Rows:
    """Every step sees all of X, of which each worker gets its part."""

    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        return np.stack([X[worker::num_workers]] * num_steps)


def around(wrapper, *arguments, **keywords):
    return lambda rate: wrapper(optax.adam(rate), *arguments, **keywords)


def before_sgd(first, *arguments, **keywords):
    return lambda rate: optax.chain(first(*arguments, **keywords), optax.sgd(rate))


def after_sgd(last, *arguments, **keywords):
    return lambda rate: optax.chain(optax.sgd(rate), last(*arguments, **keywords))


def is_odd(step, **_):
    return step % 2 == 1


PUBLIC = {name: one for module in (optax, contrib) for name, one in vars(module).items()}
FACTORIES = {
    name: one
    for name, one in PUBLIC.items()
    if callable(one) and not (name.startswith("_") or inspect.isclass(one) or typing.get_origin(one))
}
OPTIMIZERS = {
    name: one
    for name, one in FACTORIES.items()
    if [*inspect.signature(one).parameters][:1] == ["learning_rate"] and not name.startswith("scale_by")
} | {
    "noisy_sgd": lambda rate: optax.noisy_sgd(rate, key=0),
    "dpsgd": lambda rate: contrib.dpsgd(rate, 1.0, 0.5, key=0),
    "polyak_sgd": lambda rate: optax.polyak_sgd(scaling=rate),
    # These two divide by the first rate.
    "dadapt_adamw": lambda rate: contrib.dadapt_adamw(lambda step: rate(step + 1), estim_lr0=0.5),
    "prodigy": lambda rate: contrib.prodigy(lambda step: rate(step + 1), estim_lr0=0.5),
    "MultiSteps": around(optax.MultiSteps, 2),
    "apply_if_finite": around(optax.apply_if_finite, 3),
    "conditionally_mask": around(optax.conditionally_mask, is_odd),
    "conditionally_transform": lambda rate: optax.chain(
        optax.conditionally_transform(optax.clip(0.1), is_odd), optax.sgd(rate)
    ),
    "flatten": around(optax.flatten),
    "lookahead": around(optax.lookahead, 2, 0.5),
    "masked": around(optax.masked, True),
    "mechanize": around(contrib.mechanize, s_init=0.1),
    "monitor": lambda rate: optax.chain(optax.sgd(rate), optax.monitor({"sum": optax.trace(1.0)})),
    "partition": lambda rate: optax.partition({"all": optax.adam(rate)}, "all"),
    "selective_transform": around(optax.selective_transform, freeze_mask=False),
    "split_real_and_imaginary": around(contrib.split_real_and_imaginary),
    "inject_hyperparams": optax.inject_hyperparams(optax.adamw, hyperparam_dtype=jnp.float32),
    "schedule_free": lambda rate: contrib.schedule_free(optax.sgd(rate), rate),
    "sam": around(contrib.sam, optax.sgd(0.05)),
    "opaque_sam": around(contrib.sam, optax.sgd(0.05), opaque_mode=True),
    "add_noise": before_sgd(optax.add_noise, 0.01, 0.5, key=0),
    "apply_every": after_sgd(optax.apply_every, 2),
    "ema": after_sgd(optax.ema, 0.5),
    "keep_params_nonnegative": after_sgd(optax.keep_params_nonnegative),
    "reduce_on_plateau": after_sgd(contrib.reduce_on_plateau, 0.5, 1, rtol=0.5),
    "backtracking": after_sgd(optax.scale_by_backtracking_linesearch, 3),
}
SAME_AS_ANOTHER = {"multi_transform", "with_extra_args_support", "inject_stateful_hyperparams"}

REFUSED = {
    "dpsgd": "the gradient of a batch, not that of each example",
    "monitor": "must keep the structure and the shapes of the state",
    "rprop": "reads its learning rate only at the start",  # it works with a constant rate
}
REFUSED_FOR_SEVERAL_WORKERS = {
    "lbfgs": "runs a line search",
    "backtracking": "runs a line search",
    "sophia": "needs further all-reduces, whose bytes cannot be counted",
}
COUNT_MORE_SLOWLY = ("MultiSteps", "sam", "conditionally_mask")  # they get the rate of the run's step
WITHOUT_SCHEDULE = ("optimistic_adam", "sm3")  # a plain loop injects its value

# Each optimizer runs in both dtypes and with both numbers of workers. One of each kind that the trainer
# tells apart, and those that only one worker can have, run in all four combinations.
TOLERANCES = {jnp.float32: 2e-5, jnp.bfloat16: 2e-2}
CROSSED = {"adamw", "MultiSteps", "polyak_sgd", "opaque_sam", "schedule_free", "lookahead", "mechanize"}
CROSSED |= REFUSED_FOR_SEVERAL_WORKERS.keys()


def loss(params, batch):
    weights = getattr(params, "fast", params).astype(jnp.float32)
    return jnp.mean((batch @ weights - 1) ** 2)


def by_optax(name, params):
    factory = OPTIMIZERS[name]
    if name in WITHOUT_SCHEDULE:
        factory = optax.inject_hyperparams(lambda rate: OPTIMIZERS[name](rate), hyperparam_dtype=float)

    def objective(params):
        return loss(params, X)

    @jax.jit
    def step(params, state, steps_done):
        optimizer = factory((lambda _: SCHEDULE(steps_done)) if name in COUNT_MORE_SLOWLY else SCHEDULE)
        value, grads = jax.value_and_grad(objective)(params)
        grads, extra = getattr(grads, "fast", grads), {}
        if name in ("polyak_sgd", "momo", "momo_adam", "reduce_on_plateau"):
            extra = {"value": value}
        elif name in ("lbfgs", "backtracking"):
            extra = {"value": value, "grad": grads, "value_fn": objective}
        elif name == "sophia":
            extra = {"obj_fn": objective}
        elif name == "opaque_sam":
            extra = {"grad_fn": lambda params, _: jax.grad(objective)(params)}
        updates, state = optimizer.update(grads, state, params, **extra)
        return optax.apply_updates(params, updates), state

    state = factory(SCHEDULE).init(params)
    for steps_done in range(STEPS):
        params, state = step(params, state, steps_done)
    return contrib.schedule_free_eval_params(state, params) if "schedule_free" in name else params


def by_the_trainer(name, params, workers):
    task = Task(
        data=Dataset(Rows(), X, validation=X),
        init=lambda key: params,
        loss=loss,
        optimizer=OPTIMIZERS[name],
        schedule=SCHEDULE,
    )
    protocol = {"protocol": "all_reduce"} if workers > 1 else {}
    sizes = {"workers": workers, "batch_size": 4, "steps": STEPS, "eval_every": STEPS}
    config = Config(task="task", task_object=task, backend="vmap", **protocol, **sizes)
    setup = set_up(config)
    return loop.train_to(setup, initial_progress(setup), STEPS).state.params


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # raised by optax
@pytest.mark.parametrize("name", sorted(OPTIMIZERS))
def test_one_worker_and_all_reduce_equal_a_plain_loop(name):
    start = optax.LookaheadParams.init_synced(START) if name == "lookahead" else START
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        for (dtype, tolerance), counts in zip(TOLERANCES.items(), ((4, 1), (1, 4)), strict=True):
            params, right = jax.tree.map(lambda leaf, dtype=dtype: leaf.astype(dtype), start), None
            for workers in counts if name in CROSSED else counts[:1]:
                if reason := (REFUSED | (REFUSED_FOR_SEVERAL_WORKERS if workers > 1 else {})).get(name):
                    with pytest.raises(ValueError, match=reason):
                        by_the_trainer(name, params, workers)
                    continue
                right = by_optax(name, params) if right is None else right
                found = by_the_trainer(name, params, workers)
                for rows, leaf in zip(*map(jax.tree.leaves, (found, right)), strict=True):
                    assert rows.dtype == dtype
                    assert (rows == rows[:1]).all()  # which no NaN passes
                    np.testing.assert_allclose(np.float32(rows[0]), np.float32(leaf), atol=tolerance)


def test_no_wrapper_is_left_out():
    def wraps(function):
        first = next(iter(inspect.signature(function).parameters.values()), None)
        return first is not None and "GradientTransformation" in str(first.annotation)

    wrappers = {name for name, one in FACTORIES.items() if wraps(one)} - {"chain", "named_chain"}
    assert wrappers - SAME_AS_ANOTHER <= OPTIMIZERS.keys()
