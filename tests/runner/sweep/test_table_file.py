"""Table files: the thesis's rows, folder names, encodings, limits, and messages for mistakes."""

import csv
import dataclasses
import itertools
from pathlib import Path
from typing import Any

import pytest

from experiments import tables as named_tables
from experiments.tables import DIRECTORY
from gossip_jax.runner.config import Config
from gossip_jax.runner.config.config import FIELDS
from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.table import Published, Row, Table
from tests.support.table_text import parse_table

# The thesis's experimental set-ups for MNIST and CIFAR-10.
SET_UP: dict[str, dict[str, Any]] = {
    "mnist": {
        "dataset": "mnist",
        "model": "mlp",
        "augment": False,
        "width": 1024,
        "batch_size": 128,
        "learning_rate": 0.001,
        "momentum": 0.99,
        "halve_after": (),
        "epochs": 100,
        "validation_examples": 8800,
    },
    "cifar10_thesis": {
        "dataset": "cifar10",
        "model": "resnet18_thesis",
        "augment": True,
        "batch_size": 128,
        "learning_rate": 0.01,
        "momentum": 0.9,
        "halve_after": (15, 30, 40),
        "epochs": 50,
        "validation_examples": 5200,
    },
}
LENGTHS = [
    {},
    {"seed": 1},
    {"epochs": 3},
    {"train_examples": 2560},
    {"epochs": 3, "train_examples": 2560},
]


def all_tables() -> list[Table]:
    return [table for table in named_tables.load_all() if table.is_from_thesis]


def all_rows() -> list[tuple[Table, Row]]:
    return [(table, row) for table in all_tables() for row in table.rows]


def table_of(*lines: str, settings: str = "") -> str:
    return "\n".join(
        ['title = "A table"', 'group = "a-group"', "[settings]", settings, "[rows]", *lines]
    )


def number(text: str | None) -> float | None:
    return float(text) if text else None


@pytest.fixture
def published(shared) -> dict[str, list[dict[str, str]]]:
    """The lines of the author's tables, by the table's name."""

    def read(path: Path) -> list[dict[str, str]]:
        with path.open(encoding="utf-8", newline="") as file:
            return list(csv.DictReader(file))

    return {path.stem: read(path) for path in (shared / "paper").glob("*.csv")}


def test_every_table_of_the_thesis_has_a_table_file(published):
    assert [table.name for table in all_tables()] == sorted(published, key=NAMES.index)


NAMES = [table.name for table in all_tables()]


@pytest.mark.parametrize("name", NAMES)
def test_a_table_has_the_rows_of_the_thesis_in_order(name, published):
    table = named_tables.load(name)
    assert [row.label for row in table.rows] == [line["label"] for line in published[name]]
    for row, line in zip(table.rows, published[name], strict=True):
        config, label = row.run(seed=0), row.label
        # One worker that trains alone has nobody to communicate with.
        assert config.communication.protocol == line["method"].replace(
            "single_worker", "no_communication"
        ), label
        assert config.training.workers == int(line["workers"]), label
        # With a fixed period τ, every worker initiates contact at every τ-th step.
        has_period = line.get("tau") not in (None, "", "1")
        assert config.options.period == (int(line["tau"]) if has_period else 1), label
        if has_period:
            assert (config.communication.p, line["p"]) == (1, ""), label
        elif line["p"]:
            assert config.communication.p == float(line["p"]), label
        if line.get("alpha"):
            assert config.options.alpha == float(line["alpha"]), label
        assert row.published.rank0 == number(line["rank0_accuracy"]), label
        assert row.published.aggregate == number(line["aggregate_accuracy"]), label


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("table", "row"), all_rows(), ids=lambda value: getattr(value, "label", None))
def test_a_row_has_the_set_up_of_the_thesis(table, row):
    assert {name: row.run(seed=0)[name] for name in SET_UP[table.group]} == SET_UP[table.group]


@pytest.mark.slow
def test_the_mnist_tables_share_their_equal_runs():
    mnist = [row for table, row in all_rows() if table.group == "mnist"]
    runs = {(row.config.data.dataset, row.name(row.run(seed=0))) for row in mnist}
    # 20 + 8 + 13 rows; four of the period's table and three of the moving rate's are in the main one.
    assert (len(mnist), len(runs)) == (41, 34)


