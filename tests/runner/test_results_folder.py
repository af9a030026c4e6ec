"""Whatever happens to a results folder, each run equals that run trained alone and without a break.

A user keeps a script, which trains some single runs and then a table. The state machine edits that
script and its data, runs it, interrupts it, and uses its models. CONTRIBUTING.md shows a longer search.
"""

import dataclasses
import functools
import itertools
import os
import shutil
import sys
import tempfile
from pathlib import Path

import hypothesis
import jax
import jax.numpy as jnp
import numpy as np
import pytest
import safetensors.numpy
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

from gossip_jax import runner
from gossip_jax.cli import export
from tests.support import interruptions

SEEDS = os.environ.get("GOSSIP_JAX_TEST_SEEDS", "1").split()
EPOCH = 6  # steps between two validations
COMMON = {"workers": 4, "batch_size": 8, "eval_every": EPOCH, "momentum": 0.5}
STEPS = 2 * EPOCH  # of a run that was not extended
ROUNDING = {"rtol": 2e-4, "atol": 2e-6}  # by which a run of a group may differ from that run alone

# All runs of a folder share one method and one option, so that they can form groups.
METHODS = [
    {"protocol": "elastic_gossip"},
    {"protocol": "elastic_gossip", "peers": "graph", "routes": "at_random", "alpha": 0.25},
    {"protocol": "elastic_gossip", "peers": "pairing", "overlap": 2},
    {"protocol": "elastic_gossip", "drop_rate": 0.2, "alpha": "0.5,0.25@8"},
    {"protocol": "corrected_gossip"},
    {"protocol": "push_sum"},
    {"protocol": "all_reduce"},
    {"protocol": "local_sgd", "period": 5, "share_statistics": True},
    {"protocol": "local_sgd", "period": 4, "participation": 0.5},
    {"protocol": "diloco", "period": 4, "outer_momentum": 0.5},
]
OPTIONS = [{}, {"shards": "by_label"}, {"accumulate": 2}, {"warmup": 8}, {"validation_examples": 12}]
# Each run has its own rate, and its own p if it gossips.
NUMBERS = st.fixed_dictionaries(
    {"learning_rate": st.sampled_from([0.05, 0.02]), "p": st.sampled_from([0.5, "1/2,1/8@4", 0.25])}
)
MOMENTS = st.sampled_from(range(40))
CHOICE = st.sampled_from(range(12))  # among whatever there is; see `chosen`


def chosen(choice, candidates):
    candidates = list(candidates)
    return candidates[choice % len(candidates)]


def examples(seed, count):
    rng = np.random.default_rng(seed)
    inputs = rng.normal(size=(count, 3)).astype(np.float32)
    return {"x": inputs, "y": inputs.sum(axis=1) + rng.normal(size=count).astype(np.float32)}


class Source:
    """An indexed dataset. Every so many readings are a moment, at which a signal may come."""

    def __init__(self, columns):
        self.columns = columns

    def __len__(self):
        return len(self.columns["y"])

    def __getitem__(self, index):
        if index % 40 == 0:
            interruptions.moment()
        return {name: column[index] for name, column in self.columns.items()}


def loss(params, batch, state, key):
    noise = 0.1 * jax.random.normal(key, batch["y"].shape)
    mean_label = 0.9 * state + 0.1 * batch["y"].mean()
    return jnp.mean((batch["x"] @ params - batch["y"] + noise) ** 2), mean_label


def score(params, batch):
    errors = (batch["x"] @ params - batch["y"]) ** 2
    return {"errors": errors.sum(), "count": jnp.ones_like(errors).sum()}


def finish(totals):
    interruptions.moment()
    return {"loss": totals["errors"] / totals["count"]}


def task_of(dataset, **parts):
    return runner.Task(
        data=dataset,
        init=lambda key: (jax.random.normal(key, (3,)), jnp.zeros(())),
        loss=loss,
        score=score,
        finish=finish,
        **parts,
    )


