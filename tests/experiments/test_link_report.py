"""The page on slow links shows the records' values, and marks extrapolated ones."""

import dataclasses
import sys
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest

import gossip_jax as gj
from experiments import network, report, tables
from experiments.links import records as link_records
from experiments.links import report as link_report
from experiments.links.records import LinkRecord
from experiments.thesis.hypotheses import HYPOTHESES, findings
from experiments.thesis.requirements import Evidence, Verdict
from gossip_jax._training.training import draw_rounds
from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.report.document import Document
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.trainer.progress.results import EpochMetrics
from tests.experiments.test_namespaces import needs_namespaces
from tests.support.fabricated import write_choices, write_run


def record(rate: str, protocol: Any, updates_per_second: float, **changes: Any) -> LinkRecord:
    """100 seconds over a link, in which a worker sent 10% more than was counted."""
    config = resolve(Config(dataset="mnist", protocol=protocol, p=1 / 32))
    made = LinkRecord(
        settings=link_records.settings(config, rate, 0.9, straggler=1),
        updates=round(100 * updates_per_second),
        seconds=100.0,
        exchanges=7,
        bytes_counted=[1e6] * 4,
        bytes_sent=[1.1e6] * 4,
        bytes_framed=[1.2e6] * 4,
        samples=[],
        reached=None,
        provenance={},
    )
    return dataclasses.replace(made, **changes)


@pytest.fixture
def records() -> list[LinkRecord]:
    silent = {"bytes_counted": [0.0] * 4, "exchanges": 0}
    return [
        record("100mbit", "no_communication", 20, reached=[500, 25.0], **silent),
        record("100mbit", "all_reduce", 0.7),
        record("100mbit", "elastic_gossip", 8.4),
        record("unlimited", "all_reduce", 10, reached=[350, 35.0], bytes_framed=None),
        record("unlimited", "elastic_gossip", 12),
    ]


def lines(records: list[LinkRecord]) -> dict[tuple[str, str], dict[str, str]]:
    grid = link_report.measured(records, "mnist")
    return {
        (line[0], line[1]): dict(zip(grid.header[2:], line[2:], strict=True)) for line in grid.lines
    }


def test_step_rates_are_compared_with_all_reduce_at_the_same_link_rate(records):
    line = lines(records)["100mbit", "elastic_gossip p = 1/32"]
    assert (line["steps/s"], line["× All-reduce"]) == ("8.4", "12")
    assert (line["steps"], line["exchanges"]) == ("840", "7")
    assert lines(records)["unlimited", "all_reduce"]["× All-reduce"] == "1"


def test_measured_bytes_are_shown_beside_counted_bytes(records):
    line = lines(records)["100mbit", "all_reduce"]
    assert (line["MB counted"], line["MB sent"]) == ("1.0", "1.1")
    assert (line["sent"], line["framed"]) == ("+10.0%", "+20.0%")
    assert lines(records)["unlimited", "all_reduce"]["framed"] == ""
    assert lines(records)["100mbit", "no_communication"]["sent"] == ""


def test_a_time_is_measured_extrapolated_or_unknown(records):
    times = {where: line["s to 90%"] for where, line in lines(records).items()}
    assert times["unlimited", "all_reduce"] == "35"
    assert times["100mbit", "no_communication"] == "25"
    assert times["100mbit", "all_reduce"] == "≈ 500"  # 350 steps at 0.7 a second
    assert times["100mbit", "elastic_gossip p = 1/32"] == ""  # no run reached it


def test_the_figure_has_a_marker_for_each_time_and_open_ones_for_those_extrapolated(records):
    chart = link_report.time_to_accuracy(records)
    (panel,) = chart.panels
    series = panel.series
    points = {(x, y, one.is_hollow) for one in series for x, y in zip(one.x, one.y, strict=True)}
    assert points == {(0, 25, False), (0, 500, False), (0, 500, True), (1, 35, False)}
    assert [one.name for one in series] == ["no communication", "All-reduce SGD", ""]
    assert chart.x.ticks == ((0, "100mbit/s"), (1, "unlimited"))


def test_time_to_accuracy_lies_between_two_validations():
    samples = [[100, 10.0, 0.5], [200, 20.0, 0.8], [600, 60.0, 0.96], [700, 70.0, 0.97]]
    found = record("unlimited", "all_reduce", 10, reached=[600, 60.0], samples=samples)
    assert found.arrival == pytest.approx((450, 45))
    first = dataclasses.replace(found, samples=samples[2:])
    assert first.arrival == (600, 60)