@pytest.mark.slow
@pytest.mark.parametrize("length", LENGTHS, ids=str)
def test_runs_have_the_same_name_exactly_if_they_have_the_same_settings(length):
    runs = [
        ((table.group, row.name(config)), config.settings())
        for table, row in all_rows()
        for config in [row.run(**{"seed": 0} | length)]
    ]
    for (name, settings), (other_name, other_settings) in itertools.combinations(runs, 2):
        assert (name == other_name) == (settings == other_settings), (name, other_name)


@pytest.mark.slow
def test_a_run_name_depends_on_length_but_not_on_seed():
    for _, row in all_rows():
        names = [row.name(row.run(**{"seed": 0} | length)) for length in LENGTHS]
        assert names[0] == names[1]
        assert len(set(names[1:])) == len(names) - 1


def test_a_row_that_sets_another_setting_has_a_name_of_its_own():
    own = {
        "learning_rate": "0.1",
        "momentum": "0.5",
        "width": "8",
        "batch_size": "64",
        "peers": '"pairing"',
        "variant": '"push"',
        "halve_after": "[1, 2]",
        "augment": "true",
        "validation_examples": "100",
    }
    lines = [f'{key} = {{ protocol = "gossiping_sgd", {key} = {own[key]} }}' for key in own]
    table = parse_table("t", table_of('plain = { protocol = "gossiping_sgd" }', *lines))
    assert len({row.name(row.run(seed=0)) for row in table.rows}) == 1 + len(own)


def test_row_settings_override_table_settings():
    text = table_of("A = { p = 1, halve_after = [2] }", "B = {}", settings="p = 0.5\nwidth = 8")
    a, b = parse_table("t", text).rows
    assert (
        a.config.communication.p,
        a.config.architecture.width,
        a.config.optimization.halve_after,
    ) == (1, 8, (2,))
    assert (
        b.config.communication.p,
        b.config.architecture.width,
        b.config.optimization.halve_after,
    ) == (0.5, 8, ())
    # An integer and the equal float describe the same run.
    (same,) = parse_table(
        "t", table_of("A = { p = 1.0, halve_after = [2] }", settings="width = 8")
    ).rows
    assert a.name(a.config) == same.name(same.config)


def test_a_row_accepts_the_settings_that_affect_a_synchronous_result():
    decided = {
        "seed",
        "validate_every",
        "task_info",
        "protocol_info",
        "origin",
        "asynchronous",
        "ray",
        "straggler",
        "exchange_timeout",
    }
    for field in FIELDS.values():
        name = field.name
        if name in Config().settings().keys() - decided:
            with pytest.raises(ValueError, match=rf"row A: {name} must be"):
                parse_table("t", table_of(f"A = {{ {name} = 2000-01-01 }}"))
        else:
            with pytest.raises(ValueError, match=rf"row A: there is no '{name}'"):
                parse_table("t", table_of(f"A = {{ {name} = {{}} }}"))


def test_a_table_may_have_the_rows_of_another_with_settings_of_its_own():
    head = "title = 'x'\ngroup = 'g'\nrows = 'mnist_protocols'"
    own = parse_table("t", f"{head}\n[settings]\ndataset = 'fashion_mnist'\nwidth = 9", DIRECTORY)
    others = named_tables.load("mnist_protocols").rows
    assert [row.label for row in own.rows] == [row.label for row in others]
    assert {row.config.architecture.width for row in own.rows} == {9}
    assert {row.published for row in own.rows} == {Published()}, "that was of other data"
    assert {row.published for row in others} != {Published()}


def test_on_nan_is_in_a_run_name_only_if_its_row_sets_it():
    given = parse_table("t", table_of("A = { on_nan = 'isolate' }", "B = {}"))
    for row in given.rows:
        name = row.name(row.config)
        assert ("isolate" in name) == (row.label == "A")
        assert {row.name(row.run(0, on_nan=on_nan)) for on_nan in ("stop", "restart")} == {name}


