"""An indexed source trains as its examples would as arrays, and is read only as far as needed."""

import collections
import dataclasses
import datetime
import itertools
import signal
import sqlite3
import sys
import threading
import tracemalloc

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.config import resolve, to_stored, typed
from gossip_jax.runner.storage.migrations.settings import from_stored
from gossip_jax.runner.trainer.data.batches import Batches
from gossip_jax.runner.trainer.data.partition import MOST_VALIDATED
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


class Batched(Given):
    def __getitems__(self, indices):
        return [*map(self.example, indices)]


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (Given(np.ones, 0), "the train set of task has no examples"),
        (
            Given(lambda i: {"x": [1] * (i + 1)}),
            r"\['x'\], is int64\[\d+\] at index \d+, but int64\[1\]",
        ),
        (Given(lambda i: i and i / 2), r"is float64\[\] at index \d+, but int64\[\]"),
        (Given(lambda i: {"x": 1} if i < 9 else {"y": 1}), "structure of the first, but at index 10"),
        (Given(np.ones, sys.maxsize), r"endless, remove its repeat\(\)"),
        (Given(np.ones, 10**13), "train set of task has 10,000,000,000,000 examples, but the memory"),
        (itertools.count(), "lacks __len__ or __getitem__.*Stream"),
        (Batched(lambda i: 1 / (i - 39)), "ZeroDivisionError.*at index 39 of"),
        (Given(lambda i: {"text": "a"}), "hold no numbers"),
        (Given(lambda i: object()), "hold no numbers"),
        (
            Given(lambda i: 1 / (i - 39)),
            r"reading the train set of task raised ZeroDivisionError.*line.*at index 39 ",
        ),
    ],
)
def test_a_source_that_cannot_be_stacked_is_refused_with_the_cause(source, message):
    with pytest.raises(ValueError, match=message):
        batches_of(task_of(source))


def row(index):
    return {"x": X[index], "y": Y[index]}


def reusing_an_array():
    def read(index):
        buffer[:], example["x"], example["y"] = X[index], buffer, Y[index]
        return example

    buffer, example = np.zeros(3, np.float32), {}
    return Given(read, len(X))


def reusing_a_list():
    def read(index):
        buffer[:] = X[index].tolist()
        return {"x": buffer, "y": Y[index]}

    buffer = []
    return Given(read, len(X))


def mapped():
    np.save("x.npy", X)
    return {"x": np.asarray(np.load("x.npy", mmap_mode="r")), "y": Y}


