"""A run traces a task once for each shape, and a later call uses its programs only for equal code."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import runner

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(46, 3)).astype(np.float32)
READ = dict.fromkeys(("loss", "short", "rule", "init", "count", "schedule", "array"), 1.0)
READ |= dict.fromkeys(("scan", "remat", "jit", "jit in the optimizer"), 1.0)
READ |= dict.fromkeys(("decay", "what decays", "momentum"), 1.0)
ARRAY, SHAPES = np.ones(3, np.float32), []


@jax.custom_vjp
def passed(x):
    return x


passed.defvjp(lambda x: (x, None), lambda _, grad: (READ["rule"] * grad,))


def layer(h, _):
    return h * READ["scan"], None


rematerialised = jax.checkpoint(lambda h: h * READ["remat"])
jitted = jax.jit(lambda h, name: h * READ[name], static_argnums=1)


def loss(params, batch):
    params = jitted(rematerialised(jax.lax.scan(layer, params, length=1)[0]), "jit")
    SHAPES.append(len(batch))
    ARRAY[0] = READ["array"]
    errors = jax.nn.relu(batch @ (passed(params) * ARRAY)) - READ["loss"]
    return jnp.mean(errors**2) * (READ["short"] if len(batch) == 1 else 1)


def optimizer(rate):
    def update(grads, velocity, params):
        velocity = 0.5 * READ["momentum"] * velocity + jitted(grads, "jit in the optimizer")
        decayed = params if READ["what decays"] == 1 else grads
        return velocity + READ["decay"] * decayed, velocity

    own = optax.GradientTransformation(lambda params: np.zeros(3, np.float32), update)
    return optax.chain(own, optax.sgd(rate))


TASK = runner.Task(
    data=runner.Dataset(X[:32], X[32:39], validation=X[39:]),
    init=lambda key: jnp.full(3, READ["init"], jnp.float32),
    loss=loss,
    count=lambda batch: READ["count"] + jnp.sum(batch[:, 0] > 0, dtype=float),
    optimizer=optimizer,
    eval_batch_size=6,
)


@pytest.fixture
def train(tmp_path_factory):
    def call(task=TASK, **settings):
        usual = {"protocol": "all_reduce", "workers": 2, "batch_size": 8, "epochs": 1}
        config = runner.Config(**usual | settings, out=tmp_path_factory.mktemp("run"))
        return runner.train(task, config, quiet=True).scores["aggregate_loss"]

    return call


@pytest.fixture
def compiled(monkeypatch):
    programs, compile_it = [], jax.stages.Lowered.compile
    monkeypatch.setattr(jax.stages.Lowered, "compile", lambda *a: programs.append(1) or compile_it(*a))
    return programs


def test_the_loss_is_traced_once_for_each_shape(train):
    SHAPES.clear()
    train()
    assert sorted(SHAPES) == [1, 4, 6]


def test_a_search_compiles_in_its_first_call_only(train, compiled):
    first = train(learning_rate=0.1)
    compiled.clear()
    assert train(learning_rate=0.1) == first
    other = train(learning_rate=0.2, seed=1)
    assert not compiled
    assert train(learning_rate=0.2, seed=1, cache=False) == other != first
    assert compiled


def test_each_edit_takes_effect_in_the_next_call(train, monkeypatch):
    task = dataclasses.replace(TASK, schedule=lambda step: jnp.where(step, 0.1 * READ["schedule"], 0.1))
    scores = [train(task)]
    for name in READ:
        monkeypatch.setitem(READ, name, 0.5)
        scores.append(train(task))
    assert len({*scores}) == len(scores)
    assert train(task, cache=False) == scores[-1]


def test_an_edit_takes_effect_with_a_named_optimizer(train):
    def init(key):
        return jnp.arange(1.0, 7).reshape(2, 3)

    task = runner.Task(data=TASK.data, init=init, loss=lambda params, x: jnp.mean((x @ params.T) ** 2))
    edits = [{"schedule": lambda step, rate=rate: rate} for rate in (0.1, 0.2)]
    edits += [edits[-1] | {"stacked": lambda params: True}]
    with jax.numpy_dtype_promotion("standard"):  # for optax
        scores = {train(dataclasses.replace(task, **edit), optimizer="lamb") for edit in edits}
    assert len(scores) == len(edits)


@pytest.mark.parametrize("wrap", [lambda function: function, jax.jit], ids=["plain", "jit"])
def test_a_later_call_does_not_read_the_arrays_of_an_earlier_one(train, wrap):
    def train_and_delete():
        table = jnp.full((512, 3), 2.0)
        scale = wrap(lambda params: (params[None] * table).mean(axis=0))
        score = train(dataclasses.replace(TASK, loss=lambda params, x: loss(scale(params), x)))
        table.delete()
        return score

    assert train_and_delete() == train_and_delete()


def test_any_other_setting_of_jax_compiles_anew(train, compiled):
    train()
    compiled.clear()
    with jax.debug_infs(True):
        train()
    assert compiled


def test_a_callback_of_an_earlier_call_does_not_run(train):
    def logging_to(seen):
        def logged(params, batch):
            jax.debug.callback(seen.append, params[0])
            return loss(params, batch)

        return dataclasses.replace(TASK, loss=logged)

    train()
    for seen in (both := ([], [])):
        train(logging_to(seen))
    assert len(both[0]) == len(both[1]) > 0


@pytest.mark.parametrize("kind", [np.array, jnp.array])
def test_a_table_that_the_loss_reads_is_copied_into_the_kept_programs(kind, train, compiled):
    def reading(table):
        return dataclasses.replace(TASK, loss=lambda p, x: loss(p, x) * jnp.mean(table * x[0, 0]) ** 2)

    values = np.linspace(0, 1, 1000, dtype=np.float32)
    first = train(reading(table := kind(values)))
    table.fill(0) if kind is np.array else table.delete()
    compiled.clear()
    assert train(reading(kind(values))) == first
    assert not compiled
    assert train(reading(kind(values / 2))) != first
