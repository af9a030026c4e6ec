"""`Task.from_nnx`. tests/runner/test_frameworks.py compares its runs with a hand-written loop."""

import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from safetensors.numpy import load_file

from gossip_jax import runner
from gossip_jax.runner.config import resolve
from gossip_jax.runner.trainer.checks.identity import Identity
from tests.support.commands import ROOT
from tests.support.regression import set_up

X = np.random.default_rng(0).normal(2, 1, size=(64, 4)).astype(np.float32)
DATA = runner.Dataset(train=X, validation=X[:8], test=X[:16])
KEY = jax.random.key(3)


class Block(nnx.Module):
    def __init__(self, rngs):
        self.linear, self.norm = nnx.Linear(4, 4, rngs=rngs), nnx.BatchNorm(4, momentum=0.5, rngs=rngs)
        self.dropout = nnx.Dropout(0.5, rngs=rngs)

    def __call__(self, x):
        return self.dropout(self.norm(self.linear(x)))


def two_blocks(rngs):
    return nnx.Sequential(Block(rngs), Block(rngs))


def loss(model, batch):
    return jnp.mean((model(batch) - batch) ** 2)


def from_nnx(make_model=two_blocks, loss=loss, **parts):
    return runner.Task.from_nnx(make_model, loss, data=DATA, **parts)


def call(task, name, **more):
    params, state = task.init(KEY)
    return getattr(task, name)(params, X, state=state, frozen=task.frozen(), **more)


def assert_close(found, expected):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-6), found, expected)


def test_a_step_is_that_of_the_reseeded_model():
    model = two_blocks(nnx.Rngs(KEY))
    nnx.reseed(model, default=jax.random.key(7))
    expected = loss(model, X), nnx.to_pure_dict(nnx.state(model, nnx.BatchStat))
    assert_close(call(from_nnx(), "loss", key=jax.random.key(7)), expected)


def test_the_default_score_is_the_loss_in_evaluation_mode():
    model = two_blocks(nnx.Rngs(KEY))
    model.eval()
    assert_close(call(from_nnx(), "score"), {"loss": loss(model, X)})


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    "trains",
    [
        lambda model, x: model.layers[0].dropout(x, deterministic=False),
        lambda model, x: model.layers[0].norm(x, use_running_average=False),
        lambda model, x: model.train() or x,
        lambda model, x: x + model.layers[0].dropout.rngs.normal(x.shape),
    ],
    ids=["dropout by an argument", "batch norm by an argument", "by train", "noise"],
)
def test_a_loss_that_stays_random_or_stateful_is_the_score_only_on_request(trains):
    def insisting(model, batch):
        return loss(model, trains(model, batch))

    def with_streams(rngs):
        model = two_blocks(rngs)
        model.layers[0].dropout.rngs = nnx.Rngs(rngs())
        return model

    with pytest.raises(ValueError, match=r"has no score.* even after model.eval\(\).*score=loss"):
        set_up(from_nnx(with_streams, insisting))
    assert not set_up(from_nnx(with_streams, insisting, score=insisting)).warnings


def scanned(blocks, x):
    return nnx.scan(lambda x, block: block(x), out_axes=nnx.Carry)(x, blocks)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    "apply",
    [
        nnx.remat(scanned),
        nnx.jit(scanned),
        lambda blocks, x: nnx.vmap(nnx.remat(lambda block: block(x)))(blocks).sum(axis=0),
        lambda blocks, x: nnx.cond(x.sum() > 0, scanned, lambda _, x: x, blocks, x),
    ],
    ids=["remat", "jit", "vmap", "cond"],
)
def test_statistics_that_a_transformation_only_writes_back_are_no_training_mode(apply):
    def stacked(rngs):
        return nnx.vmap(lambda key: Block(nnx.Rngs(key)))(jax.random.split(rngs(), 2))

    setup = set_up(from_nnx(stacked, lambda model, x: apply(model, x).mean()), protocol="all_reduce")
    assert not setup.warnings
    assert not setup.engine.program.step.shared


