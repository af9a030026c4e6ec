"""Exported files hold no folders, and of a task's arguments only those that vary."""

import csv

import pytest

from gossip_jax.runner.config.stored import public_text
from gossip_jax.runner.report import build, html_page, output
from gossip_jax.runner.report.results import Results
from tests.support.fabricated import write_choices
from tests.support.table_text import parse_table

TASK = """
from tests.support.scalar import scalar_task

def task(password, file, rank=1):
    return scalar_task()
"""
TABLE = """
[settings]
epochs = 1
[rows.A]
task = "{folder}/sites.py:task"
task_args = {{ password = "made-up", file = ["{folder}/a.csv", "{folder}/b.csv"] }}
[rows.B]
task = "{folder}/sites.py:task"
task_args = {{ password = "made-up", file = "{folder}/a.csv", rank = 8 }}
"""


@pytest.mark.parametrize("as_single_runs", [False, True])
def test_exports_hold_no_folders_and_no_constant_task_arguments(as_single_runs, tmp_path):
    (folder := tmp_path / "acme").mkdir()
    (folder / "sites.py").write_text(TASK)
    table = parse_table("t", TABLE.format(folder=folder), tmp_path)
    for row in table.rows:
        write_choices(folder, table, row)
    results = Results.of_paths([folder / "runs" / "t"]) if as_single_runs else Results(folder, [table])
    document = build.build_any(results)
    shown = repr(document.figures) + html_page.render(document)
    document.figures.clear()  # drawing is slow
    output.export(document, results, paper := tmp_path / "paper")
    for text in (shown, *(file.read_text() for file in paper.iterdir())):
        assert "made-up" not in text
        assert "acme" not in text
    with (paper / "trials.csv").open() as file:
        varied = {(line["task_args.file"], line["task_args.rank"]) for line in csv.DictReader(file)}
    assert varied == {("a.csv", ""), ("b.csv", ""), ("a.csv", "8")}


@pytest.mark.parametrize(
    ("text", "shown"), [("/a/b.csv", "b.csv"), ("('a/b', 1)", "('b', 1)"), ("1/32", "1/32")]
)
def test_an_argument_is_shown_without_its_folders(text, shown):
    assert public_text(text) == shown
