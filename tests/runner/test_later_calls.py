"""A run traces a task once for each shape, and a later call uses its programs only for equal code."""

import dataclasses
import gc
import importlib
import os
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax.runner.tasks.user import loading
from gossip_jax.runner.util import retracing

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
    score=loss,
    count=lambda batch: READ["count"] + jnp.sum(batch[:, 0] > 0, dtype=float),
    optimizer=optimizer,
    eval_batch_size=6,
)


def with_loss(other):
    return dataclasses.replace(TASK, loss=other, score=other)


@pytest.fixture
def run(tmp_path_factory):
    def call(task=TASK, **settings):
        usual = {"protocol": "all_reduce", "workers": 2, "batch_size": 8, "epochs": 1}
        config = runner.Config(**usual | settings, out=tmp_path_factory.mktemp("run"))
        return runner.train(task, config, quiet=True)

    return call


@pytest.fixture
def train(run):
    return lambda *task, **settings: run(*task, **settings).scores["aggregate_loss"]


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
        score = train(with_loss(lambda params, x: loss(scale(params), x)))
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

        return with_loss(logged)

    train()
    for seen in (both := ([], [])):
        train(logging_to(seen))
    assert len(both[0]) == len(both[1]) > 0


@pytest.mark.parametrize("kind", [np.array, jnp.array])
def test_a_table_that_the_loss_reads_is_copied_into_the_kept_programs(kind, train, compiled):
    def reading(table):
        return with_loss(lambda p, x: loss(p, x) * jnp.mean(table * x[0, 0]) ** 2)

    values = np.linspace(0, 1, 1000, dtype=np.float32)
    first = train(reading(table := kind(values)))
    table.fill(0) if kind is np.array else table.delete()
    compiled.clear()
    assert train(reading(kind(values))) == first
    assert not compiled
    assert train(reading(kind(values / 2))) != first


def knob():
    """Returns a value that no inspection of the code that calls this would find."""
    return float(os.environ["KNOB"])


def scaling():
    return jax.jit(lambda tree: jax.tree.map(lambda leaf: knob() * leaf, tree))


def line(**parts):
    usual = {"init": lambda key: jnp.ones(3), "loss": lambda w, x: jnp.mean((x @ w - 1) ** 2)}
    return runner.Task(data=TASK.data, **usual | parts)


def jitted_derivative():
    rule = jax.custom_jvp(lambda x: x)
    rule.defjvp(lambda primals, tangents: (primals[0], knob() * tangents[0]))
    inner = jax.jit(rule)
    return {"task": line(loss=lambda w, x: jnp.mean((x @ inner(w)) ** 2))}


def attribute_of_nnx():
    class Scaled(nnx.Module):
        def __init__(self, rngs):
            self.weights, self.scale = nnx.Param(jnp.ones(3)), knob()

    def squared(model, x):
        return jnp.mean((model.scale * x @ model.weights[...]) ** 2)

    return {"task": runner.Task.from_nnx(Scaled, squared, data=TASK.data)}


def eval_params():
    scaled = scaling()
    return {"task": line(optimizer=optax.sgd, eval_params=lambda params, state: scaled(params))}


def asynchronous_optimizer():
    """The highest loss is that of any worker that has taken a step, however many."""
    scaled = scaling()
    own = optax.stateless(lambda _, params: scaled(jnp.full(3, 8.0)) - params)
    return {"task": line(optimizer=own), "protocol": "elastic_gossip", "p": 0.0, "asynchronous": True}


def rounds():
    peers = jax.jit(lambda step: jnp.where(step <= int(4 * knob()), jnp.array([1, 0]), -1))
    return {"protocol": "elastic_gossip", "peers": lambda key, step: gj.Round(peers(step), step=step)}


def schedule_of_alpha():
    return {"protocol": "elastic_gossip", "p": 1.0, "alpha": jax.jit(lambda step: knob() / 4)}


def protocol():
    """The size of its state is edited too, which the checks before the run must see."""
    row = jax.jit(lambda: knob() * jnp.ones(int(2 * knob())))

    def update(updates, state, params=None, **_):
        return row()[0] * updates, row()

    return {"protocol": gj.Protocol(lambda params: jnp.zeros(int(2 * knob())), update)}


