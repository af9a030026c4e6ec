"""A table can give several values of a setting: the one that validates best is reported, row by row."""

import dataclasses
import io
from pathlib import Path

import pytest
from rich.console import Console

from experiments import tables
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.report import comparison, labels, plots
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.storage import records
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.planned_run import distinct
from gossip_jax.runner.sweep.table import Length, Table, best_choice
from gossip_jax.runner.tasks.images.classification import ACCURACY
from gossip_jax.runner.tasks.text.language import LOSS
from tests.support.fabricated import pages_of, write_choices, write_run
from tests.support.table_text import parse_table

HEAD = 'title = "Rates"\ngroup = "rates"\n[settings]\nlearning_rate = [0.01, 0.1]\n'
IMAGES = parse_table(
    "images",
    f"{HEAD}epochs = 3\nshards = 'dirichlet'\n[rows]\n"
    'DP-1 = { protocol = "dpsgd", dirichlet_alpha = 1.0 }\n'
    'QG-1 = { protocol = "quasi_global_momentum", dirichlet_alpha = 1.0 }\n'
    'EG-1 = { protocol = "elastic_gossip", dirichlet_alpha = 1.0 }\n'
    'DP-2 = { protocol = "dpsgd", dirichlet_alpha = 0.1 }\n'
    'NC-2 = { protocol = "no_communication", dirichlet_alpha = 0.1 }\n'
    'AR-2 = { protocol = "all_reduce", dirichlet_alpha = 0.1 }\n',
)
LANGUAGE = parse_table(
    "language_here",
    f"{HEAD}dataset = 'text'\nepochs = 3\n[rows]\n"
    'AR = { protocol = "all_reduce" }\nDP = { protocol = "dpsgd" }\n',
)
COUNTS = {"label_counts": [[300, 0], [0, 300], [150, 150], [300, 0]]}


def write(results: Path, table: Table, label: str, score: float, rate: float, seed: int = 0) -> Path:
    (row,) = table.select([label])
    return write_run(results, table, row.at((rate,)), score, seed, provenance=COUNTS)


@pytest.fixture
def results(tmp_path) -> Path:
    """Every row of both tables at each rate; the higher one is better on images, and worse on text."""
    for row in IMAGES.rows:
        for rate, score in ((0.01, 0.5), (0.1, 0.75)):
            write(tmp_path, IMAGES, row.label, score, rate)
        write(tmp_path, IMAGES, row.label, 0.77, 0.1, seed=1)
    for row in LANGUAGE.rows:
        for rate, score in ((0.01, 0.5), (0.1, 3.5)):
            write(tmp_path, LANGUAGE, row.label, score, rate)
    return tmp_path


def read(path: Path) -> Results:
    return Results(path, [IMAGES, LANGUAGE])


def test_the_best_choice_follows_the_direction_of_the_metric():
    scores = {(0.01,): 0.5, (0.1,): 0.7, (1.0,): 0.7}
    assert best_choice(ACCURACY, scores) == (0.1,)  # ties go to the lowest rate
    assert best_choice(LOSS, scores) == (0.01,)


def test_nan_is_the_worst_score():
    for metric in (ACCURACY, LOSS):
        scores = [float("nan"), 0.5, 0.9]
        assert metric.best(scores, key=metric.or_worst) == metric.best(scores[1:])


def test_a_run_that_diverged_is_never_the_best(results):
    """It comes first, because `max` and `min` skip a NaN that comes later."""
    for table in (IMAGES, LANGUAGE):
        write(results, table, table.rows[0].label, float("nan"), 0.01)
        assert read(results).runs(table, table.rows[0])[0].choice == (0.1,)


def test_the_report_has_the_runs_of_the_rate_that_validated_best(results):
    found = read(results)
    for row in IMAGES.rows:
        (runs,) = found.runs(IMAGES, row)
        assert runs.choice == (0.1,)
        assert runs.scores("rank0").tolist() == [0.75, 0.77]
        assert list(runs.tried) == [(0.01,), (0.1,)]
    (runs,) = found.runs(LANGUAGE, LANGUAGE.rows[0])
    assert runs.scores("rank0").tolist() == [0.5]
    assert not found.unused