def test_records_with_other_settings_get_their_own_label_and_extrapolation():
    slow, fast = (
        dataclasses.replace(one, settings=one.settings | {"learning_rate": rate})
        for rate, reached in ((0.001, 4000), (0.01, 400))
        for one in [record("unlimited", "elastic_gossip", 10, reached=[reached, reached / 10])]
    )
    behind = [
        dataclasses.replace(one, settings=one.settings | {"rate": "10mbit"}, reached=None)
        for one in (slow, fast)
    ]
    found = lines([slow, fast, *behind])
    name = "elastic_gossip p = 1/32 learning_rate = "
    assert found["10mbit", f"{name}0.01"]["s to 90%"] == "≈ 40"
    assert found["10mbit", f"{name}0.001"]["s to 90%"] == "≈ 400"


def test_the_fastest_all_reduce_is_the_reference():
    def one(protocol: str, rate: float, seconds: float) -> LinkRecord:
        made = record("unlimited", protocol, 10, reached=[100, seconds])
        return dataclasses.replace(made, settings=made.settings | {"learning_rate": rate})

    both = [one("all_reduce", 0.001, 400), one("all_reduce", 0.01, 40)]
    (said,) = link_report.fastest([*both, one("elastic_gossip", 0.01, 30)])
    assert said.endswith("after 30 s, 1.33 times as fast as all_reduce.")
    (said,) = link_report.fastest(both)
    assert said.endswith("after 40 s.")


def test_groups_of_one_title_have_files_and_headings_of_their_own(records, tmp_path):
    others = [
        dataclasses.replace(one, settings=one.settings | changes)
        for changes in (
            {"validation_examples": 8800, "accuracy": 0.985},
            {"shards": "dirichlet", "dirichlet_alpha": 0.1},
            {"shards": "dirichlet", "dirichlet_alpha": 1.0},
        )
        for one in records
    ]
    for number, one in enumerate([*records, *others]):
        link_records.write(tmp_path / "network" / f"{number}.json", one)
    link_report.add(document := Document(), Results(tmp_path, []))
    text = document.pages["links"].text
    for beside in (
        "accuracy = 0.985, validation_examples = 8800",
        "accuracy = 0.9, validation_examples",
    ):
        assert f"## mnist, W = 4, MLP of width 1,024, {beside}" in text
    assert "s to 98.5%" in text
    assert len(document.latex) == len(document.figures) == 4


def test_records_survive_a_round_trip(records, tmp_path):
    path = tmp_path / "network" / "one.json"
    link_records.write(path, records[0])
    assert link_records.read_all(tmp_path) == [records[0]]
    assert link_records.read_expected(path, records[0].settings) == records[0]
    with pytest.raises(ValueError, match="rate '100mbit' there, 'unlimited' here"):
        link_records.read_expected(path, records[3].settings)


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"format": 2}', '{"format": 1}', "\0"])
def test_a_damaged_record_is_named(text, tmp_path):
    path = tmp_path / "one.json"
    path.write_text(text)
    with pytest.raises(ValueError, match=r"one\.json is damaged or from another version: move it"):
        link_records.read(path)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("gossip", "verdict"),
    [
        ({0: 7.1, 1: 7.11, 2: 7.12}, Verdict.HOLDS),
        ({0: 6.9, 1: 6.89, 2: 6.88}, Verdict.FAILS),
        ({0: 7.1, 1: 6.0, 2: 9.5}, Verdict.UNDECIDED),
        ({0: 7.1, 1: 7.11, 3: 7.12}, Verdict.UNDECIDED),
        ({0: 70}, Verdict.UNDECIDED),
        ({}, Verdict.NOT_RUN),
    ],
)
def test_the_fifth_claim_is_decided_by_the_measurements(gossip, verdict, tmp_path):
    table = tables.load("mnist_protocols")
    for row in table.select(["EG-4-0.031", "AR-4"]):
        write_run(tmp_path, table, row, 0.98)
    measured = {"all_reduce": {0: 0.7, 1: 0.701, 2: 0.699}, "elastic_gossip": gossip}
    for protocol, by_seed in measured.items():
        for seed, rate in by_seed.items():
            one = record("100mbit", protocol, 1, seconds=100 / rate)
            one = dataclasses.replace(one, settings=one.settings | {"seed": seed})
            link_records.write(tmp_path / "network" / f"{protocol}-{seed}.json", one)
    for name, changed in (
        ("a slow worker", {"straggler": 5}),
        ("a slower link", {"rate": "10mbit"}),
        ("a run of another kind", {"learning_rate": 0.1}),
    ):
        other = record("100mbit", "all_reduce", 0.01)
        other = dataclasses.replace(other, settings=other.settings | changed | {"seed": 3})
        link_records.write(tmp_path / "network" / f"{name}.json", other)
    (hypothesis,) = (hypothesis for hypothesis in HYPOTHESES if hypothesis.number == 5)
    (finding,) = findings(hypothesis, Evidence.of(Results(tmp_path, [table])))
    assert finding.verdict is verdict


