"""`--devices-per-worker`: the same training, with every matrix sharded."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax.runner import Config, Dataset, Task, train
from gossip_jax.runner.config import resolve
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.setup import initial_progress
from tests.support.trainer import set_up

X = np.random.default_rng(0).normal(size=(80, 6)).astype(np.float32)
TASK = Task(
    data=Dataset(train=X[:64], validation=X[64:72], test=X[72:]),
    frozen=lambda: np.linspace(-1, 1, 48, dtype=np.float32).reshape(6, 8),
    init=lambda key: {"matrix": jax.random.normal(key, (8, 3)), "scale": jnp.ones(())},
    loss=lambda params, x, frozen: jnp.mean((params["scale"] * x @ frozen @ params["matrix"] - 1) ** 2),
)
SETTINGS = Config(workers=2, batch_size=16, steps=4, eval_every=2, optimizer="adamw", cache=False)


@jax.numpy_dtype_promotion("standard")  # optax's Adam needs it
def trained(config):
    return train(TASK, config, quiet=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "protocol",
    [{"protocol": "diloco", "period": 2, "accumulate": 2}, {"protocol": "elastic_gossip", "p": 0.5}],
    ids=lambda settings: settings["protocol"],
)
@pytest.mark.filterwarnings("ignore:with only . synchronisation")
def test_a_sharded_run_that_is_resumed_equals_an_unsharded_one(tmp_path, protocol):
    config = SETTINGS.replace(learning_rate=0.05, **protocol)
    plain = trained(config.replace(out=tmp_path / "plain"))
    first = trained(config.replace(out=tmp_path / "fsdp", steps=2, devices_per_worker=2))
    sharded = trained(Config(resume=first.path, steps=4))
    assert sharded.record.result.exchanges == plain.record.result.exchanges > 0
    for name, expected in plain.scores.items():
        np.testing.assert_allclose(sharded.scores[name], expected, rtol=1e-5)


@pytest.mark.slow
def test_each_device_holds_one_shard_of_state_and_frozen_weights():
    config = resolve(SETTINGS.replace(task="task", task_object=TASK, devices_per_worker=4))
    setup = set_up(config)
    matrices = [leaf for leaf in jax.tree.leaves(initial_progress(setup).state) if leaf.ndim == 3]
    assert len(matrices) == 3  # the parameter and Adam's moments
    assert {leaf.addressable_data(0).shape for leaf in matrices} == {(1, 2, 3)}
    shared = setup.engine.program.placement.share(setup.engine.program.frozen)  # as before every epoch
    assert shared.addressable_data(0).shape == (6, 2)
    assert len(setup.engine.program.local_frozen.devices()) == 4
    np.testing.assert_array_equal(setup.engine.program.local_frozen, TASK.frozen())


def test_settings_that_do_not_fit_are_refused():
    with pytest.raises(ValueError, match="needs 16 devices"):
        layout.place_sharded(2, 8)
    with pytest.raises(ValueError, match="--devices-per-worker must be a divisor"):
        resolve(SETTINGS.replace(devices_per_worker=3))
    with pytest.raises(ValueError, match="--backend must be auto or shard_map"):
        resolve(SETTINGS.replace(devices_per_worker=2, backend="vmap"))