def test_a_table_can_choose_by_the_mean_replica(results):
    text = 'chosen_by = "aggregate"\n' + HEAD + "epochs = 3\n[rows]\nDP = { protocol = 'dpsgd' }\n"
    table = parse_table("own", text)
    (row,) = table.rows
    for rate, score in ((0.01, 0.5), (0.1, 0.75)):
        path = write(results, table, "DP", score, rate)
    (runs,) = Results(results, [table]).runs(table, row)
    assert runs.choice == (0.01,)
    assert "of the mean replica, with seed 0" in comparison.choices([runs]).note

    record = records.read(path)
    older = [epoch._replace(scores={"validation_accuracy_mean": 0.5}) for epoch in record.metrics]
    records.write(path, dataclasses.replace(record, metrics=tuple(older)))
    with pytest.raises(ValueError, match=r"run of DP with {'learning_rate': 0.1} has no"):
        Results(results, [table]).runs(table, row)


def test_a_row_is_marked_until_all_of_its_rates_were_tried(tmp_path):
    """The best rate may be one that has not run yet."""
    for rate, is_full in ((0.01, False), (0.1, True)):
        write(tmp_path, IMAGES, "DP-1", 0.5, rate)
        found = read(tmp_path)
        assert found.runs(IMAGES, IMAGES.rows[0])[0].is_full == is_full
        (note,) = {comparison.summaries(found, IMAGES)[None].note}
        assert ("†" in note) == (not is_full)


def test_a_row_is_marked_only_if_its_on_nan_action_differs_from_the_table(tmp_path):
    table = parse_table("own", HEAD + "epochs = 3\non_nan = 'continue'\n[rows]\nA = {}\n")
    (row,) = table.rows
    write(tmp_path, table, "A", 0.4, 0.01)
    path = write(tmp_path, table, "A", 0.5, 0.1)
    write(tmp_path, table, "A", 0.5, 0.1, seed=1)  # one recovered seed is enough
    for said, is_full in (("stop", True), ("continue", True), ("restart", False)):
        record = records.read(path)
        records.write(path, dataclasses.replace(record, settings=record.settings | {"on_nan": said}))
        assert Results(tmp_path, [table]).runs(table, row)[0].is_full == is_full


def test_a_record_with_an_isolated_worker_is_read_beside_an_all_reduce_row(tmp_path):
    """All-reduce cannot isolate a worker, and has a row in the same table."""
    both = "[rows]\nAR = { protocol = 'all_reduce' }\nEG = { protocol = 'elastic_gossip' }\n"
    table = parse_table("own", HEAD + "epochs = 3\n" + both)
    path = write(tmp_path, table, "EG", 0.5, 0.1)
    record = records.read(path)
    records.write(path, dataclasses.replace(record, settings=record.settings | {"on_nan": "isolate"}))
    assert len(Results(tmp_path, [table]).of(table)) == 1


def test_p_is_shown_only_for_rows_that_use_it(tmp_path):
    for row in P_VARIES.rows:
        write_choices(tmp_path, P_VARIES, row)
    grid = comparison.summaries(Results(tmp_path, [P_VARIES]), P_VARIES)[None]
    column = grid.header.index("p")
    assert [line[column] for line in grid.lines] == ["1/2", "1/4", ""]


P_VARIES = parse_table(
    "p_varies",
    f"{HEAD}[rows]\n"
    'EG-2 = { protocol = "elastic_gossip", p = 0.5 }\n'
    'EG-4 = { protocol = "elastic_gossip", p = 0.25 }\n'
    'DP = { protocol = "dpsgd" }\n',
)


def test_the_test_score_does_not_affect_the_choice(results):
    """The rate that validates best is taken, though another seed, or the test set, says otherwise."""
    write(results, IMAGES, "DP-1", 0.99, 0.01, seed=1)
    assert read(results).runs(IMAGES, IMAGES.rows[0])[0].choice == (0.1,)