@pytest.mark.slow
def test_the_report_has_the_section(records, tmp_path, monkeypatch):
    for number, one in enumerate(records):
        link_records.write(tmp_path / "network" / f"{number}.json", one)
    monkeypatch.setattr(sys, "argv", ["report", "--results", str(tmp_path)])
    report.main()
    text = (tmp_path / "links.md").read_text(encoding="utf-8")
    assert "# Slow links" in text
    assert "| 100mbit | all_reduce | 70 | 0.7 | 1 |" in text
    assert (tmp_path / "figures" / "links-mnist-W-4-MLP-of-width-1-024.png").exists()
    assert (tmp_path / "tables" / "links-mnist-W-4-MLP-of-width-1-024.tex").exists()


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--rate", "fast"], "--rate must be"),
        (["--workers", "1"], "--workers must be 2 to 64; got 1"),
        (["--accuracy", "1"], "--accuracy must be between 0 and 1; got 1"),
        (["--seconds", "0"], "--seconds must be positive; got 0"),
        (["--p", "1.5"], "--p must be a number in [0, 1]"),
    ],
)
def test_bad_input_ends_in_a_message(arguments, says, monkeypatch, capsys, tmp_path):
    monkeypatch.setattr(network, "require_tools", lambda: None)
    monkeypatch.setattr(sys, "argv", ["network", "--out", str(tmp_path), *arguments])
    with pytest.raises(SystemExit) as ended:
        network.main()
    assert ended.value.code == 2
    assert says in capsys.readouterr().err
    assert not list(Path(tmp_path).iterdir())


def all_runs(**settings: Any) -> list[Config]:
    return list(network.Options(**settings).runs.values())


@pytest.mark.parametrize("protocol", sorted(SPECS, key=lambda name: name != "elastic_gossip"))
@pytest.mark.slow
def test_a_protocol_runs_once_per_p_only_if_its_rounds_depend_on_p(protocol):
    runs = all_runs(protocols=(protocol,), p=(0.5, 0.25))
    key = gj.keys.run_key(0)
    drawn = {
        p: draw_rounds(resolve(Config(protocol=protocol, p=p)).draw, key, 1, 500) for p in (0.5, 0.25)
    }
    alike = jax.tree.map(np.array_equal, drawn[0.5], drawn[0.25])
    assert len(runs) == (1 if all(jax.tree.leaves(alike)) else 2)


@pytest.mark.parametrize(
    ("settings", "depends"),
    [
        ({"protocol": "elastic_gossip"}, True),
        ({"protocol": "elastic_gossip", "peers": "pairing"}, True),
        ({"protocol": "all_reduce"}, False),
        ({"protocol": "dpsgd"}, False),  # on a ring, all neighbours at every step
        ({"protocol": "dpsgd", "graph": "exponential", "routes": "in_turn"}, False),
        ({"protocol": "dpsgd", "graph": "exponential", "routes": "at_random"}, True),
    ],
    ids=str,
)
def test_a_measurement_is_named_by_p_only_if_p_matters(settings, depends):
    config = resolve(Config(p=1 / 32, **settings))
    one = record("100mbit", "all_reduce", 1, settings=link_records.settings(config, "100mbit", 0.9, 1))
    protocol = settings["protocol"]
    assert link_report.label(one, [one]) == (f"{protocol} p = 1/32" if depends else protocol)


def test_a_run_is_named_by_protocol_size_and_p_if_it_matters():
    options = network.Options(protocols=("all_reduce", "elastic_gossip"), p=(0.5,))
    assert [*options.runs] == ["all_reduce-W4-width1024", "elastic_gossip-p0.5-W4-width1024"]


