"""Every pair of settings and events is refused, or gives what a NumPy trainer gives without a pause."""

import functools
import json
import signal
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import safetensors.numpy

from gossip_jax import runner
from gossip_jax._base import axis, keys
from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.config import Resolved, resolve, to_stored
from gossip_jax.runner.config.config import FIELDS
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.recovery.nonfinite import Diverged
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.storage.trained_model import TrainedModel
from gossip_jax.runner.trainer import evaluation, setup
from gossip_jax.runner.trainer.data.batches import Batches
from gossip_jax.runner.trainer.devices.process_group import Polls
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.trainer.steps import workload
from gossip_jax.runner.util.interrupts import Interrupts
from tests.support import pairs
from tests.support.numpy_trainer import (
    BATCH,
    COPIES,
    FRAGILE,
    HELD_OUT,
    SIZES,
    START,
    TARGETS,
    TRAINED,
    Trainer,
    W,
    is_poisoned,
)
from tests.support.pairs import EPOCH, EPOCHS

RUN = Path("run")
OF_THE_EARLIER_RUN = (  # the settings that give a branch its data, and a state that fits
    *("epochs", "steps", "eval_every", "shards"),
    *("optimizer", "optimizer_args", "momentum", "wire_bits"),
)


def examples(ids, poisoned):
    return {"id": ids, "target": TARGETS[ids].astype(np.float32), "is_bad": np.isin(ids, poisoned)}


class Stream:
    def __init__(self, poisoned):
        self.poisoned = poisoned

    def num_examples(self, worker, num_workers):
        return SIZES[worker]

    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        ids = np.arange(len(TARGETS)).reshape(num_workers, -1, batch_size)
        steps = np.arange(first_step, first_step + num_steps)
        return examples(ids[worker].take(steps - 1, axis=0, mode="wrap"), self.poisoned)


class Source:
    def __init__(self, columns):
        self.columns = columns

    def __len__(self):
        return len(self.columns["id"])

    def __getitem__(self, index):
        return {name: column[index] for name, column in self.columns.items()}


def distance(params, batch):
    return jnp.square(params["exact"][None, :TRAINED] - batch["target"]).sum(axis=1).mean() / 2


def init(is_coded, key):
    """--wire-bits codes only arrays that fill a block."""
    params = {"exact": jnp.asarray(START)} | (
        {"coded": jnp.zeros((COPIES, TRAINED))} if is_coded else {}
    )
    return params, {"seen": jnp.zeros(len(TARGETS)), "count": jnp.int32(0)}


def loss(on_nan, params, batch, state):
    """The state counts how often each example has been seen, and once a step how many in all."""
    is_nan = batch["is_bad"].any() & is_poisoned(state["count"], on_nan)
    value = distance(params, batch) + jnp.where(is_nan, jnp.nan, 0.0) * params["exact"][FRAGILE]
    if "coded" in params:
        gradient = jax.lax.stop_gradient(params["exact"][:TRAINED] - batch["target"].mean(axis=0))
        value += (params["coded"] @ gradient).sum() / COPIES**0.5
    seen = state["seen"] + jax.nn.one_hot(batch["id"], len(TARGETS)).sum(axis=0)
    return value, {"seen": seen, "count": state["count"] + BATCH}


def exact_arrays(model):
    return {".".join(path): leaf for path, leaf in model.arrays() if "coded" not in path}


def configured(settings, poisoned=()):
    train = (
        Stream(poisoned) if "STREAM" in settings else examples(np.arange(W * BATCH * EPOCH), poisoned)
    )
    held_out = examples(np.arange(2), ()) | {"target": np.array([HELD_OUT] * 2, np.float32)}
    if "SOURCE" in settings:
        train = Source(train)
        held_out = Source(held_out)
    task = Task(
        data=Dataset(train, held_out, validation=held_out),
        init=functools.partial(init, "wire_bits" in settings),
        loss=functools.partial(loss, settings.get("on_nan")),
        score=lambda params, batch: {"loss": distance(params, batch)},
        labels=lambda batch: (batch["target"][:, 0] > 1).astype(int),
        groups=lambda batch: np.repeat(np.arange(W), SIZES)[batch["id"]],
    )
    given = {name: value for name, value in settings.items() if name.islower()}
    return Config(**pairs.COMMON | given, task=task.name, task_object=task, cache=False, out=RUN)