def test_the_grid_is_in_the_report_with_what_was_chosen(results):
    found = read(results)
    grid = comparison.choices(found.of_length(IMAGES, Length(3, None)))
    assert grid.header == ("row", "0.01", "0.1", "chosen")
    # The fabricated validation score of the last epoch lies 0.1 / 3 below the test score.
    assert grid.lines[0] == ("DP-1", "46.67", "71.67", "0.1‡")
    text = pages_of(results, IMAGES)
    assert grid.markdown() in text


def test_a_rate_inside_the_grid_is_not_marked(results):
    grid = (("learning_rate", (0.01, 0.1, 1.0)),)
    wider_rows = tuple(dataclasses.replace(row, grid=grid) for row in IMAGES.rows)
    wider = dataclasses.replace(IMAGES, rows=wider_rows)
    write(results, wider, "DP-1", 0.7, 1.0)
    grid = comparison.choices(Results(results, [wider]).of_length(wider, Length(3, None)))
    assert grid.lines[0][-1] == "0.1"
    assert grid.lines[1][-1] == "0.1"
    assert "edge" not in grid.note


def test_a_table_of_losses_does_not_mention_accuracy(results):
    text = pages_of(results, LANGUAGE)
    assert f"Test {LOSS.label} after the last step" in text
    own = text.split("# Provenance")[0]
    assert not [word for word in ("accuracy", "image", "thesis:", "difference") if word in own]
    assert "figures/language_here-3-epochs-loss.png" in text
    (line,) = [line for line in text.splitlines() if line.startswith("| DP |") and "–" in line]
    # Of four workers, the worst is the one with the highest loss.
    assert line.startswith("| DP | 1 | 0.5000 | 0.5010 |")
    assert "| 0.5003 | 0.5003 – 0.5000 |" in line


def test_non_iid_data_has_a_panel_for_each_partition_and_a_plot_of_the_shards(results):
    found = Results(results, [IMAGES])
    text = pages_of(results, IMAGES)
    assert "(figures/images-shards.png)" in text
    for x in ("steps", "share"):
        figure = plots.plot(found.of_length(IMAGES, Length(3, None)), x).chart
        titles = " ".join(panel.title for panel in figure.panels)
        assert "Dirichlet 1" in titles
        assert "Dirichlet 0.1" in titles


def test_a_table_without_published_scores_has_no_columns_for_them(results):
    console = Console(file=io.StringIO(), width=200)
    comparison.show(console, Results(results, [IMAGES]))
    text = console.file.getvalue()  # type: ignore[attr-defined]
    assert "thesis" not in text
    assert "Dirichlet α" in text


def test_the_other_seeds_are_run_at_the_rate_that_was_chosen(results, tmp_path):
    selected = IMAGES.select(["DP-1"])
    tried = SweepOptions(out=tmp_path / "nothing yet").runs(IMAGES, selected, [1])
    assert [(run.config.optimization.learning_rate, run.config.training.seed) for run in tried] == [
        (0.01, 0),
        (0.1, 0),
    ]
    assert len({run.name for run in tried}) == 2
    write(tmp_path / "stopped", IMAGES, "DP-1", 0.5, 0.01)  # before the second rate was tried
    assert SweepOptions(out=tmp_path / "stopped").runs(IMAGES, selected, [1]) == tried
    *others, run = SweepOptions(out=results).runs(IMAGES, selected, [1])
    assert others == tried  # even then: the choice may rest on outdated runs
    assert (run.config.optimization.learning_rate, run.config.training.seed) == (0.1, 1)
    assert run.record(results) is not None


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("learning_rate = []", r"learning_rate must be a number; got \[\]"),
        ("learning_rate = [0.1, 0.1]", "learning_rate must have different values"),
        ("learning_rate = [0.1, -1]", "--learning-rate must be positive; got -1"),
        ("learning_rate = [0.1, 'high']", "learning_rate must be a number; got 'high'"),
        ("workers = [4, 8]", r"workers cannot be tuned.*expand = { workers = \[4, 8\] }"),
        ("optimizer_args.b2 = []", "optimizer_args.b2 must have 1 to"),
        ("batch_size = [64, 6]", "--batch-size"),
    ],
)
def test_an_invalid_grid_is_refused(line, said):
    with pytest.raises(ValueError, match=said):
        parse_table("t", f'title = "T"\ngroup = "g"\n[settings]\n{line}\n[rows]\nA = {{}}')