def test_rows_of_a_table_are_measured_with_their_own_settings(tmp_path):
    runs = network.Options(table="race").runs
    race = tables.load("race")
    assert runs == {f"race-{row.label}": row.config for row in race.rows}
    protocols = {config.communication.protocol for config in runs.values()}
    assert {"all_reduce", "elastic_gossip", "local_sgd", "diloco", "sparse_loco"} <= protocols
    with pytest.raises(ValueError, match=r"first run python -m experiments\.table topologies --out "):
        network.Options(table="topologies", out=tmp_path).check()
    table = tables.load("topologies")
    for row in table.rows:
        write_choices(tmp_path, table, row)
    runs = network.Options(table="topologies", out=tmp_path).runs
    best = {f"topologies-{row.label}": max(row.choices) for row in table.rows}
    assert {name: (config.optimization.learning_rate,) for name, config in runs.items()} == best
    with pytest.raises(
        ValueError, match="the rows of --table language must all have the same workers and dataset"
    ):
        network.Options(table="language").check()


def test_the_fastest_at_each_rate_is_named_with_its_lead_over_all_reduce(records):
    """`no_communication` is excluded: with IID data, each worker reaches the accuracy alone."""
    records[2] = record("100mbit", "elastic_gossip", 8.4, reached=[210, 25.0])
    assert link_report.fastest(records) == [
        "At 100mbit, of the protocols that communicate, elastic_gossip p = 1/32 reached 90% first, "
        "after 25 s, ≈ 20 times as fast as all_reduce.",
        "At unlimited, of the protocols that communicate, all_reduce reached 90% first, after 35 s.",
    ]
    assert not link_report.fastest([records[1]])


def test_runs_that_outpace_no_communication_are_not_ranked(records):
    (said,) = link_report.fastest(
        [*records[:2], record("100mbit", "elastic_gossip", 25, reached=[50, 2])]
    )
    assert "25% more steps" in said
    assert "first" not in said


def test_protocols_take_turns_over_the_seeds(tmp_path):
    protocols = ("all_reduce", "elastic_gossip")
    options = network.Options(protocols=protocols, p=(0.5,), seeds=3, out=tmp_path)
    found = [(one["seed"], one["protocol"]) for one in network._missing(options, "1gbit").values()]
    assert found == [(seed, protocol) for seed in range(3) for protocol in protocols]


def test_a_record_leaves_out_the_first_interval_and_the_bytes_of_validation():
    epochs = [
        EpochMetrics(
            i, 5 * i, 0.0, {"validation_accuracy_mean": i / 4}, 0.0, i, 90.0 * i, 3.0 * i, 7.0 * i
        )
        for i in (1, 2, 3)
    ]
    counted = [np.array([[100, 110], [200, 220]]) * i for i in (1, 2, 3)]
    found = network._record({"rate": "100mbit", "accuracy": 0.4}, epochs, counted, {})
    assert (found.updates, found.seconds, found.exchanges, found.reached) == (10, 6.0, 2, [10, 6.0])
    assert (found.bytes_counted, found.bytes_sent, found.bytes_framed) == (
        [180],
        [186, 386],
        [206, 426],
    )


@pytest.mark.slow
@needs_namespaces
def test_the_kernel_counts_the_bytes_of_the_command_that_is_measured(monkeypatch, tmp_path):
    flags = "--rate 10mbit --protocols all_reduce --workers 2 --dataset digits --width 64 --seconds 2"
    monkeypatch.setattr(sys, "argv", ["network", *flags.split(), "--out", str(tmp_path)])
    network.main()
    (found,) = link_records.read_all(tmp_path)
    assert found.seconds >= 2
    assert np.mean(found.bytes_sent) == pytest.approx(np.mean(found.bytes_counted), rel=0.3)


def test_a_finished_measurement_is_not_repeated(monkeypatch, tmp_path, capsys):
    arguments = ["--rate", "10mbit", "--protocols", "all_reduce", "--out", str(tmp_path)]
    path = tmp_path / "network" / "all_reduce-W4-width1024-10mbit.json"
    ran: list[dict[str, Any]] = []

    def run(options: network.Options, rate: str, runs: dict[str, dict[str, Any]]) -> int:
        ran.append(runs)
        samples = [[2, options.seconds, 0.1]]
        measured = record("10mbit", "all_reduce", 0.1, samples=samples, seconds=options.seconds)
        link_records.write(path, measured)
        return 0

    monkeypatch.setattr(network, "require_tools", lambda: None)
    monkeypatch.setattr(network, "_run", run)
    monkeypatch.setattr(sys, "argv", ["network", *arguments])
    network.main()
    network.main()
    assert [list(runs) for runs in ran] == [[str(path)]]
    assert "1 records in" in capsys.readouterr().out
    monkeypatch.setattr(sys, "argv", ["network", *arguments, "--seconds", "30"])
    network.main()
    assert len(ran) == 2, "it is to be measured for longer than it was"
