"""Records are matched to their rows, and a record that does not fit is refused."""

import dataclasses
import json
import shutil

import pytest

from gossip_jax.cli import report
from gossip_jax.protocols import SPECS
from gossip_jax.runner.report import comparison, lines
from gossip_jax.runner.report.build import provenance_page
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.storage import records
from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.table import Length, Table
from gossip_jax.runner.sweep.versions import Matcher
from tests.runner.report.conftest import ALPHA, MNIST, read
from tests.support.fabricated import write_run, write_single_run
from tests.support.table_text import parse_table


def test_runs_behind_a_symbolic_link_are_found(tmp_path):
    write_run(tmp_path / "here", MNIST, MNIST.rows[0], 0.9)
    (tmp_path / "here" / "runs" / "mnist").rename(tmp_path / "on another disk")
    (tmp_path / "here" / "runs" / "mnist").symlink_to(tmp_path / "on another disk")
    assert len(read(tmp_path / "here").records) == 1


@pytest.mark.slow
def test_a_row_whose_protocol_was_corrected_since_is_trained_anew(tmp_path, monkeypatch):
    table = parse_table("t", '[rows]\nA = { dataset = "digits", protocol = "elastic_gossip" }')
    write_run(tmp_path, table, table.rows[0], 0.9)  # without an identity, as before 0.9.0
    matcher = Matcher(SweepOptions(out=tmp_path))
    assert not matcher.matched(table).rows[0].version
    monkeypatch.setitem(vars(SPECS["elastic_gossip"]), "revision", 2)
    assert matcher.matched(table).rows[0].version
    assert matcher.warnings[0].startswith("A: the built-in task or protocol has changed")


def test_runs_of_different_lengths_are_never_averaged(found):
    (row,) = MNIST.select(["AR-4"])
    lengths = [Length(100), Length(5), Length(5, 2560)]
    assert [(runs.length, len(runs.records)) for runs in found.runs(MNIST, row)] == [
        (length, 1) for length in lengths
    ]
    assert found.lengths(MNIST) == lengths


def test_tables_of_a_group_share_their_runs(found):
    (row,), (of_main,) = ALPHA.select(["EG-4-0.0312-0.50"]), MNIST.select(["EG-4-0.031"])
    assert found.runs(ALPHA, row)[0].records == found.runs(MNIST, of_main)[0].records


def test_a_record_without_the_tables_metric_is_refused(tmp_path, monkeypatch):
    path = write_run(tmp_path, MNIST, MNIST.rows[0], 0.97)
    metric = dataclasses.replace(MNIST.metric, name="f1")
    monkeypatch.setattr(Table, "metric", property(lambda _: metric))
    with pytest.raises(ValueError, match=rf"{path} has no score of the metric f1"):
        Results(tmp_path, [MNIST])


def test_a_record_of_no_row_is_listed_as_unused(results):
    known = next((results / "runs" / "mnist").iterdir())
    shutil.copytree(known, known.with_name("of-another-table"))
    found = read(results)
    assert {path.parent.name for path in found.unused} == {"of-another-table"}
    assert "`runs/mnist/of-another-table/seed-0.json`" in provenance_page(found).text


def test_a_record_in_the_folder_of_another_row_is_refused(results):
    all_reduce, other = (
        results / "runs" / "mnist" / row.name(row.config) / "seed-0.json"
        for row in MNIST.select(["AR-4", "NC-4"])
    )
    all_reduce.write_bytes(other.read_bytes())
    with pytest.raises(ValueError, match=r"row AR-4: .*all_reduce.*seed-0\.json .*settings"):
        read(results)


@pytest.mark.parametrize("name", ["seed-1.json", "seed-0 (copy).json"])
def test_a_copied_record_does_not_count_as_another_seed(name, tmp_path):
    path = write_run(tmp_path, MNIST, MNIST.rows[0], 0.97)
    path.with_name(name).write_bytes(path.read_bytes())
    with pytest.raises(ValueError, match="holds the run of seed 0"):
        read(tmp_path)


def test_a_runs_folder_that_was_copied_into_another_is_refused(tmp_path):
    """`cp -r` does that if the target exists. Each run would count twice."""
    write_run(tmp_path, MNIST, MNIST.rows[0], 0.97)
    shutil.move(shutil.copytree(tmp_path / "runs", tmp_path / "copied"), tmp_path / "runs" / "runs")
    with pytest.raises(ValueError, match=r"runs/runs/.* is misplaced"):
        read(tmp_path)


def test_a_record_of_another_matmul_precision_is_read(tmp_path):
    path = write_run(tmp_path, MNIST, MNIST.rows[0], 0.97)
    record = records.read(path)
    settings = record.settings | {"jax_default_matmul_precision": "highest"}
    records.write(path, dataclasses.replace(record, settings=settings))
    assert len(read(tmp_path).of(MNIST)) == 1


def test_a_record_that_lacks_a_setting_is_refused(tmp_path):
    path = write_run(tmp_path, MNIST, MNIST.rows[0], 0.97)
    record = records.read(path)
    del record.settings["train_examples"]
    records.write(path, record)
    with pytest.raises(ValueError, match=r"seed-0\.json is from another version.*train_examples"):
        read(tmp_path)


