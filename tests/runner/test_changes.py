"""A stored run is used only for the code and data that made it."""

import itertools
import json
import random
import runpy
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import safetensors

from gossip_jax import runner
from gossip_jax.cli import export
from gossip_jax.runner import Config
from gossip_jax.runner.config import resolve
from gossip_jax.runner.storage import changes, provenance
from gossip_jax.runner.sweep.sweep import Sweep
from gossip_jax.runner.tasks.fingerprints import hashing
from gossip_jax.runner.tasks.user import loading
from gossip_jax.runner.trainer.checks.identity import Identity
from gossip_jax.runner.trainer.data import read_digests

pytestmark = pytest.mark.slow

FILE = """
import flax.linen as nn, jax, jax.numpy as jnp, numpy as np, optax, pandas as pd, threading
import gossip_jax as gj
from gossip_jax.runner import Dataset, Metric, Task

x = np.linspace(-1, 1, 192, dtype=np.float32).reshape(64, 3)
test, held_out = x[:8] + 1, x[8:16] + 2
seen, options, scale = [], {"decay": 0.25}, np.ones((1, 4), np.float32)
table, mask = np.ones((300, 300), np.float32), np.array([True, True, True])
large = np.ones((400, 3), np.float32)

class Base(nn.Module):
    def activate(self, h):
        return nn.relu(h)

class Model(Base):
    rate: float = 0.125

    @nn.compact
    def __call__(self, x):
        h = nn.Dense(4, kernel_init=nn.initializers.normal(0.5))(x)
        return (self.activate(h) * scale * self.rate).sum(-1)

@jax.custom_vjp
def passed(h):
    return h

passed.defvjp(lambda h: (h, None), lambda _, gradient: (2.0 * gradient,))

@jax.jit
def penalty(params):
    return options["decay"] * sum(jnp.sum(one**2) for one in jax.tree.leaves(params))

def on_host(values):
    return np.tanh(values)

def loss(params, batch, frozen):
    seen.append(batch.shape)
    batch = jax.pure_callback(on_host, batch, batch, vmap_method="sequential")
    batch = batch * frozen["mask"].astype("f")[None] * frozen["table"].mean()
    bins = jnp.digitize(batch, np.float32([0, 0.5]), right=False).astype("f")
    outputs = passed(model.apply(params, batch + bins)) * jnp.mean(large @ batch.T)
    return jnp.mean(jax.lax.cond(outputs[0] > 0, jnp.square, jnp.abs, outputs)) + penalty(params)

def momentum(rate):
    def update(gradient, velocity, params=None):
        new = jax.tree.map(lambda old, one: 0.75 * old + one, velocity, gradient)
        return jax.tree.map(lambda one: -rate * one, new), new

    return optax.GradientTransformation(optax.tree.zeros_like, update)

class Reader:
    def shift(self):
        return 0.0

class Sites(Reader):
    def __init__(self, faulty):
        self.faulty, self.names, self.lock, self.calls = faulty, {"a", "b", "c"}, threading.Lock(), []

    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        self.calls.append(first_step)
        rows = np.resize(np.load("rows.npy"), (num_steps, batch_size, 3))
        rows += self.shift() + offsets["late"] * (first_step > 5)
        return -rows if worker in self.faulty else rows

offsets, series, ring = {"late": 0}, pd.Series({"part": 0.375}), gj.graphs.ring(4)

def mixing():
    def update(updates, count, params=None, *, round=None, **_):
        weights = min(float(series["part"]), 1.5 / ring.num_routes) * gj.mixing.graph_weights(round)
        return gj.exchange.mix(updates, params, round, weights / (1.0 + count), "workers"), count + 1

    return gj.Protocol(lambda params: jnp.zeros(()), update, place="after")

compressor = gj.compression.top_k(0.5)
edges = [(0, 1), (1, 2), (2, 3)]
model = Model()
parts = dict(
    init=lambda key: model.init(key, x[:1]),
    frozen=lambda: {"table": table, "twin": 2 * np.ones_like(table), "mask": mask},
    loss=loss,
    count=lambda batch: jnp.sum(batch[:, 0] > -2),
    score=lambda params, batch: {"loss": jnp.max(model.apply(params, batch))},
    labels=lambda examples: (examples[:, 0] > 0.5).astype(int),
    optimizer=momentum,
    schedule=lambda step: jnp.where(step < 50, 0.1, 0.01),
    eval_batch_size=16,
)
task = Task(data=Dataset(x, test, validation=held_out), **parts)
streamed = Task(data=Dataset(Sites(()), test, validation=held_out), **parts)
"""
MODEL, BEFORE = {"loss", "score"}, "model = Model()"
EDITS = {  # the old and the new text, and the parts that change
    "a method of a base class": ("nn.relu", "nn.gelu", MODEL),
    "a field's default": ("0.125", "0.375", MODEL),
    "an array, in place": (BEFORE, f"{BEFORE}; scale[0, 3] = 2", MODEL),
    "an initialiser": ("normal(0.5)", "normal(0.6)", {"initial model"}),
    "the key of init": ("init(key,", "init(jax.random.fold_in(key, 1),", {"initial model"}),
    "a dict that a jitted helper reads": ('"decay": 0.25', '"decay": 0.5', {"loss"}),
    "a custom derivative": ("2.0 * gradient", "3.0 * gradient", {"loss"}),
    "a stopped gradient": ("penalty(params)\n", "jax.lax.stop_gradient(penalty(params))\n", {"loss"}),
    "the argument that is used": ('frozen["table"].mean()', 'frozen["twin"].mean()', {"loss"}),
    "a branch": ("jnp.abs", "jnp.sin", {"loss"}),
    "a reduction": ("jnp.mean(jax.lax.cond", "jnp.sum(jax.lax.cond", {"loss"}),
    "a flag of a composite primitive": ("right=False", "right=True", {"loss"}),
    "the last digit of a constant": ("[0, 0.5]", "[0, 0.5000001]", {"loss"}),
    "one entry of a large constant": (BEFORE, f"{BEFORE}; large[AT, 1] = 2", {"loss"}),
    "the argument of a callback": ("on_host, batch, batch", "on_host, batch, 2 * batch", {"loss"}),
    "the count": ("> -2", "> 0", {"loss"}),
    "the score": ("jnp.max", "jnp.min", {"score"}),
    "the batches of the score": ("eval_batch_size=16", "eval_batch_size=4", set()),
    "the optimizer's momentum": ("0.75", "0.5", {"optimizer"}),
    "the state that the optimizer returns": ("new), new", "new), velocity", {"optimizer"}),
    "the optimizer's first state": ("tree.zeros_like", "tree.ones_like", {"optimizer"}),
    "another optimizer": ("optimizer=momentum", "optimizer=optax.sgd", {"optimizer"}),
    "the schedule": ("< 50", "< 60", {"optimizer"}),
    "one frozen entry": (BEFORE, f"{BEFORE}; table[AT, AT] = 2", {"frozen parameters"}),
    "two frozen entries of equal sum": (
        BEFORE,
        f"{BEFORE}; table[0, :2] = 0, 2",
        {"frozen parameters"},
    ),
    "a frozen mask": ("True, True]", "True, False]", {"frozen parameters"}),
    "one training example": (BEFORE, f"{BEFORE}; x[AT % 64, 2] = 7", {"training data"}),
    "their order": ("Dataset(x,", "Dataset(x[::-1],", {"training data", "shards"}),
    "their number": ("Dataset(x,", "Dataset(x[:56],", {"training data", "shards"}),
    "the test set": ("x[:8] + 1", "x[:8] + 3", {"test data"}),
    "the validation set": ("x[8:16] + 2", "x[8:16] + 3", {"validation data"}),
    "the validation split": ("x, test, validation=held_out", "x, test, 8", {"validation data"}),
    "the labels": ("0] > 0.5)", "0] > 0.25)", {"shards"}),
    "a stream's argument": ("Sites(())", "Sites((3,))", {"stream"}),
    "a stream's method": ("else rows", "else 2 * rows", {"stream"}),
    "a stream's base class": ("return 0.0", "return 1.0", {"stream"}),
    "a global that a stream reads later": ('{"late": 0}', '{"late": 1}', {"stream"}),
    "the file that a stream reads": ('"rows.npy"', '"other.npy"', {"stream"}),
    "a Series that a protocol reads": ("0.375}", "0.0625}", {"protocol"}),
    "a Graph that a protocol reads": ("ring(4)", "complete(8)", {"protocol"}),
    "a builtin that a protocol calls": ("min(float", "max(float", {"protocol"}),
    "the state that a protocol returns": ("count + 1", "count + 2", {"protocol"}),
    "a protocol's first state": ("params: jnp.zeros(())", "params: jnp.ones(())", {"protocol"}),
    "the compressor": ("top_k(0.5)", "top_k(0.25)", {"compressor"}),
    "the graph": ("(2, 3)]", "(2, 3), (3, 0)]", {"graph"}),
}
HARMLESS = {
    "a comment": ("def loss(", "# The loss.\n\n\ndef loss("),
    "a docstring": ("seed):\n", 'seed):\n        """Reads."""\n'),
    "the name of a jitted function": ("penalty", "regulariser"),
    "the name of a callback": ("on_host", "squashed"),
    "the name of a class": ("Sites", "Hospitals"),
    "an argument of a stream's method": ("first_step", "start"),
    "a local name in the loss": ("outputs", "predicted"),
    "a global name": ("offsets", "shifts"),
    "the name of a frozen array": ('"table"', '"tableau"'),
    "a log": ("= [], {", "= [1, 2], {"),
    "a debugging print": ("    seen.append(batch.shape)", "    jax.debug.print('{}', batch.max())"),
    "unused code": (BEFORE, f"{BEFORE}\ndef unused(): return 1"),
    "another spelling of a constant": ("0.125", "1 / 8"),
    "data in float64": ("x[:8] + 1,", "(x[:8] + 1).astype(float),"),
    "a copy of a stream's file": ('"rows.npy"', '"copy.npy"'),
    "a sample's function": ("eval_batch_size=16,", "eval_batch_size=16, sample=lambda params: 'hi',"),
}
RUNS = {  # the settings that read each part; a name in the file stands for that object
    "stream": {"task": "streamed", "steps": 8},
    "protocol": {"task": "task", "protocol": "mixing"},
    "compressor": {"task": "task", "protocol": "choco", "compressor": "compressor"},
    "graph": {"task": "task", "protocol": "dpsgd", "graph": "edges"},
    "": {"task": "task", "shards": "by_label"},
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("edits")
    for name, value in (("rows", 1), ("copy", 1), ("other", 2)):
        np.save(folder / f"{name}.npy", np.full((4, 3), value, np.float32))
    return folder


@pytest.fixture(autouse=True)
def _in_the_folder(folder, monkeypatch):
    monkeypatch.chdir(folder)


def parts_of(text, run, as_objects=False):
    """Each text gets another file, so all have moved."""
    (path := Path(f"file_{hashing.of_text(text)}.py")).write_text(text)
    names = runpy.run_path(str(path)) if as_objects else {}
    settings = dict(RUNS[run])
    for name in settings.keys() & {"task", "protocol", "compressor", "graph"}:
        if settings[name] not in ("choco", "dpsgd"):
            settings[name] = names.get(settings[name], f"{path}:{settings[name]}")
    if as_objects:
        settings |= {"task": "task", "task_object": settings["task"]}
    config = resolve(Config(**settings, batch_size=8))
    loading.forget_tasks()
    identity = Identity(config, config.load(), config.task.frozen)
    parts = identity.parts(2)
    assert "?" not in parts.values()  # it could not be lowered
    if run == "stream":
        parts["stream"] = repr(
            [read_digests.of_whole_run(identity.data.batches, one) for one in range(4)]
        )
    return parts


@pytest.fixture(scope="module")
def unedited():
    known = {}
    return lambda run: known.get(run) or known.setdefault(run, parts_of(FILE, run))


def edits_of(*parts):
    return [name for name, (_, _, changed) in EDITS.items() if changed <= {*parts}]


OF_THE_MODEL = [name for name in edits_of(*MODEL) if "loss" in EDITS[name][2]]
OF_TRAINING = edits_of("initial model", "score", "optimizer", "frozen parameters")[::-1]
OF_THE_RUN = [name for name in EDITS if name not in OF_THE_MODEL + OF_TRAINING]
TOGETHER = [
    [*filter(None, one)] for one in itertools.zip_longest(OF_THE_MODEL, OF_TRAINING, OF_THE_RUN)
]
"""Edits of different parts, which share a file, since each file takes long to trace."""


def edited(edits, rng):
    text = FILE
    for old, new, *_ in edits:
        assert old in text
        text = text.replace(old, new.replace("AT", str(rng.randrange(300))))
    return text


@pytest.mark.parametrize("names", TOGETHER, ids=", ".join)
def test_edits_change_exactly_the_parts_that_they_concern(names, unedited):
    edits, rng = [EDITS[name] for name in names], random.Random(names[0])
    expected = sorted(part for _, _, parts in edits for part in parts)
    run = next(iter(RUNS.keys() & expected), "")
    found = parts_of(edited(edits, rng), run, rng.random() < 0.5)
    assert sorted(part for part in found if found[part] != unedited(run)[part]) == expected


@pytest.mark.parametrize("as_objects", [False, True])
def test_harmless_edits_change_no_part(as_objects, unedited):
    text = edited(HARMLESS.values(), random.Random(0))
    assert parts_of(text, "stream", as_objects) == unedited("stream")


def test_another_process_with_other_devices_and_hash_seed_finds_the_same_parts(unedited, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "123")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    monkeypatch.setenv("JAX_NUM_CPU_DEVICES", "3")
    code = (
        f"import json, {__name__} as t; print(json.dumps([t.parts_of(t.FILE, run) for run in t.RUNS]))"
    )
    assert json.loads(subprocess.check_output([sys.executable, "-c", code])) == [*map(unedited, RUNS)]


SMALL = """
import jax.numpy as jnp, numpy as np
from gossip_jax.runner import Dataset, Task

x = np.ones(32, np.float32)
task = Task(
    data=Dataset(x, x, validation=x),
    frozen=lambda: np.load("scale.npy"),
    init=lambda key: {"w": jnp.zeros(())},
    loss=lambda params, x, frozen: jnp.mean((frozen * params["w"] - 1 * x) ** 2),
    defaults={"learning_rate": 0.1, "momentum": 0.0},
)
"""
ALONE = {"workers": 2, "protocol": "no_communication"}  # which compiles fastest
TABLE = {
    "settings": {"task": "small.py:task", "epochs": 1, "batch_size": 16} | ALONE,
    "rows": {"A": {}},
}
RUN = Config(task="small.py:task", epochs=1, batch_size=16, backend="vmap", out="run", **ALONE)


@pytest.fixture
def edit(tmp_path, monkeypatch):
    """`edit(old, new)` writes the small task anew."""
    monkeypatch.chdir(tmp_path)
    np.save("scale.npy", np.float32(1))
    Path("small.py").write_text(SMALL)
    return lambda old="", new="": Path("small.py").write_text(SMALL.replace(old, new))


@pytest.fixture
def table(monkeypatch):
    """Runs a table, and returns its first row's loss with the number of runs that it has trained."""
    train, trained = Sweep._train, []
    monkeypatch.setattr(Sweep, "_train", lambda *arguments: trained.append(1) or train(*arguments))

    def run(source=TABLE, task=None, **options):
        trained.clear()
        results = runner.table(source, task, backend="vmap", quiet=True, **options)
        assert results.runs.equals(runner.load_results("runs").runs)
        return results.runs["aggregate_loss"].iloc[-1], len(trained)

    return run


def upgrade(monkeypatch):
    versions = provenance.versions() | {"jax": "99.0"}
    monkeypatch.setattr(provenance, "versions", lambda: versions)


def test_a_table_trains_a_changed_row_anew_and_returns_to_its_earlier_runs(edit, table):
    before, _ = table()
    edit("params", "weights")
    assert table() == (before, 0)
    edit("- 1 * x", "- 2 * x")
    with pytest.warns(UserWarning, match="A: the loss has changed"):
        assert table() == (pytest.approx(4 * before), 1)
    assert table() == (pytest.approx(4 * before), 0)
    edit()
    with pytest.warns(UserWarning, match="the loss has changed"):
        assert table() == (before, 0)


def test_a_table_sees_a_replaced_data_file_also_in_a_row_that_is_not_selected(edit, table):
    def save(labels):
        inputs = np.linspace(-1, 1, 64, dtype=np.float32)[:, None]
        np.savez("data.npz", x_train=inputs, y_train=labels, x_test=inputs, y_test=labels)

    settings = {
        "dataset": "data.npz",
        "width": 2,
        "epochs": 1,
        "batch_size": 8,
        "validation_examples": 8,
    }
    source = {"settings": settings | ALONE, "rows": {"A": {}, "B": {"learning_rate": 0.1}}}
    save(np.arange(64) % 2)
    assert len(runner.table(source, backend="vmap", quiet=True).runs) == 2
    save(np.arange(64) // 32)
    with pytest.warns(UserWarning, match="all rows: the data has changed"):
        assert [*runner.table(source, rows="B", backend="vmap", quiet=True).runs["row"]] == ["B"]


def test_after_an_upgrade_a_table_repeats_nothing_and_takes_nothing_for_equal(edit, table, monkeypatch):
    before, _ = table()
    upgrade(monkeypatch)
    assert table() == (before, 0)  # the digests are still equal
    edit("- 1 * x", "- x")
    with pytest.raises(
        ValueError, match=r"the loss cannot be compared, since jax was .* accept_changes"
    ):
        table()
    with pytest.warns(UserWarning, match="The stored runs are used"):
        assert table(accept_changes=True) == (before, 0)
    assert table() == (before, 0)
    (record,) = Path().glob("runs/runs/*/*/seed-0.json")
    assert "the loss cannot be compared" in record.read_text()
    np.save("scale.npy", np.float32(2))
    with pytest.warns(UserWarning, match="the frozen parameters have changed"):
        assert table(accept_changes=True)[1] == 1


def test_a_stream_that_logs_its_calls_is_unchanged_and_a_random_one_needs_a_version(edit, table):
    class Stream:
        def __init__(self):
            self.calls, self.value = [], 1

        def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
            self.calls.append(first_step)
            return np.full((num_steps, batch_size), self.value, np.float32)

    def run(**about):
        task = runpy.run_path("small.py")["task"]
        data = runner.Dataset(stream, task.data.test, validation=task.data.test, about=about)
        task = runner.Task(**vars(task) | {"data": data})
        return table({"rows": {"A": {"steps": 2} | ALONE}}, task)[1]

    stream = Stream()
    assert (run(), run()) == (1, 0)
    stream.value = 2
    with pytest.warns(UserWarning, match="the training data has changed"):
        assert run() == 1
    noise = np.random.default_rng(0)
    stream.batches = lambda *call: noise.random(call[3:5], np.float32)
    with pytest.raises(ValueError, match=r"the training data cannot be compared.*Dataset\(about="):
        run()
    with pytest.warns(UserWarning, match="data has changed"):
        assert (run(version=1), run(version=1)) == (1, 0)


def test_a_changed_run_resumes_only_if_that_is_accepted_which_it_records(edit):
    runner.train(None, RUN, quiet=True)
    runner.train(None, Config(resume="run", epochs=2, accumulate=2), quiet=True)
    edit("- 1 * x", "- 2 * x")
    for settings in (Config(resume="run", epochs=3), RUN.replace(epochs=2, if_exists="resume")):
        with pytest.raises(ValueError, match=r"the loss has changed\. Give accept_changes"):
            runner.train(None, settings, quiet=True)
    with pytest.warns(UserWarning, match="the loss has changed"):
        run = runner.train(None, Config(resume="run", epochs=3, accept_changes=True), quiet=True)
    assert [one.get("accepted_changes") for one in run.record.provenance] == [
        None,
        None,
        "the loss has changed",
    ]
    assert changes.are_mixed(run.record.provenance)
    runner.train(None, Config(resume="run", epochs=4), quiet=True)
    edit("ones(32", "ones(64")
    with pytest.raises(ValueError, match="the length of an epoch"):
        runner.train(None, Config(resume="run", epochs=5, accept_changes=True), quiet=True)


def test_a_changed_task_is_exported_only_if_that_is_accepted_which_the_file_records(edit, called):
    runner.train(None, RUN, quiet=True)
    for old, new, code in (("params", "weights", 0), ("- 1 * x", "- 2 * x", 2)):
        edit(old, new)
        loading.forget_edited()
        found, _, message = called(export.main, "run", "--out", f"{code}.safetensors")
        assert (found, "the loss has changed" in message) == (code, bool(code))
    np.save("scale.npy", np.float32(2))
    with pytest.raises(ValueError, match="the frozen parameters have changed"):
        runner.load_model("run")
    assert not Path("2.safetensors").exists()
    assert called(export.main, "run", "--accept-changes")[0] == 0
    with safetensors.safe_open("run/model.safetensors", "numpy") as file:
        assert json.loads(file.metadata()["accepted_changes"]) == [
            "the loss has changed",
            "the frozen parameters have changed",
        ]


def test_a_tasks_file_is_run_again_in_each_call_since_it_may_read_other_files(edit, table):
    np.save("x.npy", np.ones(32, np.float32))
    edit("np.ones(32, np.float32)", "np.load('x.npy')")
    before, _ = table()
    np.save("x.npy", np.full(32, 2, np.float32))
    with pytest.warns(UserWarning, match="the training data .*have changed"):
        assert table() == (pytest.approx(4 * before), 1)


@pytest.mark.parametrize("name", ["library/model.py", "lib_utils.py", "lib/model.py"])
def test_a_users_file_in_the_folder_of_the_environment_is_no_library(name):
    assert not loading.is_library(f"{sys.prefix}/{name}")
    assert loading.is_library(json.__file__)
    assert loading.is_library(np.__file__)
