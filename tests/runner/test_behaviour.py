"""What runs on the host is compared by its behaviour: data by what was read, code by its answers."""

import dataclasses
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner import Config, Dataset, Metric, Task
from gossip_jax.runner.config import resolve
from gossip_jax.runner.trainer.checks.identity import Identity
from gossip_jax.runner.trainer.data import read_digests
from gossip_jax.runner.trainer.data.batches import Batches

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).uniform(1, 2, 64).astype(np.float32)
SETTINGS = {"workers": 2, "batch_size": 4, "learning_rate": 0.1, "momentum": 0.0, "eval_every": 4}


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def task_of(train=X, held_out=X[:8], about=None, **parts):
    data = Dataset(train, held_out, validation=held_out, about=about or {})
    usual = {"init": lambda key: jnp.zeros(()), "loss": lambda w, x: jnp.mean((w - x) ** 2)}
    return Task(data=data, **usual | parts)


def train(task, steps=8, **settings):
    config = Config(
        if_exists="resume", backend="vmap", steps=steps, **SETTINGS | {"out": "run"} | settings
    )
    return runner.train(task, config, quiet=True)


def trains(task, rows=None, **options):
    """Returns whether a table trains anything."""
    seen, table = [], {"settings": SETTINGS | {"steps": 8}, "rows": rows or {"A": {}}}
    runner.table(table, task, backend="vmap", quiet=True, callback=seen.append, **options)
    return bool(seen)


@dataclasses.dataclass
class Stream:
    value: object = lambda worker, steps, seed: 1.0
    calls: int = 0

    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        self.calls += 1
        steps = first_step + np.arange(num_steps)
        values = np.float32(X[steps % len(X)] * self.value(worker, steps, seed))
        return values[:, None].repeat(batch_size, 1)


@dataclasses.dataclass
class Source:
    values: np.ndarray

    def __len__(self):
        return len(self.values)

    def __getitem__(self, index):
        return self.values[index]


def edited_at(worker, step):
    return Stream(lambda one, steps, seed: 1 + 0.001 * (one == worker) * (steps == step))


def test_an_edit_to_a_stream_counts_only_if_the_run_has_read_it():
    train(task_of(Stream()))
    with pytest.raises(ValueError, match="the training data has changed"):
        train(task_of(edited_at(1, 7)))  # the run has finished
    with pytest.raises(ValueError, match="the training data has changed"):
        train(task_of(edited_at(1, 7)), steps=12)
    train(task_of(edited_at(1, 9)), steps=12)
    with pytest.raises(ValueError, match="the training data has changed"):
        train(task_of(Stream()), steps=16)
    with pytest.warns(UserWarning, match="the run continues"):
        train(task_of(Stream()), steps=16, accept_changes=True)
    train(task_of(Stream()), steps=20)
    with pytest.warns(UserWarning, match="the stored result is used"):
        train(task_of(edited_at(0, 18)), steps=20, accept_changes=True)
    train(task_of(edited_at(0, 18)), steps=20)
    with pytest.raises(ValueError, match="the training data has changed"):
        train(task_of(Stream()), steps=20)


def test_a_table_reads_each_seed_again_once_for_all_its_rows():
    rows = {"A": {"learning_rate": 0.1}, "B": {"learning_rate": 0.2}}
    assert trains(task_of(Stream()), rows, seeds=2)
    assert not trains(task_of(of_two := Stream()), rows, seeds=2)
    assert not trains(task_of(of_one := Stream()), {"A": rows["A"]}, seeds=2)
    assert of_two.calls == of_one.calls
    with pytest.warns(UserWarning, match="the training data has changed"):
        assert trains(task_of(Stream(lambda worker, steps, seed: 1 + seed)), rows, seeds=2)


def test_a_version_replaces_the_reading():
    train(task_of(Stream(), about={"version": 1}))
    train(task_of(stream := edited_at(0, 2), about={"version": 1}))
    assert stream.calls == 1  # for the shapes
    with pytest.raises(ValueError, match="the data has changed"):
        train(task_of(Stream(), about={"version": 2}))


def test_a_stream_that_is_random_only_later_is_not_called_changed():
    noise = np.random.default_rng(0)
    task = task_of(Stream(lambda worker, steps, seed: 1 + (steps > 4) * noise.random()))
    assert trains(task)
    with pytest.raises(ValueError, match="cannot be compared, since it differs between two readings"):
        trains(task)


def test_beyond_the_budget_an_even_sample_of_each_worker_is_read_again(monkeypatch):
    monkeypatch.setattr(
        read_digests, "BUDGET", 500
    )  # the run reads 32 pieces of 32 bytes for each worker
    train(task_of(Stream()), steps=64)
    run = train(task_of(Stream()), steps=128)
    sample = [*read_digests.Reading(*run.record.provenance[-1]["readings"]["1"]).sample()]
    assert sample == [0, 8, 16, 24]
    train(task_of(edited_at(1, 4 * 23 + 1)), steps=128)
    with pytest.raises(ValueError, match="the training data has changed"):
        train(task_of(edited_at(1, 4 * 24 + 1)), steps=128)


def test_workers_that_rest_are_compared_by_what_they_have_read():
    settings = {"protocol": "local_sgd", "period": 4, "participation": 0.5}
    with pytest.warns(UserWarning, match="stay unread"):
        train(task_of(Stream()), steps=24, **settings)
    train(task_of(Stream()), steps=24, **settings)
    with pytest.raises(ValueError, match="the training data has changed"):
        train(task_of(Stream(lambda worker, steps, seed: 1 + (steps == 22))), steps=24, **settings)


