"""Resuming, pruning and exporting lose nothing that a user has added to a run or edited in it."""

from pathlib import Path

import numpy as np
import pytest

from gossip_jax.cli import export
from gossip_jax.runner.storage.checkpoints import Checkpoints
from tests.support.stored import save

FLAGS = ("--dataset", "quadratic", "--epochs", "2", "--backend", "vmap")


def test_only_checkpoints_are_deleted_from_their_folder(tmp_path, capsys):
    checkpoints, state = Checkpoints(tmp_path), {"x": np.zeros(1)}
    for epoch in (2, 3):
        save(checkpoints, epoch, state, {})
    names = ["1/photo.jpg", "2/notes.txt", "3/plots/loss.png", "paper.unfinished/draft.tex"]
    for name in names:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    save(checkpoints, 4, state, {})
    checkpoints.delete()
    assert checkpoints.positions() == []
    left = {path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert left >= {name.encode() for name in names}
    assert not [*tmp_path.glob("4*")]
    assert capsys.readouterr().err.count("may be yours") == 3


@pytest.mark.slow
def test_resuming_and_exporting_set_edited_files_aside_and_no_others(trained, train_cli, called):
    run = trained(Path("run"), *FLAGS)

    def extend(epochs: int) -> dict[str, bytes]:
        assert train_cli("--resume", "run", "--epochs", epochs)[0] == called(export.main, "run")[0] == 0
        return {path.stem: path.read_bytes() for path in run.glob("*.set-aside*")}

    assert extend(3) == extend(4) == {}
    changes = {
        "config.json": (b"{", b'{"note": "mine",'),
        "result.json": (b"{", b'{"note": "mine",'),
        "metrics.jsonl": (b'"exchanges": ', b'"exchanges": 7'),
        "model.safetensors": (b'"mean"', b'"mine"'),
    }
    edited = {name: (run / name).read_bytes().replace(*change, 1) for name, change in changes.items()}
    for name, content in edited.items():
        (run / name).write_bytes(content)
    assert extend(5) == edited