def overlapped_protocol():
    scaled = scaling()

    def update(updates, state, params=None, **_):
        return updates - 0.1 * scaled(params), state

    made = gj.Protocol(optax.init_empty_state, update)
    spec = gj.spec.Spec(factory=lambda: made, can_overlap=True)
    return {"protocol": spec, "overlap": 1}


def compressor():
    """The length of its messages is edited, and so the bytes."""

    def top_k():
        return gj.compression.top_k(knob() * 2 / 3)

    encode = jax.jit(lambda array, key: top_k().encode(array, key))
    own = gj.compression.Compressor("own", encode, lambda *arguments: top_k().decode(*arguments))
    return {"protocol": "choco", "compressor": own}


@pytest.mark.parametrize(
    "make",
    [
        jitted_derivative,
        attribute_of_nnx,
        eval_params,
        asynchronous_optimizer,
        rounds,
        schedule_of_alpha,
        protocol,
        overlapped_protocol,
        compressor,
    ],
)
def test_edited_code_gives_what_new_objects_give(make, run, monkeypatch):
    def outcome(settings):
        finished = run(**{"task": line()} | settings)
        return max(finished.scores["worker_loss"]), str(finished.record.result.bytes_sent_per_worker)

    monkeypatch.setenv("KNOB", "1")
    before = outcome(settings := make())
    monkeypatch.setenv("KNOB", "0.5")
    assert outcome(settings) == outcome(make()) != before


def test_the_callers_jitted_function_keeps_its_program(train):
    seen = []
    double = jax.jit(lambda x: seen.append(1) or 2 * x)
    jax.vmap(double)(X)
    train(line(loss=lambda w, x: jnp.mean(jax.vmap(double)(x) @ w)))
    seen.clear()
    double(X[0]), jax.vmap(double)(X)
    assert not seen


def test_later_calls_hold_no_further_programs(train):
    def programs():
        train(line())
        gc.collect()
        return len(jax.devices()[0].client.live_executables())

    assert programs() >= programs()


def test_the_traces_of_past_calls_are_freed_now_and_then(monkeypatch):
    cleared = []
    monkeypatch.setattr(retracing, "CALLS_BETWEEN_CLEARING", 3)
    monkeypatch.setattr(jax, "clear_caches", lambda: cleared.append(1))
    for _ in range(6):
        retracing.begin_call()
    assert len(cleared) == 2


SHIFTED = """
import jax.numpy as jnp, knobs_of_caller, knobs_of_task
from tests.runner.test_later_calls import line

def loss(w, x):
    import knobs_of_loss
    return 0 * jnp.sum(w) + knobs_of_caller.SHIFT + knobs_of_task.SHIFT + knobs_of_loss.SHIFT

task = line(loss=loss)
"""


def test_a_file_whose_import_was_interrupted_is_run_again(tmp_path):
    (marker := tmp_path / "interrupt").touch()
    (tmp_path / "slow.py").write_text(
        f"import os\nrate = 1\nif os.path.exists({str(marker)!r}): raise KeyboardInterrupt\nrate = 2"
    )
    with pytest.raises(KeyboardInterrupt):
        loading.find("task", "slow.py:rate", tmp_path, int)
    marker.unlink()
    loading.forget_edited()
    assert loading.find("task", "slow.py:rate", tmp_path, int) == 2


def test_a_call_imports_the_modules_of_a_task_anew_but_not_the_callers(train, tmp_path, monkeypatch):
    (folder := tmp_path / "ml-packages").mkdir()
    (folder / "shifted.py").write_text(SHIFTED)
    for name in ("caller", "task", "loss"):
        (folder / f"knobs_of_{name}.py").write_text("SHIFT = 0")
    monkeypatch.syspath_prepend(folder)
    importlib.import_module("knobs_of_caller").SHIFT = 100
    assert train(f"{folder}/shifted.py:task") == 100
    (folder / "knobs_of_task.py").write_text("SHIFT = 1")
    (folder / "knobs_of_loss.py").write_text("SHIFT = 2")
    assert train(f"{folder}/shifted.py:task") == 103
    loading.forget_edited()
    assert sys.modules.pop("knobs_of_caller").SHIFT == 100