class Penalty(nnx.Variable):
    pass


@pytest.mark.slow_but_one
@pytest.mark.filterwarnings("ignore:.*sow")
@pytest.mark.parametrize("pops", [False, True], ids=["read", "popped"])
@pytest.mark.parametrize("kind", [nnx.Intermediate, Penalty])
def test_values_that_make_model_has_sown_do_not_reach_the_loss(kind, pops):
    class Sowing(nnx.Module):
        def __init__(self, rngs):
            self.weight = nnx.Param(jnp.ones(()))
            self(jnp.full(3, 100.0))

        def __call__(self, x):
            self.sow(kind, "outputs", self.weight[...] * x)

    def first_sown(model, batch):
        model(batch)
        return jax.tree.leaves((nnx.pop if pops else nnx.state)(model, kind))[0].mean()

    task = from_nnx(Sowing, first_sown)
    assert_close(call(task, "loss", key=KEY), (X.mean(), task.init(KEY)[1]))
    assert_close(call(task, "score"), {"loss": X.mean()})
    assert not set_up(task).warnings


@pytest.mark.slow_but_one
@pytest.mark.parametrize("how", ["clone", "same key", "function"])
def test_a_frozen_copy_fits_its_original_and_other_parts_follow_the_seed(how):
    class WithReference(nnx.Module):
        def __init__(self, rngs):
            key, self.head = rngs(), nnx.Linear(4, 4, rngs=rngs)
            self.policy = nnx.Linear(4, 4, rngs=nnx.Rngs(key))
            is_new = how == "same key"
            self.reference = nnx.Linear(4, 4, rngs=nnx.Rngs(key)) if is_new else nnx.clone(self.policy)
            self.reference.kernel[...] *= factor

    factor = 2 if how == "function" else 1
    task = from_nnx(WithReference, wrt=nnx.All(nnx.Param, nnx.Not(nnx.PathContains("reference"))))
    params, _ = jax.jit(task.init)(KEY)
    assert (factor * params["policy"]["kernel"] == task.frozen()["reference"]["kernel"]).all()
    assert_close(params["head"]["kernel"], WithReference(nnx.Rngs(KEY)).head.kernel[...])


def test_stacked_layers_and_the_loss_get_keys_of_their_own():
    def stacked(rngs):
        return nnx.vmap(lambda key: Block(nnx.Rngs(key)))(jax.random.split(rngs(), 3))

    def draws(model, batch, key):
        masks = nnx.vmap(lambda block: block.dropout(jnp.ones(64)))(model)
        return jnp.vstack([masks, jnp.where(jax.random.bernoulli(key, 0.5, (64,)), 2.0, 0.0)])

    assert len(np.unique(call(from_nnx(stacked, draws), "loss", key=KEY)[0], axis=0)) == 4


def test_a_mode_that_is_unset_is_training_and_added_variables_are_dropped():
    def attention(rngs):
        return nnx.MultiHeadAttention(1, 4, dropout_rate=0.5, decode=False, rngs=rngs)

    def sowing(model, batch):
        model.last = nnx.Intermediate(model(batch))
        return model.last[...].sum()

    task = from_nnx(attention, sowing)
    (first, state), (second, _) = (call(task, "loss", key=jax.random.key(i)) for i in range(2))
    assert first != second
    assert state == {}


def test_a_variable_may_hold_a_number_or_a_pytree():
    class Counting(nnx.Module):
        def __init__(self, rngs):
            self.line, self.calls = nnx.Param({"a": jnp.ones(()), "b": jnp.zeros(())}), nnx.Variable(0)

        def __call__(self, x):
            self.calls[...] += 1
            return x * self.line.get_value()["a"] + self.line.get_value()["b"]

    assert call(from_nnx(Counting), "loss", key=KEY) == (0, {"calls": 1})