@pytest.mark.parametrize(
    "make", [lambda: [*map(row, range(len(X)))], reusing_an_array, reusing_a_list, mapped]
)
def test_lists_reused_buffers_and_memory_maps_give_the_batches_of_arrays(make, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    lazy, whole = (batches_of(task_of(train), shards="by_label") for train in (make(), ARRAYS))
    assert not lazy.is_in_memory
    steps = np.arange(1, 9)
    jax.tree.map(np.testing.assert_array_equal, lazy.read(1, steps), whole.read(1, steps))


def test_a_long_list_of_arrays_holds_examples_and_a_short_one_columns():
    def batch_of(split):
        task = Task(data=Dataset(split, split), init=lambda key: jnp.zeros(3), loss=loss)
        return jax.tree.map(np.shape, batches_of(task).batch)

    assert batch_of([*X]) == (2, 3)
    assert batch_of([X, Y]) == [(2, 3), (2,)]


def with_other_columns(index):
    return row(index) | {
        "nothing": None,
        "day": datetime.date(2020, 1, 1 + index % 2),
        "object": object(),
        "ragged": [1] * (index + 1),
        "boxes": [{"area": 1.0}] * (index % 3 + 1),
        "rarely missing": None if index == 77 else 1.0,
        "hash": 2**40 + index,
    }


@pytest.mark.slow
def test_unused_columns_may_hold_anything(of_arrays, tmp_path):
    task = task_of(Given(with_other_columns, len(X)), Given(with_other_columns, 9))
    assert_equal_runs(train(task, tmp_path / "run"), of_arrays)


def test_groups_read_the_true_values_of_columns_that_a_batch_cannot_hold():
    task = task_of(Given(with_other_columns, len(X)), validation=ARRAYS)
    task = dataclasses.replace(task, groups=lambda rows: [len(one) % 2 for one in rows["ragged"]])
    shards = batches_of(task, shards="by_group", protocol="local_sgd").shards
    assert [{*(shard % 2)} for shard in shards] == [{1}, {0}]


@pytest.mark.parametrize(
    ("column", "message"),
    [
        ("ragged", r"is int64\[\d+\] at index \d+, but int64\[1\]"),
        ("rarely missing", r"is object\[\] at index 77, but float64"),
        ("hash", r"holds 1099511627776 at index 0, which does not fit in JAX's int32"),
    ],
)
def test_a_column_that_the_loss_reads_must_be_stackable(column, message):
    def reading(params, batch):
        return loss(params, batch) + batch[column].astype(jnp.float32).sum()

    source = Given(with_other_columns, len(X))
    with pytest.raises(ValueError, match=message):
        set_up(task_of(source, source, reading), **SETTINGS).batches.train.fetch(np.arange(99), True)


LARGE = {"x": X, "y": np.where(np.arange(len(X)) == 77, 2**31, 1)}


class LargeLater:
    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        rows = first_step + np.arange(num_steps)[:, None] + np.zeros(batch_size, int)
        return {name: one[rows] for name, one in LARGE.items()}


def mapped_large():
    np.save("y.npy", LARGE["y"])
    return {"x": X, "y": np.load("y.npy", mmap_mode="r")}


@pytest.mark.parametrize("make", [lambda: LARGE, lambda: Rows(LARGE), mapped_large, LargeLater])
def test_integers_that_jax_would_cut_off_are_refused(make, tmp_path, monkeypatch):
    def read():
        task = dataclasses.replace(task_of(make(), validation=ARRAYS), labels=None)
        setup = set_up(task, **SETTINGS, steps=80, eval_every=80)
        return max(setup.batches.read(worker, np.arange(1, 81))["y"].max() for worker in (0, 1))

    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match=r"holds 2147483648 at (index|step) 77.*JAX_ENABLE_X64"):
        read()
    with jax.enable_x64(), jax.numpy_dtype_promotion("standard"):
        assert read() == 2**31


def test_a_memory_map_is_not_copied(tmp_path):
    rows = np.memmap(tmp_path / "tokens.bin", np.uint16, "w+", shape=(2**12, 2**13))
    task = Task(data=Dataset(rows, rows[:4]), init=lambda key: jnp.zeros(()), loss=loss)
    tracemalloc.start()
    try:
        batches_of(task).read(0, np.arange(1, 9))
        assert tracemalloc.get_traced_memory()[1] < rows.nbytes / 10
    finally:
        tracemalloc.stop()


def test_a_new_run_holds_out_only_the_examples_that_it_scores():
    batches = batches_of(task_of(Rows(size=10**5)))
    assert len(batches.validation) == MOST_VALIDATED == 4096
    assert sorted([*batches.shards.ravel(), *batches.validation.indices]) == list(range(10**5))


def test_nothing_is_held_out_of_a_source_that_cannot_validate():
    class Random(Rows):
        def __getitem__(self, index):
            return super().__getitem__(index) | {"x": np.full(3, len(self.read), np.float32)}

    assert batches_of(task_of(Random())).shards.size == 160
    assert batches_of(task_of(Random()), holds_out_tenth=True).shards.size == 144