@dataclasses.dataclass(frozen=True)
class Data:
    """The user's data, as the edits that it has had."""

    is_source: bool
    has_validation_set: bool
    removed: int = 0  # training examples
    training_error: int = 0  # of some labels
    test_error: int = 0  # of one label

    def splits(self):
        train = {name: column[self.removed :] for name, column in examples(0, 72).items()}
        train["y"][::3] += self.training_error
        test = examples(1, 10)
        test["y"][7] += self.test_error
        if self.has_validation_set:
            return {"train": train, "test": test, "validation": examples(2, 10)}
        return {"train": train, "test": test}

    def task(self):
        splits = self.splits()
        if self.is_source:
            splits = {name: Source(columns) for name, columns in splits.items()}
        return task_of(runner.Dataset(**splits), labels=lambda batch: (batch["y"] > 0).astype(int))


@dataclasses.dataclass(frozen=True)
class Recipe:
    """All that decides the result of a run."""

    settings: frozenset
    data: Data
    start: tuple[Recipe, int] | None  # the run and the step that it branches from


@dataclasses.dataclass(eq=False)
class Entry:
    """A single run or a row, as the script names it."""

    name: str
    settings: dict
    start: tuple[Recipe, int] | None = None  # if `settings` branch from a stored run
    earlier_row: Entry | None = None  # if it branches from that instead
    has_seen: set[Data] = dataclasses.field(default_factory=set)
    former_ends: set[int] = dataclasses.field(default_factory=set)  # its steps before each extension

    def recipe(self, data, **more):
        settings = self.settings | more
        settings.pop("init_from", None)
        start = (self.earlier_row.recipe(data, **more), STEPS) if self.earlier_row else self.start
        return Recipe(frozenset(settings.items()), data, start)


def assert_close(actual, expected):
    jax.tree.map(functools.partial(np.testing.assert_allclose, **ROUNDING), actual, expected)


def assert_same_numbers(frame, expected):
    """Compares the scores, losses, distances and counts in two DataFrames of one run."""
    results = expected.filter(regex="loss|distance|exchanges|bytes|^updates$|^examples$")
    for name in results.select_dtypes("number"):
        np.testing.assert_allclose(frame[name], expected[name], err_msg=name, **ROUNDING)