@pytest.mark.parametrize(
    ("name", "value", "folder"),
    [
        ("period", 8, "all_reduce-W4-tau8-20epochs"),
        ("peers", "pairing", "all_reduce-W4-20epochs"),
        ("wire_dtype", "bfloat16", "all_reduce-W4-20epochs"),
    ],
)
def test_a_record_of_0_1_0_with_a_shared_setting_that_its_row_ignores_is_found(
    name, value, folder, tmp_path
):
    table = parse_table("t", f"[settings]\n{name} = {value!r}\n[rows]\nAR.protocol = 'all_reduce'")
    new = write_run(tmp_path, table, table.rows[0], 0.9)
    record, old = records.read(new), records.path_of(tmp_path, "t", folder, 0)
    new.unlink()
    records.write(old, dataclasses.replace(record, settings=record.settings | {name: value}))
    (run,) = SweepOptions().runs(table, table.rows, [0])
    assert run.record(tmp_path).settings[name] == value
    assert [runs.scores("rank0").tolist() for runs in Results(tmp_path, [table]).of(table)] == [[0.9]]
    write_run(tmp_path, table, table.rows[0], 0.8)  # 0.2.0 trained it again
    assert [runs.scores("rank0").tolist() for runs in Results(tmp_path, [table]).of(table)] == [[0.8]]


def test_records_without_a_table_become_one_with_the_same_scores(found):
    inferred = Results.of_folder(found.directory)
    (table,) = inferred.tables
    assert not inferred.unused
    line = next(
        one for one in comparison.summaries(inferred, table)[None].lines if one[0] == "all_reduce-W4"
    )
    assert "97.02" in line or "97.01" in line  # the run of 100 epochs, not the shorter ones
    assert sum(len(runs.records) for runs in inferred.of(table)) == len(found.records)


def test_an_outdated_copy_does_not_hide_the_records_of_a_newer_table(tmp_path):
    old, new = (
        parse_table(name, f"group = 'g'\n[settings]\nwidth = {width}\n[rows]\nA = {{}}")
        for name, width in (("old", 8), ("new", 16))
    )
    write_run(tmp_path, new, new.rows[0], 0.9)
    for table in (old, new):
        table_file.save_copy(table, tmp_path)
    found = Results.of_folder(tmp_path)
    assert {table.name: len(found.of(table)) for table in found.tables} == {"old": 0, "new": 1}


def test_provenance_has_a_line_for_each_table_release_and_processor(tmp_path):
    start = {"versions": {"jax": "0.10.2", "gossip_jax": "0.2.0"}, "processor": "Abacus"}
    for seed in range(3):
        write_run(tmp_path, MNIST, MNIST.rows[0], 0.98, seed, provenance=start if seed else {})
    text = provenance_page(read(tmp_path)).text
    assert text.count("| mnist_protocols |") == 2
    assert "| 0.2.0 | Abacus | 2 × cpu | 0.10.2 | 2026-01-01 | 2 | 0:26:40 |" in text


def test_a_resumed_run_began_with_its_first_part_and_has_the_processors_of_all(tmp_path):
    record = records.read(
        write_run(tmp_path, MNIST, MNIST.rows[0], 0.98, provenance={"processor": "A"})
    )
    (first,) = record.provenance
    last = first | {"began": "2026-02-02T00:00:00+00:00", "processor": "B"}
    found = lines.origin(dataclasses.replace(record, provenance=[first, last]))
    assert (found["began"], found["processor"], found["resumed"]) == (first["began"], "A, B", 1)


def test_any_folder_or_list_of_runs_is_read(tmp_path):
    write_single_run(tmp_path / "own" / "a", seed=20_270_105)
    write_single_run(tmp_path / "own" / "deep" / "b")
    first, second = (write_run(tmp_path / "table", MNIST, MNIST.rows[0], 0.9, seed) for seed in (0, 1))
    for paths, seeds in (
        (["own"], [[20_270_105], [0]]),
        (["own/a", "own/a/result.json", first], [[20_270_105], [0]]),
        (["table/runs"], [[0, 1]]),
        ([second], [[1]]),
        (["."], [[0, 1], [20_270_105], [0]]),
    ):
        found = Results.of_paths([tmp_path / path for path in paths])
        assert [runs.seeds for runs in found.of(*found.tables)] == seeds
        assert not any(runs.missing_seeds for runs in found.of(*found.tables))
    assert not Results.of_paths([tmp_path / "table"]).has_single_runs


def test_an_edited_record_stops_the_command_and_changes_nothing(called, tmp_path):
    (tmp_path / "REPORT.md").write_text("as it was")
    path = write_run(tmp_path, MNIST, MNIST.rows[0], 0.98)
    content = json.loads(path.read_text(encoding="utf-8"))
    content["result"]["rank0_accuracy"] = 0.999
    path.write_text(json.dumps(content), encoding="utf-8")
    code, _, message = called(report.main, "--results", tmp_path)
    assert code == 2
    assert str(path) in message
    assert (tmp_path / "REPORT.md").read_text() == "as it was"


@pytest.mark.parametrize("name", ["missing", "empty", "file"])
def test_a_folder_without_records_is_refused(called, tmp_path, name):
    (tmp_path / "empty").mkdir()
    (tmp_path / "file").write_text("text")
    code, _, message = called(report.main, "--results", tmp_path / name)
    assert code == 2
    assert f"{tmp_path / name} holds no records" in message