def test_a_plain_array_and_a_shared_layer_are_those_of_the_seed_even_if_traced():
    class Features(nnx.Module):
        def __init__(self, rngs):
            self.directions = jax.random.normal(rngs(), (4, 4))
            self.second = self.first = nnx.Linear(4, 4, rngs=rngs)

        def __call__(self, x):
            return self.second(self.first(x @ self.directions))

    task = from_nnx(Features)
    found = jax.jit(lambda key: task.loss(*task.init(key)[:1], X, task.init(key)[1], None, key)[0])(KEY)
    assert_close(found, loss(Features(nnx.Rngs(KEY)), X))


def test_further_values_of_the_loss_are_passed_on():
    def with_values(model, batch):
        return loss(model, batch), {"high": batch.max(), "low": batch.min()}

    task = from_nnx(loss=with_values, metrics=[runner.Metric(name="low", is_higher_better=True)])
    assert call(task, "loss", key=KEY)[2] == {"high": X.max(), "low": X.min()}
    assert_close(call(task, "score"), call(from_nnx(), "score") | {"low": X.min()})


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"make_model": Block(nnx.Rngs(0))}, "make_model must be a function of nnx.Rngs"),
        ({"make_model": lambda rngs: {}}, "must return an nnx.Module; got dict"),
        ({"wrt": nnx.LoRAParam}, "no variable to train"),
        ({"frozen": dict}, "frozen comes from make_model"),
        ({"loss": None}, "loss must be a function"),
        ({"score": "accuracy"}, "score must be a function"),
    ],
)
def test_bad_arguments_are_named(given, says):
    with pytest.raises(ValueError, match=says):
        from_nnx(**given).init(KEY)


def test_the_identity_of_a_task_follows_its_model_and_not_its_use():
    def of_width(width):
        return from_nnx(lambda rngs: nnx.Linear(4, width, rngs=rngs))

    def parts(task):
        config = resolve(runner.Config(task="task", task_object=task, batch_size=8))
        return Identity(config, config.load(), config.task.frozen).parts(2)

    used = of_width(4)
    call(used, "score")
    assert parts(used) == parts(of_width(4)) != parts(of_width(1))


@pytest.mark.slow
def test_frozen_parts_stay_and_the_loaded_model_has_the_runs_score(tmp_path):
    def with_backbone(rngs):
        model = two_blocks(rngs)
        model.layers[0].eval()
        return model

    task = from_nnx(with_backbone, wrt=nnx.All(nnx.Param, nnx.PathContains(1)))
    file = tmp_path / "model.safetensors"
    config = runner.Config(
        workers=2, batch_size=16, epochs=2, seed=5, out=tmp_path / "run", export=file
    )
    run = runner.train(task, config, quiet=True)
    loaded, exported, made = (with_backbone(nnx.Rngs(seed)) for seed in (1, 2, 0))
    nnx.update(loaded, *runner.load_model(run, task=task).values())
    arrays = {tuple(name.split(".")[1:]): array for name, array in load_file(file).items()}
    nnx.update(exported, nnx.restore_int_paths(nnx.traversals.unflatten_mapping(arrays)))
    for model in (loaded, exported):
        assert_close(*(nnx.state(one.layers[0], nnx.Not(nnx.RngState)) for one in (model, made)))
        assert np.all(model.layers[1].norm.mean[...] != 0)
        model.eval()
        assert_close(loss(model, DATA.test), run.scores["aggregate_loss"])


@pytest.mark.slow
def test_the_example_is_short_and_learns_mnist(shared, tmp_path):
    path = ROOT / "examples" / "nnx_mnist.py"
    assert len(path.read_text(encoding="utf-8").splitlines()) <= 30
    config = runner.Config(epochs=1, train_examples=5120, p=0.25, out=tmp_path / "run")
    with jax.numpy_dtype_promotion("standard"):
        run = runner.train(
            f"{path}:task", config.replace(data_dir=shared / "data" / "tfds"), quiet=True
        )
    assert run.scores["aggregate_accuracy"] > 0.8


@pytest.mark.slow
def test_a_task_imports_nnx_only_if_it_uses_it():
    program = "import sys; from gossip_jax.runner import Task; sys.exit('flax.nnx' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], cwd=ROOT).returncode == 0