ROW = "table t, row A"
MISTAKES = {
    "not TOML": ("title = \n", ["table t", "not TOML", "line 1"]),
    "a row twice": (table_of("A = {}", "A = {}"), ["table t", "not TOML"]),
    "an unknown key": ("titel = 'x'", ["table t", "'titel'", "did you mean 'title'"]),
    "no rows": ("title = 'x'\ngroup = 'g'", ["table t", "rows must be given"]),
    "a title that is a number": ("title = 1\ngroup = 'g'\n[rows]", ["table t: title", "string", "1"]),
    "an order in words": (
        "title = 'x'\ngroup = 'g'\norder = 'last'\n[rows]",
        ["table t: order", "a whole number", "'last'"],
    ),
    "an order that is true": (
        "title = 'x'\ngroup = 'g'\norder = true\n[rows]",
        ["table t: order", "a whole number", "True"],
    ),
    "a group that is a path": (
        "title = 'x'\ngroup = '../g'\n[rows]",
        ["table t: group", "a-z, 0-9", "'../g'"],
    ),
    "no row": (table_of(), ["table t", "it has no rows: add one under [rows]"]),
    "a baseline that is no row": (
        "title = 'x'\ngroup = 'g'\nbaseline = 'B'\n[rows]\nA = {}",
        ["table t: baseline must be A", "'B'"],
    ),
    "a choice by neither of the two": (
        "title = 'x'\ngroup = 'g'\nchosen_by = 'rank0'\n[rows]\nA = {}",
        ["table t: chosen_by must be mean or aggregate", "'rank0'"],
    ),
    "a number beyond all bounds": (table_of(f"A = {{ p = 1{'0' * 400} }}"), [ROW, "too large"]),
    "rows in a list": ("title = 'x'\ngroup = 'g'\nrows = [1]", ["table t: rows", "a table", "[1]"]),
    "rows of a table that is not there": (
        "title = 'x'\ngroup = 'g'\nrows = 'other'",
        ["table t: rows", "other.toml", "No such file"],
    ),
    "rows of one that has none of its own": (
        "title = 'x'\ngroup = 'g'\nrows = 'heterogeneous_mnist'",
        ["table t: rows", "of its own", "'heterogeneous_mnist'"],
    ),
    "a row that is a number": (table_of("A = 4"), [ROW, "a table of settings", "4"]),
    "an unknown setting": (table_of("A = { alhpa = 0.5 }"), [ROW, "'alhpa'", "did you mean 'alpha'"]),
    "one of the table": (
        table_of("A = {}", settings="worker = 4"),
        ["table t, [settings]", "'worker'", "workers"],
    ),
    "a place": (table_of('A = { out = "x" }'), [ROW, "'out'"]),
    "words for a number": (table_of('A = { clip = "1/8" }'), [ROW, "clip must be a number", "'1/8'"]),
    "a share of a worker": (table_of("A = { workers = 2.5 }"), [ROW, "workers", "whole", "2.5"]),
    "true for a number": (table_of("A = { workers = true }"), [ROW, "workers", "whole", "True"]),
    "a number for true": (table_of("A = { augment = 1 }"), [ROW, "augment", "true or false", "1"]),
    "a number for a list": (table_of("A = { halve_after = 1 }"), [ROW, "halve_after", "list", "1"]),
    "a list of anything": (table_of("A = { halve_after = ['x'] }"), [ROW, "halve_after", "['x']"]),
    "p above 1": (table_of("A = { p = 2.0 }"), [ROW, "--p", "[0, 1]", "2.0"]),
    "p not a number": (table_of("A = { p = nan }"), [ROW, "--p", "[0, 1]", "nan"]),
    "no worker": (table_of("A = { workers = 0 }"), [ROW, "--workers", "1 or more", "0"]),
    "no moving rate": (table_of("A = { alpha = 0 }"), [ROW, "--alpha", "(0, 1]", "0"]),
    "no epoch": (table_of("A = {}", settings="epochs = 0"), [ROW, "--epochs", "1 or more"]),
    "a batch that cannot be divided": (
        table_of("A = { workers = 3 }"),
        [ROW, "--batch-size", "128", "3 workers"],
    ),
    "an unknown protocol": (
        table_of('A = { protocol = "gossip" }'),
        [ROW, "protocol", "'gossip'", "gossiping_sgd, elastic_averaging"],
    ),
    "an unknown model": (table_of('A = { model = "vgg" }'), [ROW, "model", "'vgg'", "mlp, resnet18"]),
    "an unknown figure": (
        table_of("A = { published = { rank1 = 0.5 } }"),
        [ROW + ": published", "'rank1'", "rank0"],
    ),
    "a figure in percent": (
        table_of("A = { published = { rank0 = 98.6 } }"),
        [ROW, "published rank0", "[0, 1]", "98.6"],
    ),
    "a figure in words": (
        table_of('A = { published = { rank0 = "good" } }'),
        [ROW, "published rank0", "[0, 1]", "'good'"],
    ),
    "typographic quotes": ("title = \u201cA\u201d", ["line 1", "typographic quotes"]),
    "a Windows path": (table_of('A = { dataset = "data\\pets.npz" }'), ["line 6", "backslash"]),
    "a decimal comma": (table_of("A = {}", settings="p = 0,5"), ["line 4", "decimal comma"]),
    "thousands": (table_of("A = {}", settings="steps = 10,000"), ["line 4", "10_000"]),
    "a fraction": (table_of("A = { p = 1/32 }"), ["line 6", "fraction", "0.03125"]),
    "a power": (table_of("A = { p = [0.5, 2**-5] }"), ["formula"]),
    "Python's True": (table_of('"p = 1/32" = { augment = True }'), ["write true or false"]),
    "no leading zero": (table_of("A = { p = .5 }"), ["0.5 for .5"]),
    "a bare word": (table_of("A = { protocol = dpsgd }"), ["quotes"]),
    "seeds as a setting": (table_of("A = {}", settings="seeds = 3"), ["'seeds'", "give --seeds"]),
    "a setting on top": ("epochs = 3\n" + table_of("A = {}"), ["belongs under [settings]"]),
    "a key among the settings": (table_of("A = {}", settings="baseline = 'A'"), ["above [settings]"]),
    "one value to expand": (table_of("A = { expand.workers = 4 }"), [ROW, "a list of values"]),
    "an unknown one to expand": (table_of("A = { expand.worker = [4] }"), ["did you mean 'workers'"]),
    "a label that expand makes too": (
        table_of("A = { expand.workers = [4] }", '"A, workers = 4" = {}'),
        ["another row has this label"],
    ),
    "a baseline of several rows": (
        "baseline = 'A'\n" + table_of("A = { expand.workers = [2, 4] }", "B = {}"),
        ["B is not expanded as the baseline is", "A, workers = 2 or A, workers = 4"],
    ),
    "a figure of nothing": (
        table_of("A = { published = 0.9 }"),
        [ROW, "published", "aggregate, mean, rank0, worst", "0.9"],
    ),
}


