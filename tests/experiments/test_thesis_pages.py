"""The project's report opens with the thesis's results beside ours."""

import re

import pytest

from experiments import tables
from experiments.report import build_report
from experiments.thesis import cifar
from experiments.thesis.pages import agreement_paragraphs
from experiments.thesis.requirements import Evidence
from gossip_jax.cli import report
from gossip_jax.runner.report import output, static_charts
from gossip_jax.runner.report.document import Document
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.sweep import table_file
from tests.support.fabricated import write_run
from tests.support.table_text import parse_table

MNIST, PAIRING = map(tables.load, ("mnist_protocols", "mnist_pairing"))
OWN = parse_table("mine", 'title = "My table"\n[rows]\nA = { p = 0.5 }\n')


def write(results, label, *accuracies, table=MNIST):
    for seed, accuracy in enumerate(accuracies):
        write_run(results, table, table.select([label])[0], accuracy, seed)


def agreement(results) -> str:
    return " ".join(agreement_paragraphs(Results(results, [MNIST]).of(MNIST)))


def test_the_first_screen_has_the_headline_both_scores_and_a_plot(tmp_path):
    write(tmp_path, "AR-4", 0.9700, 0.9701, 0.9702)
    write(tmp_path, "EG-4-0.031", 0.9800, 0.9801, 0.9802)
    write(tmp_path, "NC-4", 0.9600, 0.9601, 0.9602)
    document = build_report(Results(tmp_path, [MNIST]))
    sentence, table, plot, *_ = document.pages["REPORT"].parts
    assert "98.01% test accuracy with 3.1% of All-reduce's bytes" in sentence
    assert "| Elastic Gossip, p = 1/32 | 98.61 | 98.01 ± 0.01 | 3 | 3.1% |" in table
    assert "figures/headline.png" in plot
    points = {one.name: (*one.x, *one.y) for one in document.figures["headline"].chart.panels[0].series}
    assert points["Elastic Gossip, p = 1/32"] == (3.125, 98.01)
    assert points["no communication (sends nothing)"][2:] == (96.01, 96.01)  # a line across the plot
    assert len(points) == 3
    text = document.pages["REPORT"].text
    assert "| MNIST | holds | 4 of 4 |" in text  # with the comparison of the mean worker
    assert "| CIFAR-10 | not run |  |" in text
    assert "undecided" not in text
    assert "History of the rules" in document.pages["claims"].text


def test_the_first_page_has_gossiping_sgd_and_the_effect_of_an_undecided_claim(tmp_path):
    for label, accuracy in (("AR-4", 0.986), ("EG-4-0.031", 0.987), ("GS-4-0.031", 0.9865)):
        write(tmp_path, label, accuracy)
    document = build_report(Results(tmp_path, [MNIST]))
    assert "Gossiping SGD, p = 1/32" in [
        s.name for s in document.figures["headline"].chart.panels[0].series
    ]
    text = document.pages["REPORT"].text
    assert "above the thesis's in 1 of 1 rows" in text
    assert "lead is +0.05 points here, and +0.12 in the thesis" in text
    assert "Claim 1, MNIST: Elastic Gossip differs from All-reduce by +0.10 (one seed" in text


@pytest.mark.parametrize(("seeds", "is_outside"), [((0.98, 0.99), False), ((0.98, 0.9802), True)])
def test_a_published_score_outside_the_prediction_interval_is_named(seeds, is_outside, tmp_path):
    write(tmp_path, "AR-4", *seeds)
    assert ("Outside the interval: −0.60 points (AR-4, worker 0)" in agreement(tmp_path)) == is_outside


def test_the_median_and_the_largest_difference_of_worker_0_are_given(tmp_path):
    write(tmp_path, "AR-4", 0.9871)  # published: 0.9861
    write(tmp_path, "EG-4-0.031", 0.9801, 0.9821)  # 0.9861
    write(tmp_path, "NC-4", 0.9703)  # 0.9723
    assert "by 0.20 points in the median, and by 0.50 at most (EG-4-0.031)" in agreement(tmp_path)


def test_prediction_intervals_widen_with_the_number_of_published_scores(tmp_path):
    write(tmp_path, "AR-4", 0.98, 0.98042)  # outside an interval of 95%, but within one of 98%
    assert "Outside the interval" in agreement(tmp_path)
    write(tmp_path, "EG-4-0.031", 0.97, 0.99)
    assert "Outside the interval" not in agreement(tmp_path)


def test_shared_runs_count_once_and_other_tables_only_in_the_total(tmp_path):
    for label in (
        "EG-4-0.031",
        "EG-4-0.031-pairing",
    ):  # 800 seconds each; the first is the thesis's too
        write(tmp_path, label, 0.98, table=PAIRING)
    text = build_report(Results(tmp_path, [PAIRING, MNIST])).pages["REPORT"].text
    assert "have 1 runs here" in text
    assert text.index("took 0:13:20") < text.index("took 0:26:40")
    assert text.index(f"[{MNIST.title}]") < text.index(f"[{PAIRING.title}]")


