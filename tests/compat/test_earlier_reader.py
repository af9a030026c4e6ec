"""Runs of 0.11.0 keep their text. A table mentions that only if today's reader gives another one."""

import json
from unittest import mock

import jax
import pytest

from gossip_jax.cli import table
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.config.stored import to_stored
from gossip_jax.runner.run import resume
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.migrations.settings import from_stored
from gossip_jax.runner.storage.saver import Saver
from gossip_jax.runner.tasks.spec import Reader

TABLE = """
[settings]
dataset = "text"
text_file = "text.csv"
context = 4
layers = 1
features = 32
workers = 1
batch_size = 2
steps = 2
eval_every = 1
{reader}
[rows.alone]
protocol = "all_reduce"
"""


def write_csv(path, delimiter):
    rows = [("id", "text"), *((str(number), f"replica {number}") for number in range(400))]
    path.write_text("".join(delimiter.join(row) + "\n" for row in rows))
    return path


@pytest.mark.parametrize(
    ("settings", "reader"),
    [
        ({"dataset": "digits"}, Reader.WHOLE),
        ({"dataset": "images.npz"}, Reader.WHOLE),
        ({"dataset": "text"}, Reader.WHOLE),
        ({"dataset": "text", "text_file": "text.csv"}, Reader.PIECEWISE),
    ],
)
def test_a_stored_run_keeps_its_reader_only_where_that_can_matter(settings, reader):
    stored = to_stored(resolve(Config(**settings, reader=5)))
    assert from_stored(stored)["reader"] == reader


def test_a_stored_run_resumes_on_the_padded_cells_that_it_read(tmp_path):
    padded = write_csv(tmp_path / "text.csv", ", ")
    given = Config(dataset="text", text_file=padded, context=4, out=tmp_path, if_exists="resume")
    began = resolve(given.replace(reader=5))
    (tmp_path / "config.json").write_text(json.dumps(to_stored(began)))
    about = began.load().about
    assert resolve(given).load().about != about
    assert resume.stored_config(tmp_path).load().about == about
    assert resume.located(resolve(given), given).load().about == about


@pytest.mark.slow
@pytest.mark.parametrize(("delimiter", "is_affected"), [(",", False), (", ", True)])
def test_a_row_keeps_its_finished_and_unfinished_runs_and_its_text(
    delimiter, is_affected, called, tmp_path
):
    out = tmp_path / "out"
    save = Saver.__call__

    def run_table(reader, seeds):
        file = tmp_path / "study.toml"
        file.write_text(TABLE.format(reader=reader))
        with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
            _, shown, said = called(table.main, file, "--out", out, "--seeds", seeds)
        return shown + said

    def save_and_fail(saver, runs):
        save(saver, runs)
        saver.finish()
        raise OSError("the disk is full")

    write_csv(tmp_path / "text.csv", delimiter)
    run_table("reader = 5", seeds=1)
    with mock.patch.object(Saver, "__call__", save_and_fail):
        run_table("reader = 5", seeds=2)
    output = run_table("", seeds=3)
    assert "1 of 3 runs are there already" in output
    assert "changed" not in output
    assert ("reader = 5" in output) == is_affected
    runs = [records.read(path) for path in sorted((out / "runs").glob("*/*/seed-*.json"))]
    assert [len(run.provenance) for run in runs] == [1, 2, 1]
    assert len({start["data"]["sha256"] for run in runs for start in run.provenance}) == 1
