"""The table of DiLoCo with compressed deltas."""

from pathlib import Path

from experiments import tables
from gossip_jax.runner.report.results import Results


def test_the_float32_row_is_the_tuned_diloco_row_and_shares_its_records():
    language, table = tables.load("language"), tables.load("language_compression")
    results = Results(Path(__file__).parents[2] / "results", [language, table])
    float32, quantised = table.rows
    (tuned,) = results.runs(language, *language.select(["DL-4"]))
    (shared,) = results.runs(table, float32)
    assert shared.records == tuned.records
    assert len(shared.records) == 3
    assert quantised.config.groups == float32.config.replace(compressor="quantise_std", bits=4).groups