def test_the_narrow_tables_differ_from_the_thesis_only_in_model_and_schedule():
    full = tables.load("cifar10_protocols")
    schedules = {
        "cifar10_narrow": {"epochs": 5, "halve_after": (2, 3, 4), "validate_every": 1},
        "cifar10_narrow_long": {"validate_every": 2},
    }
    for name, schedule in schedules.items():
        for row in tables.load(name).rows:
            (same,) = full.select([row.label])
            expected = same.run(seed=0).replace(model="resnet18_thesis_narrow", **schedule)
            assert row.run(seed=0).settings() == expected.settings()


def test_the_narrow_model_has_its_gaps_beside_those_of_the_thesis(tmp_path):
    full, narrow = map(tables.load, ("cifar10_protocols", "cifar10_narrow_long"))
    write(tmp_path, "AR-4", 0.97)
    write(tmp_path, "AR-4", 0.89, table=narrow)
    write(tmp_path, "EG-4-0.031", 0.885, table=narrow)
    document = build_report(Results(tmp_path, [MNIST, full, narrow]))
    pages, figure = document.pages, document.figures["cifar10_narrow_long-gap"]
    every_p = pytest.approx((1 / 512, 1 / 128, 1 / 32, 1 / 8), rel=1e-5)
    assert {one.name: (one.x, one.y) for one in figure.chart.panels[0].series if one.marker} == {
        "Elastic Gossip: narrow model": ((1 / 32,), (-0.5,)),
        "Elastic Gossip: thesis": (every_p, (-2.41, -1.87, -0.71, -0.27)),
        "Gossiping SGD: thesis": (every_p, (-3.68, -1.78, -1.45, -0.62)),
    }
    assert "one seed" in figure.source
    assert "| EG-4-0.031 | 1 | 88.50 | −0.50 | −0.71 |" in pages["REPORT"].text
    assert "| GS-4-0.031 | not run |  |  | −1.45 |" in pages["REPORT"].text
    assert "| CIFAR-10 | not run |  |" in pages["REPORT"].text
    assert "cifar10_narrow_long-50-epochs-accuracy.png" in pages["cifar10_narrow_long"].text


def test_an_expectation_is_met_only_if_its_first_row_is_ahead(tmp_path):
    full, narrow = map(tables.load, ("cifar10_protocols", "cifar10_narrow_long"))

    def outcomes(scores):
        for label, score in scores.items():
            write(tmp_path, label, score, table=narrow)
        evidence = Evidence.of(Results(tmp_path, [full, narrow]))
        text = "\n".join(cifar.narrow_section(Document(), evidence))
        return re.findall(r" − \S+ \| (.*) \|", text)

    assert outcomes({"EG-4-0.031": 0.86, "GS-4-0.031": 0.87, "EG-4-0.002": 0.83}) == [
        "+0.74 | −1.00 | not met",
        "+1.27 |  | not run",
        "+1.70 | +3.00 | met",
        "+2.23 |  | not run",
    ]
    tie, lead = outcomes({"GS-4-0.002": 0.83})[1::2]
    assert tie.endswith("0.00 | not met")
    assert lead == "+2.23 | +4.00 | met"


def test_narrow_runs_from_other_initial_weights_have_a_page_but_no_gaps(tmp_path):
    full, narrow = map(tables.load, ("cifar10_protocols", "cifar10_narrow_long"))
    earlier = parse_table(narrow.name, narrow.copy.replace("_thesis", ""))
    table_file.save_copy(earlier, tmp_path)
    write(tmp_path, "AR-4", 0.92, table=full)
    write(tmp_path, "AR-4", 0.81, table=earlier)
    pages = build_report(Results.of_folder(tmp_path, [full, narrow])).pages
    assert "gap to All-reduce" not in pages["REPORT"].text
    assert "81.00" in pages[narrow.name].text
    assert "earlier version" in pages[narrow.name].title

    write(tmp_path, "EG-4-0.031", 0.885, table=narrow)
    pages = build_report(Results.of_folder(tmp_path, [full, narrow])).pages
    assert "| AR-4 | not run |" in pages["REPORT"].text
    assert "| EG-4-0.031 | 1 | 88.50 |  | −0.71 |" in pages["REPORT"].text
    assert "88.50" in pages[narrow.name].text


def test_full_runs_on_cifar10_stand_beside_the_published_ones_if_they_had_the_standard_images(tmp_path):
    full = tables.load("cifar10_protocols")
    for label, is_standard in (("EG-4-0.031", True), ("AR-4", False)):
        data = {"data": {"is_standard": is_standard}}
        write_run(tmp_path, full, full.select([label])[0], 0.9, provenance=data)
    pages = build_report(Results(tmp_path, [MNIST, full])).pages
    assert "Elastic Gossip reaches 90.00% (one seed; the thesis: 91.22%)" in pages["REPORT"].text
    assert "All-reduce has no comparable run here (the thesis: 91.93%)" in pages["REPORT"].text
    assert "no full-length run of AR-4" in pages["claims"].text
    assert "| AR-4 |  | 50 | 1¶ | 91.93 | 90.00 |  |" in pages[full.name].text
    assert "¶ a run did not have the dataset's standard images" in pages[full.name].text


