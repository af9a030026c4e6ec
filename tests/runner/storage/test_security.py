"""Stored files are read as data: nothing is unpickled, and no path or link leads outside."""

import json
import pickle
import shutil
from pathlib import Path

import numpy as np
import pytest

from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks.images import datasets
from tests.support.stored import save
from tests.support.table_text import parse_table

RUN = ["--width", "8", "--epochs", "2", "--backend", "vmap"]


class Bomb:
    """Creates a file when it is unpickled."""

    def __init__(self, path: Path):
        self.path = path

    def __reduce__(self):
        return Path.touch, (self.path,)


@pytest.fixture
def finished(trained, tmp_path) -> Path:
    return trained(tmp_path / "run", *RUN)


def test_unpickling_the_payload_creates_its_file(tmp_path):
    pickle.loads(pickle.dumps(Bomb(tmp_path / "exploded")))
    assert (tmp_path / "exploded").exists()


@pytest.mark.slow
def test_no_file_of_a_run_is_unpickled(finished, train_cli, tmp_path):
    exploded = tmp_path / "exploded"
    bomb = pickle.dumps(Bomb(exploded))
    whole = tmp_path / "whole"
    shutil.copytree(finished, whole)
    files = [path.relative_to(whole) for path in whole.rglob("*") if path.is_file()]
    assert len(files) > 10
    for epoch in ("1", "2"):  # all of a checkpoint at once, and so that its checksums agree
        for file in (finished / "checkpoints" / epoch).rglob("*"):
            if file.is_file():
                file.write_bytes(bomb)
    train_cli("--resume", str(finished), "--epochs", "3")
    for file in files:
        if file.parts[0] != "checkpoints":
            shutil.rmtree(finished)
            shutil.copytree(whole, finished)
            (finished / file).write_bytes(bomb)
            train_cli("--resume", str(finished), "--epochs", "3")
    assert not exploded.exists()


def test_no_record_table_or_dataset_is_unpickled(tmp_path):
    exploded = tmp_path / "exploded"
    bomb = pickle.dumps(Bomb(exploded))
    (tmp_path / "seed-0.json").write_bytes(bomb)
    with pytest.raises(ValueError, match="is damaged"):
        records.read(tmp_path / "seed-0.json")
    with pytest.raises(ValueError, match="not TOML"):
        parse_table("bomb", bomb.decode("latin-1"))
    prepared = tmp_path / "mnist" / "3.0.1"
    prepared.mkdir(parents=True)
    for name in ("dataset_info.json", "features.json", "mnist-train.array_record-00000-of-00001"):
        (prepared / name).write_bytes(bomb)
    with pytest.raises(ValueError, match="mnist"):
        datasets.load("mnist", tmp_path)
    assert not exploded.exists()


@pytest.mark.slow
def test_paths_in_a_config_cannot_redirect_the_output(finished, train_cli, tmp_path):
    before = set(tmp_path.iterdir())
    config = json.loads((finished / "config.json").read_text())
    elsewhere = {"out": "../escaped", "resume": "../escaped", "path": "../escaped"}
    (finished / "config.json").write_text(json.dumps(config | elsewhere))
    assert train_cli("--resume", str(finished), "--epochs", "3")[0] == 0
    assert set(tmp_path.iterdir()) == before
    assert "escaped" not in (finished / "config.json").read_text()


def test_a_link_among_the_checkpoints_is_not_followed(finished, train_cli, tmp_path):
    mine = tmp_path / "mine"
    shutil.copytree(finished / "checkpoints" / "2", mine)
    names = sorted(path.name for path in mine.iterdir())
    (finished / "checkpoints" / "9").symlink_to(mine)
    (finished / "checkpoints" / "1").rename(tmp_path / "one")
    (finished / "checkpoints" / "1").symlink_to(tmp_path / "one")
    assert RunDirectory(finished).checkpoints.epochs() == [2]
    assert train_cli("--resume", str(finished), "--epochs", "4")[0] == 0
    assert sorted(path.name for path in mine.iterdir()) == names
    assert (tmp_path / "one").is_dir()


@pytest.mark.slow
@pytest.mark.parametrize("name", [".lock", "config.json.partial"])
def test_a_link_in_the_place_of_a_file_is_not_followed(name, finished, train_cli, tmp_path):
    mine = tmp_path / "mine"
    mine.write_text("keep")
    (finished / name).unlink(missing_ok=True)
    (finished / name).symlink_to(mine)
    code, _, message = train_cli("--resume", str(finished), "--epochs", "3")
    assert mine.read_text() == "keep"
    assert code == (2 if name == ".lock" else 0), message


@pytest.mark.parametrize("name", ["07", "-1", "+1", "1e3", "1_0", " 1", "٣"])
def test_only_whole_numbers_name_checkpoints(name, tmp_path):
    path = tmp_path / "checkpoints" / name
    path.mkdir(parents=True)
    checkpoints = Checkpoints(tmp_path / "checkpoints")
    assert checkpoints.epochs() == []
    save(checkpoints, 8, {"x": np.float32(1)}, {})
    assert path.is_dir()


@pytest.mark.parametrize("group", ["../escaped", "/escaped", "a/b", "", ".", "a\\0b"])
def test_a_table_group_cannot_name_another_directory(group):
    text = f'title = "T"\ngroup = "{group}"\n[rows]\nA = {{}}\n'
    with pytest.raises(ValueError, match=r"group is a directory name|not TOML"):
        parse_table("t", text)