@pytest.mark.parametrize(
    ("make", "part"),
    [
        (lambda x: task_of(x), "training data"),
        (lambda x: task_of(Source(x)), "training data"),
        (lambda x: task_of(held_out=Source(x)), "validation data and the test data"),
        (lambda x: task_of(Stream(lambda worker, steps, seed: x[steps])), "training data"),
        (
            lambda x: task_of(frozen=lambda: x, loss=lambda w, _, frozen: jnp.mean((w - frozen) ** 2)),
            "frozen parameters",
        ),
    ],
    ids=["arrays", "source", "held-out source", "stream", "frozen"],
)
def test_other_rounding_is_no_change_but_a_thousandth_of_one_value_is(make, part):
    train(make(X), steps=16)
    run = train(rounded := make(np.nextafter(X, 2)), steps=16)
    runner.load_model(run.path, task=rounded)
    with pytest.raises(ValueError, match=f"the {part} ha(s|ve) changed"):
        train(make(np.where(np.arange(64) == 5, X * np.float32(1.001), X)), steps=16)


def test_the_examples_that_are_held_out_of_a_source_are_compared_too():
    def task(values):
        return dataclasses.replace(task_of(), data=Dataset(Source(values), X[:8]))

    config = resolve(Config(task="task", task_object=task(X), steps=8, seed=1, **SETTINGS))
    edited = X.copy()
    edited[Batches(config, config.load()).validation.indices[0]] += 1
    train(task(X), seed=1)
    with pytest.raises(ValueError, match="the validation data has changed"):
        train(task(edited), seed=1)


@pytest.mark.parametrize("split", ["train", "test"])
def test_a_column_in_memory_is_compared_whole_beside_a_memory_map(split, monkeypatch):
    monkeypatch.setattr(read_digests, "BUDGET", 64)
    np.save("x.npy", X)

    def task(labels):
        usual = X, np.zeros(64, np.int32)
        splits = {"train": usual, "test": usual, split: (np.load("x.npy", mmap_mode="r"), labels)}
        return Task(
            data=Dataset(**splits, validation=usual),
            init=lambda key: jnp.zeros(()),
            loss=lambda w, batch: jnp.mean((w * batch[0] - batch[1].astype(jnp.float32)) ** 2),
        )

    labels = np.zeros(64, np.int32)
    train(task(labels), steps=4)
    train(task(labels), steps=4)
    for index in (3, 19, 42):
        edited = labels + (np.arange(64) == index)
        with pytest.raises(ValueError, match=rf"run: the {split}\w* data has changed"):
            train(task(edited), steps=4)


def test_a_controller_is_compared_by_its_answers():
    def controller(p, later=0.5):
        def decide(now):
            with Path("log.txt").open("a") as log:
                print(now.distance, file=log)
            return {"p": later if now.step >= 8 else p if now.cost(p) < 1e6 else 0.0}

        return {"controller": decide, "control_every": 2}

    train(task_of(), **controller(0.25))
    train(task_of(), steps=12, **controller(0.25, later=0.75))
    with pytest.raises(ValueError, match="the controller has changed"):
        train(task_of(), steps=12, **controller(0.25))
    with pytest.raises(ValueError, match=r"the controller cannot be compared.*cost of p = 0\.5"):
        train(task_of(), steps=16, **controller(0.5))
    with pytest.warns(UserWarning, match="the controller has changed"):
        train(task_of(), steps=16, accept_changes=True, **controller(0.25))
    train(task_of(), steps=20, **controller(0.25))


def test_finish_is_compared_by_its_answers_to_the_recorded_totals():
    def task(finish):
        metrics = [Metric(name="rms", is_higher_better=False)]
        score = {"score": lambda w, x: (jnp.sum((w - x) ** 2), len(x)), "metrics": metrics}
        return task_of(finish=lambda totals: {"rms": finish(totals[0] / totals[1])}, **score)

    assert trains(task(np.sqrt))
    assert not trains(task(lambda mean: mean**0.5))
    with pytest.warns(UserWarning, match="the score has changed"):
        assert trains(task(np.cbrt))


def test_a_callback_needs_a_version_which_spares_the_code_around_it_no_comparison():
    def task(scale, **about):
        def loss(w, x):
            return scale * jnp.mean(
                (w - jax.pure_callback(np.sqrt, x, x, vmap_method="sequential")) ** 2
            )

        return task_of(loss=loss, about=about)

    with pytest.warns(UserWarning, match="the loss cannot be compared.*version"):
        train(task(1))
    with pytest.raises(ValueError, match="the loss cannot be compared"):
        train(task(1))
    train(task(1, version=1), out="named")
    train(task(1, version=1), out="named")
    with pytest.raises(ValueError, match=r"the loss has changed.*PYTHONHASHSEED"):
        train(task(2, version=1), out="named")


def parts_of(task, **settings):
    config = resolve(Config(task="task", task_object=task, workers=1, batch_size=4, **settings))
    return Identity(config, config.load(), config.task.frozen).parts(4)


@pytest.mark.parametrize(
    "parts",
    [
        lambda n: {"wrapper": lambda inner: optax.chain(optax.clip(n), inner)},
        lambda n: {"eval_params": lambda params, state: n * params},
        lambda n: {"optimizer": optax.lbfgs(memory_size=n)},
    ],
    ids=["wrapper", "eval_params", "line search"],
)
def test_the_code_around_an_optimizer_is_lowered(parts):
    first, same, other = (parts_of(task_of(**parts(n)))["optimizer"] for n in (2, 2, 3))
    assert first == same != other
    assert "?" not in first