def test_runs_from_other_initial_weights_are_reported_apart_and_count_in_no_claim(tmp_path):
    full = tables.load("cifar10_protocols")
    earlier = parse_table(full.name, full.copy.replace("_thesis", ""))
    assert (earlier.group, earlier.rows[0].config["model"]) == ("cifar10", "resnet18")
    table_file.save_copy(earlier, tmp_path)
    write(tmp_path, "AR-4", 0.81, table=earlier)
    write(tmp_path, "EG-4-0.031", 0.82, table=earlier)
    write(tmp_path, "AR-4", 0.92, table=full)
    pages = build_report(Results.of_folder(tmp_path, [full])).pages
    assert "no full-length run of EG-4-0.031" in pages["claims"].text
    assert "have 1 runs here" in pages["REPORT"].text
    assert "81.00" not in pages[full.name].text
    assert "81.00" in pages[f"{full.name}-2"].text
    assert "earlier version" in pages[f"{full.name}-2"].title


def test_the_lead_during_training_is_counted_in_pairs_of_equal_seeds(tmp_path):
    write(tmp_path, "EG-4-0.031", 0.98, 0.97, 0.5)
    write(tmp_path, "GS-4-0.031", 0.975, 0.971)
    write(tmp_path, "EG-8-0.002", 0.96)
    write(tmp_path, "GS-8-0.002", 0.95)
    write(tmp_path, "GS-4-0.125", 0.95)
    document = build_report(Results(tmp_path, [MNIST]))
    assert "leads in 2 of 3 pairs" in document.pages["REPORT"].text
    assert "| W = 4, p = 1/32 | 2 | +0.20 | −0.10 | +0.20 |" in document.pages["REPORT"].text
    panels = document.figures["mnist_protocols-during-training"].chart.panels
    assert {panel.title: [one.y[-1] for one in panel.series] for panel in panels} == {
        "W = 4, p = 1/32": [97.4, 97.2],
        "W = 8, p = 1/512": [95.9, 94.9],
    }


def test_the_study_of_few_exchanges_is_linked_only_if_the_folder_has_it(tmp_path):
    write(tmp_path, "AR-4", 0.97)
    assert "few_exchanges" not in build_report(Results(tmp_path, [MNIST])).pages["REPORT"].text
    (tmp_path / "studies").mkdir()
    (tmp_path / "studies" / "few_exchanges.md").touch()
    assert "(studies/few_exchanges.md)" in build_report(Results(tmp_path, [MNIST])).pages["REPORT"].text


def test_studies_are_linked_by_their_titles(tmp_path):
    write(tmp_path, "AR-4", 0.97)
    (tmp_path / "studies").mkdir()
    (tmp_path / "studies" / "own.md").write_text("# A title\n\nText.\n")
    text = build_report(Results(tmp_path, [MNIST])).pages["REPORT"].text
    assert "## Other studies\n\n- [A title](studies/own.md)\n\n" in text


def test_a_page_that_is_not_about_the_thesis_goes_to_the_studies_with_working_links(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(static_charts, "write_png", lambda figure, path: None)
    table = tables.load("mnist_wire_bits")
    write(tmp_path, "AR-4", 0.97, table=table)
    for _ in range(2):
        output.write_markdown(build_report(Results(tmp_path, [table])), tmp_path)
    assert "](../figures/" in (tmp_path / "studies" / "mnist_wire_bits.md").read_text(encoding="utf-8")
    first = (tmp_path / "REPORT.md").read_text(encoding="utf-8")
    assert "](studies/mnist_wire_bits.md)" in first
    assert "Other studies" not in first


def test_a_single_worker_is_named_as_such(tmp_path):
    write(tmp_path, "SW-1", 0.97)
    text = build_report(Results(tmp_path, [MNIST])).pages["mnist_protocols"].text
    assert "NC for no communication, SW for a single worker" in text


def test_the_general_report_keeps_the_files_of_the_projects_report(tmp_path, called, monkeypatch):
    monkeypatch.setattr(static_charts, "write_png", lambda figure, path: None)
    write(tmp_path, "AR-4", 0.97)
    table_file.save_copy(MNIST, tmp_path)
    output.write_markdown(build_report(Results(tmp_path, [MNIST])), tmp_path)
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    code, shown, _ = called(report.main, "--results", tmp_path)
    assert code == 0
    assert {path: path.read_bytes() for path in before} == before
    assert str(tmp_path / "general" / "REPORT.md") in shown
    assert (tmp_path / "general" / "mnist_protocols.md").is_file()


def test_without_runs_of_the_thesis_the_report_is_the_general_one(tmp_path):
    write(tmp_path, "A", 0.9, table=OWN)
    pages = build_report(Results(tmp_path, [MNIST, OWN])).pages
    assert [*pages] == ["REPORT", "mine", "provenance"]
    assert "thesis" not in "".join(page.text for page in pages.values())