def test_a_stored_run_and_its_branch_keep_a_tenth_held_out():
    task = task_of(Rows(size=10**5))
    stored = to_stored(resolve(Config(task="task", task_object=task, **SETTINGS)))
    del stored["holds_out_tenth"]
    origin = {"run": "a", "start": "a", "step": 1, "cursor": {"seed": 0}, "has_outer_momentum": False}
    tenth = batches_of(task_of(Rows(size=10**5), num_validation=10**4))
    for settings in (
        from_stored(stored).select(["holds_out_tenth"]),
        {"origin": typed("origin", origin)},
    ):
        batches = batches_of(task, **settings)
        np.testing.assert_array_equal(batches.shards, tenth.shards)
        np.testing.assert_array_equal(batches.validation.indices, tenth.validation.indices[:4096])


def noisy(grain, size=20):
    source = grain.MapDataset.range(size).seed(0)
    return source.random_map(lambda index, rng: {"x": rng.normal(size=3), "y": index})


def draws_of(batches, num_epochs):
    """Returns the values of each example, in the order in which the workers read them."""
    found = collections.defaultdict(list)
    for epoch, worker in itertools.product(range(1, num_epochs + 1), (0, 1)):
        read = batches.read(worker, np.array(batches.order.steps_of(epoch)))
        for index, value in zip(read["y"].ravel(), read["x"][..., 0].ravel(), strict=True):
            found[index].append(value)
    return found


@pytest.mark.parametrize("settings", [{"epochs": 3}, {"steps": 15, "eval_every": 15}], ids=str)
def test_the_random_maps_of_grain_draw_as_in_its_own_epochs(settings):
    source = noisy(import_if_built("grain")).shuffle()
    expected = collections.defaultdict(list)
    for index in range(3 * len(source)):
        expected[source[index]["y"]].append(source[index]["x"][0])
    batches = batches_of(task_of(source, validation=ARRAYS), **settings)
    assert draws_of(batches, settings.get("epochs", 1)) == expected


def test_a_repeated_grain_dataset_repeats_no_draw():
    source = noisy(import_if_built("grain")).repeat(2)
    found = draws_of(batches_of(task_of(source, validation=ARRAYS), epochs=3), 3)
    assert {len({*values}) for values in found.values()} == {6}


@pytest.mark.parametrize("is_own", [False, True])
def test_no_epoch_of_a_shuffled_grain_dataset_reads_a_held_out_example(is_own):
    grain = import_if_built("grain")
    if is_own:
        whole = noisy(grain, 24).shuffle()
        batches = batches_of(task_of(whole[4:], validation=whole[:4]), epochs=3)
    else:
        batches = batches_of(task_of(of_grain(24).shuffle(1), num_validation=4), epochs=3)
    held_out = batches.validation.fetch(np.asarray(batches.validation.indices), True)
    name = "y" if is_own else "x"
    read = [batches.read(worker, np.array([step]))[name] for worker in (0, 1) for step in range(1, 16)]
    assert not np.isin(held_out[name], read).any()


@pytest.mark.slow
def test_a_random_grain_dataset_resumes_equally(tmp_path):
    task = task_of(noisy(import_if_built("grain")), validation=ARRAYS)
    train(task, tmp_path / "parts", epochs=2)
    assert_equal_runs(*(train(task, tmp_path / name, epochs=3) for name in ("parts", "whole")))


def augmented():
    rng = np.random.default_rng(0)
    return Given(lambda index: {"x": X[index] + rng.normal(size=3), "y": Y[index]})


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (augmented, "is random"),
        (lambda: noisy(import_if_built("grain")), "is random"),
        (lambda: of_grain(20).repeat(2), "repeats its examples"),
    ],
)
def test_no_examples_of_a_random_or_repeated_source_are_scored(make, reason):
    setup = set_up(task_of(make()), **SETTINGS)
    assert setup.validation is setup.test
    assert not setup.has_validation
    assert any(reason in warning and "validation=" in warning for warning in setup.warnings)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the training set is random")
def test_a_callback_needs_a_validation_set_beside_a_random_source():
    task = task_of(augmented(), about={"version": 1})
    with pytest.raises(ValueError, match=r"callback reads the validation.*Dataset\(validation="):
        runner.train(task, Config(**SETTINGS), quiet=True, callback=print)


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