def with_length(config, epochs):
    return config.replace(steps=epochs * EPOCH) if config["steps"] else config.replace(epochs=epochs)


class Life:
    """A run that meets its signals and its NaN, and is resumed as its messages say."""

    def __init__(self, settings, monkeypatch):
        config = resolve(configured(settings))
        # A branch reads on where its earlier run, of one epoch, has ended.
        longer = resolve(with_length(configured(settings), EPOCHS + 1).replace(init_from=None))
        self.data = Batches(longer, longer.load())
        skipped = EPOCH if "init_from" in settings else 0

        def examples_of(worker, first_step):
            return self.examples_of(worker, skipped + first_step)

        of_first = [examples_of(0, 1 + epoch * EPOCH) for epoch in range(EPOCHS)]
        self.config = configured(settings, of_first if "on_nan" in settings else ())
        self.task, self.policy = self.config["task_object"], settings.get("on_nan", "stop")
        if self.policy == "stop":
            self.policy = "isolate" if config.spec.tolerates_dropout else "continue"
        sizes = SIZES if "STREAM" in settings or config["shards"] == "by_group" else np.ones(W)
        trainer = Trainer(
            Resolved(**config.groups, on_nan=self.policy), examples_of, "on_nan" in settings, sizes
        )
        if "init_from" in settings:
            trainer.branch_from(self.train_earlier_run(settings, sizes))
        self.outcomes = {epoch: trainer.epoch() for epoch in range(1, EPOCHS + 1)}
        is_lost = np.isnan(self.outcomes[EPOCHS][1].params[:, :FRAGILE]).any()
        assert is_lost == pairs.ends_in_nan(settings)
        self.is_shared = config["share_statistics"]
        self.tolerance = 1e-2 if config.protocol_options.get("wire_dtype") else 2e-5
        self.signals, self.step, self.ends, self.divergences = (
            [*settings.get("SIGNALS", ())],
            0,
            set(),
            0,
        )
        programs, poll, result = Programs(resolve(self.config).load()), Polls.poll, evaluation.result

        def polled(polls, step):
            self.step = max(self.step, step)
            return poll(polls, step)

        def received(interrupts):
            return signal.SIGTERM if self.signals and self.step >= self.signals[0] else None

        def tested(setup, progress, known):
            self.state = jax.tree.map(np.array, progress.state)
            return result(setup, progress, known)

        monkeypatch.setattr(setup, "Programs", lambda *_: programs)  # a resumed run compiles nothing
        monkeypatch.setattr(RunDirectory, "draw_shards", lambda *_: None)  # test_shards.py looks at it
        monkeypatch.setattr(Polls, "poll", polled)
        monkeypatch.setattr(Interrupts, "received", property(received))
        monkeypatch.setattr(evaluation, "result", tested)
        if "HEAVY" in settings:
            monkeypatch.setattr(workload, "_LIGHT_OPERATIONS", 0)
        if "PLATFORM" in settings:
            monkeypatch.setattr(axis, "_platform", lambda: settings["PLATFORM"])

    def examples_of(self, worker, first_step):
        if self.data.is_streamed or self.data.settings.steps or self.data.shards.dtype == object:
            return self.data.read(worker, first_step + np.arange(EPOCH))["id"].ravel()
        key = keys.derive(keys.run_key(pairs.COMMON["seed"]), keys.Purpose.SHUFFLE, first_step, worker)
        shard = self.data.shards[worker]  # an example's index is its ID
        return shard[np.asarray(jax.random.permutation(key, EPOCH * BATCH))]

    def train_earlier_run(self, settings, sizes):
        """Trains the run that a branch starts from, whose workers never meet. Returns it in NumPy."""
        shared = {name: settings[name] for name in OF_THE_EARLIER_RUN if name in settings}
        config = Config(**pairs.COMMON | shared, task=self.task.name, task_object=self.task, p=0.0)
        config = with_length(config, 1).replace(backend="vmap", cache=False, out=settings["init_from"])
        runner.train(config=config, quiet=True)
        trainer = Trainer(resolve(config), self.examples_of, False, sizes)
        trainer.epoch()
        return trainer

    def train_in_a_group(self):
        """Trains the run in a table, after a row with other numbers, and checks it."""
        row = self.config.given()
        for name in ("task", "task_object", "out"):
            del row[name]
        names = ["seed", "backend", "cache", "on_nan", "steps_per_launch"]
        options = {name: row.pop(name) for name in names if name in row}
        options |= {"seeds": [options.pop("seed")], "runs_at_once": 2, "keep_models": True}
        other = row | {"learning_rate": 0.03} | ({"p": 0.5} if "p" in row else {})
        table = {"rows": {"other": other, "checked": row}}
        results = None
        while results is None:
            try:
                results = runner.table(table, self.task, out="table", quiet=True, **options)
            except KeyboardInterrupt:
                self.signals.pop(0)
        model = results.model("checked", pairs.COMMON["seed"])
        record = records.read(model / "result.json")
        assert record.runs_at_once == 2
        expected = self.expected_until(EPOCHS)
        self.check_results(record, expected)
        self.assert_close(exact_arrays(TrainedModel(model)), expected[EPOCHS].model)

    def train(self, epochs=EPOCHS, stop_after=None):
        """Starts or resumes the run, and checks it once it has ended."""
        given = {"steps": epochs * EPOCH} if self.config["steps"] else {"epochs": epochs}
        given["export"], finished = self.config["export"], None

        def callback(metrics):
            return np.True_ if metrics.epoch == stop_after else 17  # as `file.write` would

        while finished is None:
            config = Config(resume=RUN) if RUN.exists() else self.config
            try:
                finished = runner.train(
                    self.task, config.replace(**given), quiet=True, callback=callback
                )
            except KeyboardInterrupt:
                self.signals.pop(0)
            except Diverged:
                assert "on_nan" not in given
                given["on_nan"], self.divergences = self.policy, self.divergences + 1
        expected = self.expected_until(stop_after or epochs)
        self.check_results(finished.record, expected)
        self.check_folder(finished.record, expected)

    def expected_until(self, last):
        """Returns the outcome of each epoch, of a run that ends with the last."""
        ends = self.ends | {last}
        return {epoch: self.outcomes[epoch][epoch in ends] for epoch in range(1, last + 1)}

    def check_results(self, record, expected):
        last = max(expected)
        final = expected[last]
        exact, state = self.state.params["exact"], self.state.model_state
        if self.config["protocol"] == "all_reduce":  # the workers of a device share one model
            exact = exact.repeat(W // len(exact), axis=0)
        self.assert_close(exact, final.params)
        np.testing.assert_allclose(exact[:, TRAINED:], final.params[:, TRAINED:], rtol=1e-5)
        np.testing.assert_allclose(state["seen"], final.seen, 0, 2e-5 if self.is_shared else 0)
        np.testing.assert_array_equal(state["count"], final.count)
        if self.config["wire_bits"]:
            self.check_coded(self.state.params["coded"], final.copied)
        assert (record.result.updates, record.result.exchanges) == (last * EPOCH, final.exchanges)
        self.assert_close(record.result.scores["aggregate_loss"], final.score)
        validated = [epoch for epoch in expected if epoch % self.config["validate_every"] == 0]
        assert [(one.epoch, one.exchanges) for one in record.metrics] == [
            (one, expected[one].exchanges) for one in validated
        ]
        for metrics in record.metrics:
            self.check_validation(metrics, expected)

    def check_validation(self, metrics, expected):
        self.assert_close(metrics.scores["validation_loss_aggregate"], expected[metrics.epoch].score)

    def check_folder(self, record, expected):
        last = max(expected)
        final = expected[last]
        saved = RunDirectory(RUN).checkpoints.epochs()
        validated = [metrics.epoch for metrics in record.metrics]
        assert json.loads((RUN / "config.json").read_text())["shares"] == list(self.config["shares"])
        self.check_validation(RunDirectory(RUN).last_metrics()[-1], expected)
        if self.config["checkpoint_every"] == 0 and last not in saved:
            return
        self.ends.add(last)
        self.assert_close(exact_arrays(TrainedModel(RUN)), final.model)
        if path := self.config["export"]:
            exported = safetensors.numpy.load_file(path)
            exported.pop("params.coded", None)
            self.assert_close(exported, final.model)
            path.unlink()
        keeps_nan = self.policy not in ("isolate", "restart")
        healthy = [one for one in validated if not (keeps_nan and np.isnan(expected[one].params).any())]
        assert [one.epoch for one in record.metrics if not one.diverged] == healthy
        rivals = [one for one in healthy if one in saved or self.config["checkpoint_every"] != 0]
        if not rivals:
            with pytest.raises(ValueError, match="all have diverged"):
                TrainedModel(RUN, best=True)
            return
        best = TrainedModel(RUN, best=True)
        self.assert_close(exact_arrays(best), expected[best.position.epoch].model)
        scores = {one: expected[one].score for one in rivals}
        self.assert_close(scores[best.position.epoch], min(scores.values()))

    def check_coded(self, coded, right):
        """Quantisation makes the copies differ, and most of its error averages out over them."""
        noise = coded.std(axis=1).max()
        assert 1e-5 < noise < 2e-2
        np.testing.assert_allclose(coded.mean(axis=1), right, atol=noise / 2)

    def assert_close(self, found, right):
        jax.tree.map(
            lambda *pair: np.testing.assert_allclose(*pair, self.tolerance, self.tolerance),
            found,
            right,
        )


@pytest.fixture(autouse=True)
def in_an_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    with jax.numpy_dtype_promotion("standard"):  # optax mixes float and int32
        yield


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, id=pairs.name_of(case), marks=[pytest.mark.slow] * (number >= 1))
        for number, case in enumerate(pairs.covering())
    ],
)
@pytest.mark.filterwarnings("ignore::UserWarning")  # advice on unusual settings
def test_a_run_equals_numpy_through_its_whole_life(case, monkeypatch):
    settings = pairs.settings_of(case)
    life = Life(settings, monkeypatch)
    if "GROUP" in settings:
        life.train_in_a_group()
        assert not life.signals
        return
    if "STOPPED_AFTER" in settings:
        life.train(stop_after=settings["STOPPED_AFTER"])
    if "EXTENDED_AFTER" in settings:
        life.train(settings["EXTENDED_AFTER"])
    life.train()
    assert not life.signals
    assert bool(life.divergences) == (settings.get("on_nan") == "stop")
    (RUN / "result.json").unlink()  # as if it had been killed after its last checkpoint
    life.train()