@pytest.mark.parametrize(("text", "words"), MISTAKES.values(), ids=MISTAKES.keys())
def test_a_mistake_in_a_table_is_named_with_its_place_and_what_is_allowed(text, words):
    with pytest.raises(ValueError, match="table t") as error:
        parse_table("t", text, DIRECTORY)
    for word in words:
        assert word in str(error.value)


def test_an_unknown_table_is_refused_with_the_known_names():
    with pytest.raises(ValueError, match="'mnist'") as error:
        named_tables.load("mnist")
    for name in named_tables.names():
        assert name in str(error.value)


def test_rows_are_selected_by_label_in_table_order():
    table = named_tables.load("mnist_protocols")
    assert [row.label for row in table.select(["NC-4", "AR-4"])] == ["AR-4", "NC-4"]
    assert table.select(None) == table.rows
    with pytest.raises(ValueError, match="mnist_protocols has no row 'NC-5'; its rows are AR-4, SW-1"):
        table.select(["AR-4", "NC-5"])


@pytest.mark.parametrize(
    ("length", "flag"),
    [
        ({"epochs": 0}, "--epochs"),
        ({"train_examples": 0}, "--train-examples"),
        ({"seed": -1}, "--seed"),
    ],
    ids=str,
)
def test_a_length_or_seed_out_of_range_is_refused(length, flag):
    with pytest.raises(ValueError, match=flag):
        named_tables.load("mnist_protocols").rows[0].run(**{"seed": 0} | length)


def test_hidden_files_of_editors_and_archives_are_not_tables(tmp_path, monkeypatch):
    monkeypatch.setattr(named_tables, "DIRECTORY", tmp_path)
    (tmp_path / "own.toml").write_text("")
    (tmp_path / "._own.toml").write_bytes(b"\xff")
    (tmp_path / ".#own.toml").symlink_to("nowhere")
    assert named_tables.names() == ["own"]