def test_each_row_tunes_only_the_settings_of_its_protocol(tmp_path):
    """Beside the learning rate, that is γ for CHOCO; and nothing is lost where all diverge but one."""
    table = parse_table(
        "own",
        f"{HEAD}gamma = [0.1, 0.4]\nepochs = 3\n[rows]\n"
        "CH = { protocol = 'choco' }\nDP = { protocol = 'dpsgd' }\n",
    )
    choco, dpsgd = table.rows
    assert choco.choices == [(0.1, 0.01), (0.1, 0.1), (0.4, 0.01), (0.4, 0.1)]
    assert dpsgd.choices == [(0.01,), (0.1,)]
    assert {row.config.faults.on_nan for row in table.rows} == {"continue"}
    write_choices(tmp_path, table, choco)
    *_, run = SweepOptions(out=tmp_path).runs(table, [choco], [1])
    assert (run.config.options.gamma, run.config.optimization.learning_rate) == (0.4, 0.1)  # pyright: ignore
    found = Results(tmp_path, [table])
    grid = comparison.choices(found.of_length(table, Length(3, None)))
    assert grid.header == ("row", "0.01", "0.1", "chosen")
    assert [(line[0], line[-1]) for line in grid.lines] == [
        ("CH, gamma 0.1", ""),
        ("CH, gamma 0.4", "0.1‡"),
    ]


def test_any_setting_of_the_method_is_tuned_and_each_choice_has_its_own_defaults(tmp_path):
    table = parse_table(
        "own",
        "[settings]\nepochs = 3\nmomentum = 0.5\n[rows.A]\nprotocol = 'diloco'\n"
        "optimizer = ['adamw', 'sgd']\n[rows.B]\nprotocol = 'quasi_global_momentum'\n"
        "optimizer = 'adamw'\noptimizer_args = { weight_decay = [0, 0.1], b2 = 0.9 }\n"
        "batch_size = [32, 64]\nhalve_after = [[1], [1, 2]]",
    )
    first, second = table.rows
    for choice in first.choices:
        alone = resolve(Config(protocol="diloco", optimizer=choice[0], momentum=0.5))
        names = "learning_rate", "momentum"
        assert first.at(choice).config.select(names) == alone.select(names)
    assert not first.warnings
    write_choices(tmp_path, table, second)
    *_, run = SweepOptions(out=tmp_path).runs(table, [second], [1])
    assert run.config["optimizer_args"] == ("weight_decay=0.1", "b2=0.9", "b1=0.0")
    (runs,) = Results(tmp_path, [table]).runs(table, second)
    assert len(runs.tried) == 8
    chosen = {"batch_size": 64, "halve_after": (1, 2), "weight_decay": 0.1}
    assert second.tuned_values(runs.choice) == chosen


def test_the_spelling_of_a_schedule_is_tuned_beside_a_number(tmp_path):
    table = parse_table("own", "[rows]\nA = { p = ['1/4,1/64@30%', 0.25] }")
    first, second = SweepOptions(out=tmp_path).runs(table, table.rows, [1])
    assert (first.config["p"], second.name) == (
        "1/4,1/64@30%",
        "elastic_gossip-W4-p0.25-alpha0.5-20epochs",
    )
    assert "/" not in first.name
    assert best_choice(LOSS, dict.fromkeys(table.rows[0].choices, 1.0)) == (0.25,)


