"""An indexed source trains as its examples would as arrays, and is read only as far as needed."""

import dataclasses
import signal
import sqlite3
import threading

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.config import resolve
from gossip_jax.runner.trainer.batches import Batches
from tests.support.regression import assert_close, set_up, trained
from tests.support.skips import import_if_built

X = np.random.default_rng(0).normal(size=(160, 3)).astype(np.float32)
Y = (X.sum(axis=1) > 0).astype(np.int64)
ARRAYS = {"x": X, "y": Y}
SETTINGS = {"workers": 2, "batch_size": 4, "backend": "vmap", "learning_rate": 0.1, "momentum": 0.5}


class Rows:
    def __init__(self, arrays=ARRAYS, size=None):
        self.arrays, self.size, self.read, self.threads = arrays, size, [], set()

    def __len__(self):
        return self.size or len(self.arrays["x"])

    def __getitem__(self, index):
        assert type(index) is int
        self.read.append(index)
        self.threads.add(threading.current_thread())
        return {name: one[index % len(one)] for name, one in self.arrays.items()}


def loss(params, batch):
    return jnp.mean((batch["x"] @ params - batch["y"].astype(jnp.float32)) ** 2)


def task_of(train, test=None, loss=loss, **data):
    test = {"x": X[:9], "y": Y[:9]} if test is None else test
    return Task(
        data=Dataset(train, test, **data),
        init=lambda key: jnp.zeros(3),
        loss=loss,
        labels=lambda examples: examples["y"],
        groups=lambda examples: examples["x"][:, 0].round().clip(-1, 1),
        eval_batch_size=4,
    )


def train(task, out, **settings):
    length = {} if "steps" in settings else {"epochs": 2}
    config = Config(out=out, if_exists="resume", **SETTINGS | length | settings)
    return runner.train(task, config, quiet=True)


def assert_equal_runs(one, other):
    assert one.scores == other.scores
    assert [m.scores for m in one.record.metrics] == [m.scores for m in other.record.metrics]
    assert_close(runner.load_model(one)["params"], runner.load_model(other)["params"], 0)


def batches_of(task, **settings):
    config = resolve(Config(task="task", task_object=task, **SETTINGS | settings))
    return Batches(config, config.load())


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"steps": 90, "eval_every": 50},
        {"shards": "by_label"},
        {"shards": "by_group", "protocol": "local_sgd"},
        {"train_examples": 40, "seed": 3},
    ],
    ids=str,
)
def test_a_source_gets_the_split_the_shards_and_the_order_of_arrays(settings):
    lazy, whole = (batches_of(task_of(train), **settings) for train in (Rows(), ARRAYS))
    for piece in range(int(lazy.piece_of(2 * lazy.updates_per_epoch - 10))):
        expected = whole.read(1, np.array(lazy.steps_of(piece)))
        jax.tree.map(np.testing.assert_array_equal, lazy.read_piece(1, piece), expected)
    np.testing.assert_array_equal(X[lazy.validation.indices], whole.validation["x"])


def test_with_steps_a_worker_visits_each_example_once_in_a_pass_however_the_steps_are_divided():
    numbered = {"x": X[:20], "y": np.arange(20)}
    batches = batches_of(task_of(numbered, validation=numbered), steps=10, eval_every=10, batch_size=6)
    whole = batches.read(1, np.arange(1, 11))["y"].ravel()
    assert all(sorted(one) == sorted(batches.shards[1]) for one in whole.reshape(3, 10))
    np.testing.assert_array_equal(batches.read(1, np.arange(4, 9))["y"].ravel(), whole[9:24])


@pytest.fixture(scope="module")
def of_arrays(tmp_path_factory):
    return train(task_of(ARRAYS), tmp_path_factory.mktemp("arrays") / "run")


def of_grain(size):
    grain = import_if_built("grain")
    return grain.MapDataset.range(size).map(lambda index: {"x": X[index], "y": Y[index]})


def of_hugging_face(size):
    datasets = pytest.importorskip("datasets", reason="needs the extra oracles")
    words = [["a"] * (index % 3 + 1) for index in range(size)]
    return datasets.Dataset.from_dict(
        {"x": X[:size], "y": Y[:size], "text": ["a"] * size, "words": words}
    )


def of_pytorch(size):
    torch = pytest.importorskip("torch", reason="needs the extra oracles")
    whole = torch.utils.data.StackDataset(x=torch.from_numpy(X), y=torch.from_numpy(Y))
    return torch.utils.data.Subset(whole, range(size))


class Windows:
    """A view of a file of numbers, as one of tokens would be."""

    def __init__(self, size):
        np.column_stack([X, Y]).astype(np.float32).tofile("numbers.bin")
        self.file, self.size = np.memmap("numbers.bin", np.float32, "r"), size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        return {"x": self.file[4 * index :][:3], "y": int(self.file[4 * index + 3])}


class Database:
    """Its connection works only in the thread that made it."""

    def __init__(self, size):
        self.size, self.connection = size, sqlite3.connect(":memory:")

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        raise AssertionError("it offers whole batches")

    def __getitems__(self, indices):
        rows = (self.connection.execute("select ?", (index,)).fetchone()[0] for index in indices)
        return [{"x": X[row].tolist(), "y": int(Y[row])} for row in rows]

    def __del__(self):
        self.connection.close()