@pytest.mark.slow_but_one
@pytest.mark.parametrize("pair", pairs.REFUSED, ids=pairs.name_of)
def test_a_pair_that_does_not_fit_is_refused_before_training_by_both_names(pair):
    settings = pairs.settings_of(dict(pair))
    config = configured(
        {"protocol": "local_sgd"} | settings if "participation" in settings else settings
    )
    if "EXTENDED_AFTER" in settings:
        RUN.mkdir()
        (RUN / "config.json").write_text(json.dumps(to_stored(resolve(config))))
        config = Config(resume=RUN, epochs=99, task_object=config["task_object"])
    words = {
        "protocol": config["protocol"].rpartition(":")[2],
        "STREAM": "streams",
        "EXTENDED_AFTER": "`epochs`",
    }
    both = "".join(f"(?=.*{words.get(name, f'{name}[`=]')})" for name in pairs.conflict(settings))
    with pytest.raises(ValueError, match=both):
        runner.train(config=config, quiet=True)
    assert not (RUN / "metrics.jsonl").exists()


def test_the_cases_hold_every_pair():
    covered = {pair for case in pairs.covering() for pair in pairs.checked_by(case)}
    assert covered == pairs.POSSIBLE


def test_every_setting_is_in_a_factor_or_exempt_with_a_reason():
    levels = [
        one for factor in (pairs.FACTORS | pairs.ACROSS_MACHINES).values() for one in factor.values()
    ]
    listed = {name for settings in (pairs.COMMON, *levels) for name in settings if name.islower()}
    assert FIELDS.keys() - listed == {*" ".join(pairs.EXEMPT.values()).split()}