def test_tables_show_what_was_chosen(tmp_path):
    table = parse_table(
        "own",
        f"{HEAD}epochs = 3\n[rows]\nEG = {{ protocol = 'elastic_gossip', p = [0.125, 0.5] }}\n"
        "GS = { protocol = 'gossiping_sgd', p = 0.25 }\n",
    )
    first, second = table.rows
    write_choices(tmp_path, table, first)
    write_run(tmp_path, table, second.at((0.1,)), 0.5, 0)
    grid = comparison.summaries(Results(tmp_path, [table]), table)[None]
    assert [line[grid.header.index("p")] for line in grid.lines] == ["1/2", "1/4"]


def test_a_fixed_value_can_stand_beside_a_list_with_it():
    """Both are then one run."""
    table = parse_table(
        "own",
        "title = 'T'\ngroup = 'g'\n[settings]\nprotocol = 'choco'\n[rows]\n"
        "fixed = { gamma = 0.2 }\ntuned = { gamma = [0.2, 0.45] }\n",
    )
    assert len(distinct(SweepOptions().runs(table, table.rows, [0]))) == 2


def test_shared_settings_apply_only_to_rows_that_use_them():
    table = parse_table(
        "own",
        'title = "T"\ngroup = "g"\n[settings]\ngraph = "exponential"\npeers = "graph"\n'
        "variant = ['pull', 'push']\n[rows]\nAR = { protocol = 'all_reduce' }\n"
        "DP = { protocol = 'dpsgd' }\nGS = { protocol = 'gossiping_sgd', peers = 'uniform' }\n",
    )
    assert [row.config.communication.graph for row in table.rows] == ["ring", "exponential", "ring"]
    assert [len(row.choices) for row in table.rows] == [1, 1, 2]
    with pytest.raises(ValueError, match="--graph has no effect with all_reduce"):
        parse_table(
            "own",
            'title = "T"\ngroup = "g"\n[rows]\nAR = { protocol = "all_reduce", graph = "star" }\n',
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "protocols"),
    [
        (
            "heterogeneous",
            "all_reduce choco dpsgd elastic_gossip exact_diffusion gradient_tracking local_sgd "
            "no_communication push_sum quasi_global_momentum",
        ),
        (
            "language",
            "all_reduce diloco dpsgd elastic_gossip local_sgd noloco push_sum streaming_diloco",
        ),
    ],
)
def test_the_projects_tables_have_the_intended_protocols(name, protocols):
    of_group = [table for table in tables.load_all() if table.group == name]
    found = [row for table in of_group if table.name != "language_compression" for row in table.rows]
    assert sorted({row.config.communication.protocol for row in found}) == protocols.split()
    assert min(len(row.choices) for row in found) >= 3
    if name == "heterogeneous":
        assert {row.config.data.dirichlet_alpha for row in found} == {0.1, 1}
        assert {(row.config.training.workers, row.config.data.shards) for row in found} == {
            (16, "dirichlet")
        }
    else:
        assert {row.config.training.workers for row in found} == {4, 8}
        assert {row.config.task.name for row in found} == {"text"}
    # Rows of one protocol differ only in their partition, and no two rows are equal.
    assert len({row.name(row.run(0)) for row in found}) == len(found)


def test_a_row_that_fixes_a_tuned_setting_is_not_on_the_line_of_the_tuned_rows(tmp_path):
    """As a method with a tuned momentum, and the same without any."""
    table = parse_table(
        "own",
        "title = 'T'\ngroup = 'g'\n[settings]\nepochs = 3\n[rows]\n"
        "A = { p = 0.5, momentum = [0.2, 0.4] }\nB = { momentum = [0.2, 0.4] }\n"
        "C = { momentum = 0.0 }\n",
    )
    for row in table.rows:
        write_choices(tmp_path, table, row)
    found = Results(tmp_path, [table]).of_length(table, Length(3, None))
    first, second, third = (labels.settings_key(runs.row, ["p"]) for runs in found)
    assert first == second != third