@pytest.mark.slow_but_one
@pytest.mark.parametrize("make", [of_grain, of_hugging_face, of_pytorch, Windows, Database])
def test_the_sources_of_each_library_end_bit_equal_to_arrays(make, of_arrays, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    task = task_of(make(len(X)), make(9))
    train(task, "run", epochs=1)
    assert_equal_runs(train(task, "run"), of_arrays)


@pytest.mark.slow
def test_a_source_ends_bit_equal_after_a_signal_within_an_epoch(of_arrays, tmp_path):
    def stopping(params, batch):
        jax.debug.callback(
            lambda: steps.append(1) or len(steps) != 3 or signal.raise_signal(signal.SIGINT)
        )
        return loss(params, batch)

    steps, task = [], task_of(Rows(), loss=stopping)
    task = dataclasses.replace(task, score=lambda params, batch: {"loss": loss(params, batch)})
    with pytest.raises(KeyboardInterrupt):
        train(task, tmp_path / "run", steps_per_launch=1)
    assert any(".plus-" in one.name for one in (tmp_path / "run/checkpoints").iterdir())
    assert_equal_runs(train(task, tmp_path / "run"), of_arrays)


@pytest.mark.slow
def test_a_random_transform_trains_and_resumes_with_a_version(tmp_path):
    torch = pytest.importorskip("torch", reason="needs the extra oracles")

    class Augmented(torch.utils.data.Dataset):
        def __len__(self):
            return len(X)

        def __getitem__(self, index):
            return torch.from_numpy(X[index]) + 0.01 * torch.randn(3), Y[index]

    def task(**about):
        held_out = X[:8], Y[:8]
        data = Dataset(Augmented(), held_out, validation=held_out, about=about)
        return Task(
            data=data, init=lambda key: jnp.zeros(3), loss=lambda w, b: loss(w, {"x": b[0], "y": b[1]})
        )

    torch.manual_seed(0)
    with pytest.warns(UserWarning, match=r"training data cannot be compared.*about=\{'version'"):
        train(task(), tmp_path / "unnamed", epochs=1)
    with (
        pytest.warns(UserWarning, match="version"),
        pytest.raises(ValueError, match="cannot be compared"),
    ):
        train(task(), tmp_path / "unnamed")
    train(task(version=1), tmp_path / "named", epochs=1)
    assert train(task(version=1), tmp_path / "named").record.result.updates == 80


@pytest.mark.slow
@pytest.mark.parametrize("threads", [1, 3])
def test_a_large_source_is_read_only_a_few_blocks_ahead_by_the_threads_that_are_allowed(threads):
    def noting(params, batch):
        jax.debug.callback(lambda: seen.append(len(source.read)))
        return loss(params, batch)

    source, seen = Rows(size=1_000_000), []
    task = task_of(source, loss=noting, validation=ARRAYS, read_threads=threads)
    task = dataclasses.replace(task, score=lambda params, batch: {"loss": loss(params, batch)})
    trained(set_up(task, **SETTINGS, steps=800, eval_every=800))
    assert seen[0] < 4 * 4 * 64
    assert len(source.read) == 4 * 800 + 33  # with the first example, and a sample twice
    assert (source.threads == {threading.current_thread()}) == (threads == 1)


@pytest.mark.slow
def test_asynchronous_workers_read_a_source_and_see_an_edit(tmp_path):
    settings = {"asynchronous": True, "backend": "auto", "protocol": "elastic_gossip"}
    held_out = {"validation": ARRAYS}
    train(task_of(Rows(), **held_out), tmp_path / "run", epochs=1, **settings)
    longer = train(task_of(Rows(), **held_out), tmp_path / "run", **settings)
    assert longer.record.result.updates == 80
    with pytest.raises(ValueError, match="the training data has changed"):
        train(task_of(Rows({"x": -X, "y": Y}), **held_out), tmp_path / "run", epochs=3, **settings)


class Given:
    def __init__(self, example, size=40):
        self.example, self.size = example, size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        return self.example(index)


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (Given(np.ones, 0), "the train set of task has no examples"),
        (
            Given(lambda i: {"x": [1] * (i + 1)}),
            r"\['x'\], is int64\[\d+\] at index \d+, but int64\[1\]",
        ),
        (Given(lambda i: i and i / 2), r"is float64\[\] at index \d+, but int64\[\]"),
        (Given(lambda i: {"x": 1} if i < 9 else {"y": 1}), "must have the structure of the first"),
        (Given(lambda i: {"text": "a"}), "hold no numbers"),
        (Given(lambda i: object()), "must be numbers or text; got object"),
        (
            Given(lambda i: 1 / (i - 39)),
            r"reading the train set of task raised ZeroDivisionError.*line",
        ),
    ],
)
def test_a_source_that_cannot_be_stacked_is_refused_with_the_cause(source, message):
    with pytest.raises(ValueError, match=message):
        batches_of(task_of(source))


@dataclasses.dataclass
class Stream:
    depends_on: str
    longest: int = 0

    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        self.longest = max(self.longest, num_steps)
        start = first_step * (7 if self.depends_on == "first step" else batch_size) + worker
        rows = (start + np.arange(num_steps * batch_size).reshape(num_steps, -1)) % len(X)
        padding = np.zeros((num_steps, batch_size, num_steps if self.depends_on == "length" else 1))
        return {"x": X[rows], "y": Y[rows], "padding": padding}


@pytest.mark.slow
@pytest.mark.parametrize(("depends_on", "longest"), [("", 64), ("first step", 200), ("length", 200)])
def test_only_a_stream_that_depends_on_the_call_is_read_up_to_the_next_validation(depends_on, longest):
    stream, settings = Stream(depends_on), {"workers": 1, "protocol": "no_communication", "momentum": 0}
    setup = set_up(task_of(stream), **SETTINGS | settings, steps=400, eval_every=200)
    found = trained(setup).progress.state.params[0]
    assert stream.longest == longest
    params = jnp.zeros(3)
    for first in (1, 201):
        steps = stream.batches(0, 1, first, 200, 4, 0)
        params, _ = jax.lax.scan(lambda w, one: (w - 0.1 * jax.grad(loss)(w, one), None), params, steps)
    assert_close(found, params)