def test_a_file_that_cannot_be_read_as_a_table_is_named(tmp_path):
    (tmp_path / "latin.toml").write_bytes("\ntitle = 'Übersicht'".encode("latin-1"))
    (tmp_path / "broken.toml").write_text("title = \n")
    (tmp_path / "own.toml").write_text("rows = 'broken'")
    for name, cause in (
        ("latin.toml", "latin.toml: line 2 is not UTF-8"),
        ("own.toml", "broken.toml: not TOML"),
        ("missing.toml", "missing.toml: cannot be read: No such file"),
        (".", "cannot be read: Is a directory"),
    ):
        with pytest.raises(ValueError, match=cause):
            table_file.read(tmp_path / name)


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"], ids=repr)
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_encodings_and_line_ends_give_the_same_table(encoding, newline, tmp_path):
    text = table_of('"α → 1" = { p = 0.5 }  # größer') + "\n"
    (tmp_path / "t.toml").write_bytes(text.replace("\n", newline).encode(encoding))
    found, clean = table_file.read(tmp_path / "t.toml"), parse_table("t", text, tmp_path)
    assert (found.title, found.rows, found.copy) == (clean.title, clean.rows, clean.copy)


THOUSAND = [(number + 1) / 1001 for number in range(1000)]
PAST_A_LIMIT = {
    "size": ("#" * (table_file.MAX_BYTES + 1), "limit of 1 MiB"),
    "nested lists": ("a = " + "[" * 100_000 + "]" * 100_000, "nested too deeply"),
    "dotted key": ("a" + ".a" * 400_000 + " = 1", "nested too deeply"),
    "quoted dotted key": ("[a" + ' . "a"' * 100_000 + "]", "nested too deeply"),
    "rows": (table_of(*(f"r{n} = {{}}" for n in range(1001))), "1,001 rows; the limit is 1,000"),
    "grid": (
        table_of(f"A = {{ p = {THOUSAND}, alpha = {THOUSAND}, learning_rate = {THOUSAND} }}"),
        "1,000,000,000 combinations of values; the limit is 10,000",
    ),
    "grids together": (
        table_of(*(f"r{n} = {{}}" for n in range(11)), settings=f"p = {THOUSAND}"),
        "11,000 combinations",
    ),
    "expanded rows": (
        table_of(f"A = {{ expand = {{ p = {THOUSAND}, alpha = {THOUSAND} }} }}"),
        "1,000,000 rows up to here; the limit is 1,000",
    ),
    "label": (table_of("x" * 1001 + " = {}"), "limit of 1,000 characters"),
}


@pytest.mark.parametrize(("text", "cause"), PAST_A_LIMIT.values(), ids=PAST_A_LIMIT.keys())
def test_a_table_past_a_limit_is_refused(text, cause, tmp_path):
    (tmp_path / "t.toml").write_text(text)
    with pytest.raises(ValueError, match=cause):
        table_file.read(tmp_path / "t.toml")


def test_too_many_runs_are_refused():
    table = parse_table("t", table_of(*(f"r{n} = {{}}" for n in range(21))))
    with pytest.raises(ValueError, match="limit of 20,000 runs"):
        SweepOptions().runs(table, table.rows, range(1000))


def test_folder_names_are_safe_and_distinct():
    datasets = ["a/b.npz", "a-b.npz", "a_b.npz", "../b.npz", "/b.npz", "猫", "犬", "x" * 300, "x" * 301]
    lines = [f'd{n} = {{ dataset = "{dataset}" }}' for n, dataset in enumerate(datasets)]
    lines += [f"h{n} = {{ halve_after = {[*range(1, n)]} }}" for n in (100, 101)]
    texts = [f'{name} = {{ text_file = "{name}/train.txt" }}' for name in ("en", "de")]
    for text in (table_of(*lines), table_of(*texts, settings='dataset = "text"')):
        names = [row.name(row.config) for row in parse_table("t", text).rows]
        assert len({name.lower() for name in names}) == len(names)
        assert not [name for name in names if "/" in name or len(name.encode()) > 255]
    assert names[0].endswith("-text_filetrain.txt-20epochs"), "as in 0.2.0"


def test_a_table_of_steps_can_be_shortened_by_steps_only():
    lines = "A = {}", "B = { eval_every = 5 }"
    default, own = parse_table("t", table_of(*lines, settings="steps = 200")).rows
    runs = [row.run(0, steps=steps) for row in (default, own) for steps in (None, 30)]
    assert [(run["steps"], run["eval_every"]) for run in runs] == [
        (200, 20),
        (30, 3),
        (200, 5),
        (30, 5),
    ]
    assert [default.name(run).split("-")[-1] for run in runs[:2]] == ["200steps", "30steps"]
    with pytest.raises(ValueError, match="use --steps"):
        default.run(0, epochs=1)


