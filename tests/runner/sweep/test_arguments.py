"""Arguments reach a user's code as the values that were given, and are compared by value."""

import collections
import enum
import math
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.sweep.options import TableOptions
from gossip_jax.runner.sweep.respelling import respelled
from gossip_jax.runner.util import keywords
from tests.support.fabricated import write_choices
from tests.support.scalar import SETTINGS, run_table, scalar_task
from tests.support.table_text import parse_table


class Mode(enum.StrEnum):
    FAST = "fast"


Pair = collections.namedtuple("Pair", ["first", "second"])
UNSTORABLE = [Mode.FAST, Path("a"), Pair(1, 2), np.float32, np.dtype("int8"), math.nan, (np.ones(2),)]


@pytest.mark.parametrize("value", UNSTORABLE, ids=repr)
def test_a_value_that_its_text_would_lose_is_refused(value, tmp_path):
    with pytest.raises(ValueError, match="so mode cannot be"):
        runner.Config(task_args={"mode": value})
    for row in ({"task_args": {"mode": [value, 1]}}, {"expand": {"task_args.mode": [value, 1]}}):
        with pytest.raises(ValueError, match="so mode cannot be"):
            run_table(tmp_path, {"A": row})


@pytest.mark.parametrize("value", [None, True, -math.inf, "a b", (1, [2.5]), {"a": (np.int32(1),)}])
def test_a_literal_is_read_back_as_it_was_given(value):
    (text,) = keywords.by_name(runner.Config(task_args={"mode": value})["task_args"]).values()
    assert keywords.parse_value(text) == value


def test_a_scalar_of_another_array_library_is_read_as_its_number():
    class Tensor:  # like PyTorch's, its text is not a number
        ndim = 0

        def __array__(self, dtype=None, copy=None):
            return np.array(0.1, np.float32)

    assert runner.Config(task_args={"rate": Tensor()})["task_args"] == ("rate=0.1",)


@pytest.mark.parametrize(
    ("name", "value"), [("year", "2024"), ("year", "true"), ("mode", None), ("mode", 1)]
)
def test_a_value_that_the_function_would_read_as_another_is_refused(name, value, tmp_path):
    task = scalar_task(optimizer=lambda rate, year=None, mode="auto": optax.sgd(rate))
    arguments = {"optimizer_args": {name: value}}
    with pytest.raises(ValueError, match=f"{name} is {value!r}, but"):
        runner.train(task, runner.Config(**SETTINGS | arguments, out=tmp_path / "run"), quiet=True)
    with pytest.raises(ValueError, match=f"{name} is {value!r}, but"):
        run_table(tmp_path, {"A": {"optimizer_args": {name: [value]}}}, task)


@pytest.mark.parametrize(
    "row", [{"wire_dtype": [None, "bfloat16"]}, {"expand": {"compressor": [None, "sign"]}}]
)
def test_none_among_the_values_of_a_setting_is_refused_by_name(row, tmp_path):
    with pytest.raises(ValueError, match=r"(wire_dtype|compressor) cannot have None"):
        run_table(tmp_path, {"A": row})


@pytest.mark.parametrize("row", ["EG-0.125 = { p = 0.125 }", "[rows.EG-0.125]"])
def test_a_label_with_a_point_is_said_to_need_quotes(row):
    with pytest.raises(ValueError, match=r'needs quotes, as in "EG-0\.125"'):
        parse_table("t", f"[rows]\n{row}")


def adamw(shared, own):
    return parse_table(
        "t", f'[settings]\nepochs = 1\noptimizer = "adamw"\n{shared}\n[rows]\nA = {{ {own} }}'
    )


def planned(table, out):
    """Returns a table's runs, and whether each has a record."""
    stored = Results(out, [table]).records
    table = respelled(table, [(path.parent.name, record.settings) for path, record in stored.items()])
    return [run.record(out) is not None for run in TableOptions(out=out).runs(table, table.rows, ())]


@pytest.mark.parametrize("is_shared", [False, True])
def test_stored_runs_are_found_by_the_values_of_their_arguments(is_shared, tmp_path):
    def table(arguments):
        line = f"optimizer_args = {{ {arguments} }}"
        return adamw(line, "") if is_shared else adamw("", line)

    first = table("weight_decay = [0, 0.1], b2 = 0.95")
    write_choices(tmp_path, first, first.rows[0])
    again = table("b2 = 95e-2, weight_decay = [0.0, 0.1, 1]")
    assert planned(again, tmp_path) == [True, True, False]
    (runs,) = Results(tmp_path, [again]).of(again)
    assert [*runs.tried] == [("0.0",), ("0.1",)]


def test_strings_are_compared_as_strings():
    assert keywords.is_spelling_of(keywords.Written.of(1.1), "1.10")
    assert not keywords.is_spelling_of(keywords.Written.of("1.1"), "1.10")
    assert not keywords.is_spelling_of("1", "True")


@pytest.mark.slow
def test_respelled_arguments_train_nothing_again(tmp_path):
    counts = []
    for arguments in (
        {"weight_decay": [0, 0.1], "nesterov": False},
        {"nesterov": False, "weight_decay": [0.0, 0.1]},
    ):
        trained, row = [], {"optimizer_args": arguments, "steps": 5}
        assert len(run_table(tmp_path, {"A": row}, callback=trained.append).trials) == 2
        counts.append(len(trained))
    assert counts == [2, 0]
    assert len(runner.load_results(tmp_path).trials) == 2


@pytest.mark.slow
def test_a_single_run_resumes_with_respelled_arguments(tmp_path):
    config = runner.Config(**SETTINGS, out=tmp_path, if_exists="resume")
    for steps, arguments in (
        (5, {"weight_decay": 1, "nesterov": False}),
        (10, {"nesterov": False, "weight_decay": jnp.float32(1)}),
    ):
        run = runner.train(
            scalar_task(), config.replace(steps=steps, optimizer_args=arguments), quiet=True
        )
    assert run.record.result.updates == 10
    with pytest.raises(ValueError, match="optimizer_args"):
        runner.train(
            scalar_task(),
            config.replace(optimizer_args={"weight_decay": 2, "nesterov": False}),
            quiet=True,
        )