class ResultsFolder(RuleBasedStateMachine):
    def __init__(self, alone, parent):
        super().__init__()
        self.alone = alone
        self.folder = Path(tempfile.mkdtemp(dir=parent))
        self.names = (f"run{number}" for number in itertools.count())
        self.singles = []
        self.rows = []
        self.models = {}  # the recipe of each finished run that has a model, by its folder
        self.seconds = {}  # of each finished run of the present data, by its entry and recipe
        self.is_done = False  # whether the script has run to its end since the last edit

    @initialize(
        method=st.sampled_from(METHODS),
        option=st.sampled_from(OPTIONS),
        data=st.builds(Data, st.booleans(), st.booleans()),
        of_single=NUMBERS,
        of_rows=st.tuples(NUMBERS, NUMBERS).filter(lambda rows: rows[0] != rows[1]),
        runs_at_once=st.sampled_from([4, "auto", 1]),
        first_kill=st.none() | MOMENTS,
    )
    def write_the_script(self, method, option, data, of_single, of_rows, runs_at_once, first_kill):
        self.shared = COMMON | method | option | {"steps": STEPS}
        self.data = data
        if "validation_examples" in option:
            self.data = dataclasses.replace(data, has_validation_set=False)
        self.options = {"runs_at_once": runs_at_once, "seeds": 1}
        self.singles.append(self.entry(of_single))
        self.rows.extend(self.entry(numbers) for numbers in of_rows)
        if first_kill is not None:
            self.kill(first_kill)
        self.train()

    def entry(self, numbers, **parts):
        settings = self.shared | numbers
        if "gossip" not in settings["protocol"]:
            del settings["p"]
        return Entry(next(self.names), settings, **parts)

    # Running the script

    @precondition(lambda self: not self.is_done)
    @rule()
    def train(self):
        self.run_script()

    @precondition(lambda self: not self.is_done)
    @rule(after=MOMENTS)
    def signal(self, after):
        with interruptions.signalled(after):
            self.run_script()

    @precondition(lambda self: not self.is_done)
    @rule(after=MOMENTS)
    def kill(self, after):
        with interruptions.killed(after, self.folder):
            self.run_script()
        self.is_done = False  # the kill may have undone the last write

    def teardown(self):
        if sys.exception() is None and self.rows and not self.is_done:
            self.train()
        shutil.rmtree(self.folder)

    def run_script(self):
        for single in self.singles:
            self.train_single(single)
        self.train_table()
        self.is_done = True

    def train_single(self, single):
        path = self.folder / single.name
        single.has_seen.add(self.data)
        config = runner.Config(**single.settings, keep_every=EPOCH, backend="vmap", out=path)
        try:
            run = runner.train(self.data.task(), config.replace(if_exists="resume"), quiet=True)
        except ValueError as refusal:
            if len(single.has_seen) == 1 or "changed" not in str(refusal):
                raise
            return
        self.check(single, 0, run.runs, run.curves, path)

    def train_table(self):
        rows = {row.name: row.settings for row in self.rows}
        for row in self.rows:
            if row.earlier_row:
                rows[row.name] = row.settings | {"init_from": row.earlier_row.name}
        results = runner.table(
            {"rows": rows},
            self.data.task(),
            out=self.folder / "table",
            keep_models=True,
            backend="vmap",
            quiet=True,
            **self.options,
        )
        assert set(results.runs["row"]) == rows.keys()
        for row, seed in itertools.product(self.rows, range(self.options["seeds"])):
            of_run = f"row == {row.name!r} and seed == {seed}"
            model = results.model(row.name, seed)
            self.check(row, seed, results.runs.query(of_run), results.curves.query(of_run), model)

    def check(self, entry, seed, line, curve, model):
        """Compares a finished run's line of results, its curve and its model with the oracle's."""
        recipe = entry.recipe(self.data, seed=seed)
        expected = self.alone(recipe)
        assert_same_numbers(line, expected.runs)
        # An end completes an overlapped exchange, so the validation there stays that of a shorter run.
        skipped = list(entry.former_ends) if "overlap" in self.shared else []
        curves = (frame[~frame["updates"].isin(skipped)] for frame in (curve, expected.curves))
        assert_same_numbers(*curves)
        assert_close(runner.load_model(model), runner.load_model(expected))
        seconds = line["seconds"].item()
        assert self.seconds.setdefault((entry, recipe), seconds) == seconds, "it was trained again"
        self.models[model] = recipe

    # Editing the script

    def has_room(self):
        return len(self.singles) + len(self.rows) < 6

    @precondition(has_room)
    @rule(numbers=NUMBERS)
    def add_row(self, numbers):
        self.rows.append(self.entry(numbers))
        self.is_done = False

    @rule(choice=CHOICE)
    def relabel(self, choice):
        chosen(choice, self.rows).name = next(self.names)
        # A label in `init_from` is one of a row's settings, so a row that branches may train again.
        for entry, recipe in list(self.seconds):
            if entry.earlier_row:
                del self.seconds[entry, recipe]
        self.is_done = False

    @rule(runs_at_once=st.sampled_from([2, 4, "auto", 1]), adds_seed=st.booleans())
    def regroup(self, runs_at_once, adds_seed):
        self.options["runs_at_once"] = runs_at_once
        if adds_seed:
            self.options["seeds"] = 2
        self.is_done = False

    @precondition(lambda self: self.singles)
    @rule(choice=CHOICE, steps=st.sampled_from([EPOCH, 2 * EPOCH]))
    def extend(self, choice, steps):
        single = chosen(choice, self.singles)
        single.former_ends.add(single.settings["steps"])
        single.settings["steps"] += steps
        self.is_done = False
        self.models.pop(self.folder / single.name, None)

    @precondition(lambda self: self.models and self.has_room())
    @rule(choice=CHOICE, numbers=NUMBERS, is_early=st.booleans(), is_row=st.booleans())
    def branch_from_a_model(self, choice, numbers, is_early, is_row):
        model, recipe = chosen(choice, self.models.items())
        has_kept_steps = model.parent == self.folder
        step = EPOCH if is_early and has_kept_steps else dict(recipe.settings)["steps"]
        branch = self.entry(numbers | {"init_from": f"{model}@{step}"}, start=(recipe, step))
        (self.rows if is_row else self.singles).append(branch)
        self.is_done = False

    @precondition(has_room)
    @rule(choice=CHOICE, numbers=NUMBERS)
    def branch_from_a_row(self, choice, numbers):
        self.rows.append(self.entry(numbers, earlier_row=chosen(choice, self.rows)))
        self.is_done = False

    @precondition(lambda self: self.singles)
    @rule(choice=CHOICE)
    def delete_a_single_run(self, choice):
        if not self.is_done:  # a branch needs its source until it has begun
            self.train()
        single = chosen(choice, self.singles)
        self.singles.remove(single)
        self.models.pop(self.folder / single.name, None)
        shutil.rmtree(self.folder / single.name)
        self.is_done = False

    @rule(edit=st.sampled_from(["removed", "training_error", "test_error"]))
    def edit_the_data(self, edit):
        """Makes an edit, or undoes it."""
        self.data = dataclasses.replace(self.data, **{edit: 1 - getattr(self.data, edit)})
        self.seconds.clear()
        self.is_done = False

    # Using the models

    @precondition(lambda self: self.models)
    @rule(choice=CHOICE, has_other_data=st.booleans())
    def evaluate_on_a_test_set(self, choice, has_other_data):
        model, recipe = chosen(choice, self.models.items())
        task = self.data.task()
        test = self.data.splits()["test"]
        if has_other_data:
            test = examples(3, 12)
            task = task_of(runner.Dataset(test, test))
        params = runner.load_model(self.alone(recipe))["params"]
        expected = np.mean((test["x"] @ params - test["y"]) ** 2)
        assert_close(runner.evaluate(model, task)["aggregate_loss"], expected)

    @precondition(lambda self: self.models)
    @rule(choice=CHOICE)
    def evaluate_on_the_validation_set(self, choice):
        """It gives the run's last validation again, or is refused because of other training data."""
        model, recipe = chosen(choice, self.models.items())
        try:
            scores = runner.evaluate(model, self.data.task(), split="validation")
        except ValueError:
            same_test = dataclasses.replace(self.data, test_error=recipe.data.test_error)
            if same_test == recipe.data or self.data.has_validation_set:
                raise
            return
        expected = self.alone(recipe).curves["validation_loss_aggregate"].iloc[-1]
        assert_close(scores["aggregate_loss"], expected)

    @precondition(lambda self: self.models)
    @rule(choice=CHOICE, worker=st.sampled_from([None, 2]))
    def export(self, choice, worker):
        model, recipe = chosen(choice, self.models.items())
        file = self.folder / "model.safetensors"
        flags = [] if worker is None else ["--worker", str(worker)]
        export.main([str(model), "--out", str(file), *flags])
        expected = runner.load_model(self.alone(recipe), worker=worker)
        assert_close(safetensors.numpy.load_file(file), expected)


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    """The oracle: trains a recipe in one call, in a folder of its own."""

    @functools.cache
    def trained(recipe):
        settings = dict(recipe.settings)
        if recipe.start:
            source, step = recipe.start
            settings["init_from"] = f"{trained(source).path}@{step}"
        out = tmp_path_factory.mktemp("alone") / "run"
        config = runner.Config(**settings, keep_every=EPOCH, backend="vmap", out=out)
        with interruptions.held_back():
            return runner.train(recipe.data.task(), config, quiet=True)

    return trained


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.usefixtures("saved_at_every_epoch")
@pytest.mark.filterwarnings("ignore::UserWarning")  # advice, and notes on runs that are set aside
def test_each_run_of_a_folder_equals_that_run_alone(seed, alone, tmp_path):
    # An example takes seconds and has few steps, so it is shown as it was found.
    settings = hypothesis.settings(
        max_examples=4,
        stateful_step_count=20,
        phases=[hypothesis.Phase.generate],
        deadline=None,
        database=None,
        derandomize=False,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    machine = hypothesis.seed(int(seed))(lambda: ResultsFolder(alone, tmp_path))
    with jax.numpy_dtype_promotion("standard"):  # optax mixes float and int32
        run_state_machine_as_test(machine, settings=settings)