@pytest.mark.parametrize("name", ["My table (2)", ".hidden", "表", "a\udcffb", "x" * 240, "plain"])
def test_a_copy_of_a_table_needs_none_of_its_source_files(name, tmp_path):
    (tmp_path / "rows.toml").write_text(table_of("A = { p = 0.5, published = { mean = 0.5 } }"))
    (tmp_path / f"{name}.toml").write_text("rows = 'rows'\n[settings]\nwidth = 8  # narrow")
    table = table_file.read(tmp_path / f"{name}.toml")
    table_file.save_copy(table, tmp_path / "results")
    (tmp_path / "rows.toml").unlink()
    (copy,) = map(table_file.read_copy, table_file.copies(tmp_path / "results"))
    assert (copy.name, copy.title, copy.group) == (table.name, table.title, table.group)
    assert [row.config.settings() for row in copy.rows] == [table.rows[0].config.settings()]
    assert copy.copy.startswith(table.copy)  # and ends with its command and checksum
    assert "# narrow" in copy.copy


EXPANDED = "baseline = 'AR'\nexpand = { workers = [2, 4], p = [0.25, 0.5] }\n" + table_of(
    "AR = { protocol = 'all_reduce' }",
    "EG = {}",
    "own = { p = 1, optimizer = 'adamw', expand.optimizer_args.b2 = [0.9, 0.99] }",
)


def test_expand_makes_a_row_for_each_value_that_takes_effect():
    table = parse_table("t", EXPANDED)
    assert [row.label for row in table.select(["AR", "EG"])] == [
        *(f"AR, workers = {workers}" for workers in (2, 4)),
        *(f"EG, workers = {workers}, p = {p}" for workers in (2, 4) for p in (0.25, 0.5)),
    ]
    last = table.rows[-1]
    assert last.label == "own, workers = 4, b2 = 0.99"
    assert [*last.config.select(("workers", "p", "optimizer_args")).values()] == [4, 1, ("b2=0.99",)]
    assert [table.baseline_of(row) for row in table.rows] == [
        f"AR, workers = {row.config['workers']}" for row in table.rows
    ]
    assert not any(row.warnings for row in table.rows)
    assert table_file.TableFile("t", EXPANDED.replace("[2, 4]", "[2, 16]"), None).max_workers == 16


def test_an_expanded_row_shares_its_runs_with_one_that_is_written_out():
    written = table_of("A = { p = 1, workers = 4, optimizer = 'adamw', optimizer_args = ['b2=0.99'] }")
    first, second = (parse_table("t", text).rows[-1] for text in (EXPANDED, written))
    assert first.name(first.config) == second.name(second.config)
    assert first.config.settings() == second.config.settings()


def test_a_copy_has_the_file_all_seeds_and_the_versions_of_expanded_rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "t.toml").write_text(EXPANDED)
    table = table_file.read(tmp_path / "t.toml")
    edited = (dataclasses.replace(table.rows[0], version="0123abcd"), *table.rows[1:])
    for seeds in ((0, 1), (4,)):
        table_file.save_copy(dataclasses.replace(table, rows=edited, seeds=seeds), tmp_path)
    copy = table_file.read_copy(table_file.copy_path(table, tmp_path))
    assert (copy.file, copy.seeds) == ("t.toml", (0, 1, 4))
    assert table_file.stored_versions(table, tmp_path).items() >= {
        (row.label, row.version) for row in edited
    }
    assert [row.version for row in copy.rows] == [row.version for row in edited]


@pytest.mark.parametrize(("given", "seeds"), [(2, (0, 1)), ("4-4", (4,)), ("7,2-3,", (2, 3, 7))])
def test_seeds_are_counted_or_named(given, seeds):
    assert SweepOptions(seeds=given).named_seeds == seeds


@pytest.mark.parametrize("given", [0, "", "3-2", "-1,", "1.5", "0-99999999999"])
def test_other_seeds_are_refused(given):
    with pytest.raises(ValueError, match="--seeds must be"):
        SweepOptions(seeds=given).check()


def test_the_copy_of_a_row_whose_dataset_replaces_the_shared_task_is_read(tmp_path):
    table = parse_table("t", table_of("A = { dataset = 'digits' }", settings="task = 'x.py:task'"))
    table_file.save_copy(table, tmp_path)
    (row,) = table_file.read_copy(table_file.copy_path(table, tmp_path)).rows
    assert row.config["task"] is None
