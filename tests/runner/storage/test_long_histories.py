"""What a checkpoint or a resumption writes does not grow with the run, and all of it can be read."""

import dataclasses
import json

import pytest

from gossip_jax import runner
from gossip_jax.runner.storage.checkpoints import Checkpoints
from tests.support.regression import TASK, configured
from tests.support.stored import save


def notes(epochs):
    return {"metrics": [{"epoch": epoch, "scores": [epoch + 0.5] * 50} for epoch in range(epochs)]}


def test_a_checkpoint_does_not_repeat_earlier_metrics(tmp_path):
    checkpoints = Checkpoints(tmp_path)
    save(checkpoints, 40, {}, notes(40))
    blocks = {file: file.stat().st_ino for file in (tmp_path / "metrics").iterdir()}
    save(checkpoints, 360, {}, notes(360))
    assert blocks == {file: file.stat().st_ino for file in blocks}
    early, late = ((tmp_path / name / "notes.json").stat().st_size for name in ("40", "360"))
    assert late < 1.5 * early
    for epochs in (40, 360):
        assert Checkpoints(tmp_path).open(epochs).notes["metrics"] == notes(epochs)["metrics"]


def test_a_history_that_was_trained_again_leaves_the_other_readable(tmp_path):
    checkpoints, again = Checkpoints(tmp_path), notes(41)
    save(checkpoints, 40, {}, notes(40))
    again["metrics"][3]["scores"] = []
    save(checkpoints, 41, {}, again)
    assert checkpoints.open(41).notes["metrics"] == again["metrics"]
    assert checkpoints.open(40).notes["metrics"] == notes(40)["metrics"]


def test_the_metrics_move_and_are_deleted_with_their_checkpoints(tmp_path):
    checkpoints = Checkpoints(tmp_path / "run")
    save(checkpoints, 40, {}, notes(40))
    (tmp_path / "aside").mkdir()
    checkpoints.move("40", tmp_path / "aside")
    checkpoints.delete()
    assert not checkpoints.path.exists()
    assert Checkpoints(tmp_path / "aside").open(40).notes["metrics"] == notes(40)["metrics"]


def test_an_earlier_checkpoint_keeps_its_score_if_the_block_with_it_is_damaged(tmp_path):
    checkpoints = Checkpoints(tmp_path)
    save(checkpoints, 3, {}, notes(4))
    save(checkpoints, 19, {}, notes(20))
    (block,) = (tmp_path / "metrics").iterdir()
    block.unlink()
    found = Checkpoints(tmp_path).open(19).notes["metrics"]
    assert found == [notes(20)["metrics"][epoch] for epoch in (3, 16, 17, 18, 19)]


@pytest.mark.slow
def test_a_long_run_resumes_with_its_history_and_also_without_a_damaged_part(tmp_path, capsys):
    def epochs():
        return [one["epoch"] for one in json.loads((tmp_path / "result.json").read_text())["metrics"]]

    task = dataclasses.replace(TASK, labels=lambda examples: (examples[:, 0] > 0).astype(int))
    runner.train(task, configured(epochs=18, checkpoint_every=6, cache=False, out=tmp_path), quiet=True)
    runner.train(task, runner.Config(resume=tmp_path, epochs=19), quiet=True)
    assert epochs() == [*range(1, 20)]
    assert (tmp_path / "config.json").read_text().count("label_counts") == 1
    (block,) = (tmp_path / "checkpoints/metrics").iterdir()
    block.write_text("[]")
    saved = Checkpoints(tmp_path / "checkpoints").epochs()
    runner.train(task, runner.Config(resume=tmp_path, epochs=20))
    assert "some earlier scores are lost" in " ".join("".join(capsys.readouterr()).split())
    assert epochs() == sorted({*saved, 17, 18, 19, 20})
    assert len((tmp_path / "metrics.jsonl.set-aside").read_text().splitlines()) == 19
