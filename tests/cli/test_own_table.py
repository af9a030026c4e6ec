"""`gossip-jax table FILE.toml` with a user's own task and data, and its report from another folder."""

import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from gossip_jax.cli import report, table
from gossip_jax.runner.util import ownership
from tests.support.fabricated import report_in

TASK = """
import jax.numpy as jnp
import numpy as np

from gossip_jax.runner import Dataset, Metric, Task


def line(slope: float = 3.0):
    x = np.linspace(-1, 1, 256, dtype=np.float32)

    def loss(params, batch):
        return jnp.mean((params["slope"] * batch[0] - batch[1]) ** 2)

    return Task(
        data=Dataset(train=(x[::2], slope * x[::2]), test=(x[1::2], slope * x[1::2])),
        init=lambda key: {"slope": jnp.zeros(())},
        loss=loss,
        score=lambda params, batch: {"cost/item": loss(params, batch)},
        metrics=[Metric(name="cost/item", label="$5 *or* $6", is_higher_better=False)],
        defaults={"learning_rate": 0.3, "momentum": 0.0},
    )
"""
TABLE = """
[settings]
task = "tasks/line.py:line"
workers = 2
batch_size = 8
steps = 40
eval_every = 20

[rows]
"[/flat]" = { protocol = "no_communication", task_args = ["slope=0"] }
steep = { protocol = "no_communication", task_args = ["slope=1e6"] }
"""


@pytest.fixture
def project(tmp_path, monkeypatch) -> Path:
    """A user's folder. The working directory is another one."""
    (tmp_path / "project" / "tasks").mkdir(parents=True)
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    return tmp_path / "project"


@pytest.mark.slow
def test_a_table_of_an_own_task_is_reported_without_the_table_or_the_task(project, called):
    (project / "tasks" / "line.py").write_text(TASK)
    (path := project / "My table.toml").write_text(TABLE, encoding="utf-16")
    code, shown, message = called(table.main, path, "--backend", "vmap")
    assert (code, message) == (0, "")
    assert shown.endswith("next: gossip-jax report --results runs\n")
    assert len([*Path("runs").glob("runs/*/*-40steps/seed-0.json")]) == 2
    assert "2 of 2 runs are there already" in called(table.main, path, "--backend", "vmap")[1]

    shutil.rmtree(project)
    assert called(report.main, "--html", "a.html", "--export", "paper") == (0, "2 runs: a.html\n", "")
    text = report_in(Path("runs"))
    assert "# My table\n" in text
    assert r"has a test \$5 \*or\* \$6 of 0 after 40 steps" in text
    pictures = {one.stem for one in Path("runs", "figures").iterdir() if ownership.is_ours(one)}
    assert pictures == {one.stem for one in Path("paper").glob("*.pdf")}
    assert pictures == {*re.findall(r"figures/(.*?)\.png", text)} != set()


@pytest.mark.slow
@pytest.mark.parametrize("dataset", ["tasks/pets.npz", "pets"])
def test_data_is_found_beside_the_table_also_after_the_project_has_moved(dataset, project, called, rng):
    x, y = rng.integers(0, 256, (80, 4, 4), np.uint8), np.arange(80) % 2
    np.savez(project / "tasks" / "pets.npz", x_train=x, y_train=y, x_test=x, y_test=y)
    for number, (image, label) in enumerate(zip(x, y, strict=True)):
        (folder := project / "pets" / ("cat", "dog")[label]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(folder / f"{number}.png")
    text = f"[settings]\nwidth = 4\nepochs = 1\nbatch_size = 8\n[rows]\nA.dataset = '{dataset}'\n"
    (project / "t.toml").write_text(text)
    assert called(table.main, "../project/t.toml", "--backend", "vmap")[::2] == (0, "")
    moved = project.rename(project.with_name("moved"))
    assert "1 of 1 runs are there already" in called(table.main, moved / "t.toml")[1]

    (moved / "t.toml").write_text(text.replace("width = 4", "width = 5"))
    code, _, message = called(table.main, moved / "t.toml")
    assert (code, "width" in message) == (2, True)
    assert Path("runs/runs/t/t.toml").read_text().startswith(text), "the copy still fits the record"
