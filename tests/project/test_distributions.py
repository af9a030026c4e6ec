"""The wheel installs and runs by itself, and the tests run from the source archive."""

import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile
from pathlib import Path, PurePosixPath

import pytest
import safetensors.numpy

import gossip_jax as gj
from gossip_jax.runner.storage import records
from tests.support import kernel, mirror
from tests.support.timings import untimed

ROOT = Path(__file__).parents[2]
NAME = f"gossip_jax-{gj.__version__}"
WHEEL = f"{NAME}-py3-none-any.whl"
ENVIRONMENT = os.environ | {"PYTHONPATH": ""}
pytestmark = pytest.mark.slow


def run(*command: str | Path, cwd: Path) -> str:
    done = subprocess.run(
        command, cwd=cwd, env=ENVIRONMENT, capture_output=True, text=True, timeout=600
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def built(tmp_path_factory) -> Path:
    """A folder with both distributions, built from a copy to keep the checkout clean."""
    for tool in ("build", "twine"):
        pytest.importorskip(tool, reason="needs the extra dev")
    folder = tmp_path_factory.mktemp("release")
    unwanted = (".git", ".venv*", ".pythons", ".hypothesis", ".*_cache")
    unwanted += ("*.egg-info", "build", "dist", "runs")
    shutil.copytree(ROOT, folder / "copy", ignore=_ignoring(*unwanted))
    # Without isolation nothing is downloaded: the extra dev has setuptools.
    run(sys.executable, "-m", "build", "--no-isolation", "--outdir", folder, cwd=folder / "copy")
    return folder


def _ignoring(*at_the_top: str):
    """Also ignores bytecode that another process is writing, and is about to rename."""
    top, below = shutil.ignore_patterns(*at_the_top), shutil.ignore_patterns("*.pyc.*")
    return lambda path, found: (top if Path(path) == ROOT else below)(path, found)


@pytest.fixture(scope="module")
def unpacked(built, tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("unpacked")
    with tarfile.open(built / f"{NAME}.tar.gz") as archive:
        archive.extractall(folder)
    return folder / NAME


def test_twine_check_passes(built):
    wheel, archive = built / WHEEL, built / f"{NAME}.tar.gz"
    run(sys.executable, "-m", "twine", "check", "--strict", wheel, archive, cwd=built)


def test_the_wheel_has_every_file_of_the_package_and_its_licence(built):
    with zipfile.ZipFile(built / WHEEL) as wheel:
        names = set(wheel.namelist())
    files = (path for path in (ROOT / "gossip_jax").rglob("*") if "__pycache__" not in path.parts)
    package = {path.relative_to(ROOT).as_posix() for path in files if path.is_file()}
    assert {name for name in names if not name.startswith(f"{NAME}.dist-info/")} == package
    assert f"{NAME}.dist-info/licenses/LICENSE" in names


TABLE = """
title = "Mine"
group = "mine"
[settings]
width = 8
epochs = 1
[rows]
EG = { protocol = "elastic_gossip", p = 0.25 }
"""


def test_a_plain_install_of_the_wheel_runs_the_commands_in_an_empty_folder(built, tmp_path):
    uv = pytest.importorskip("uv", reason="needs uv, which `make setup` installs").find_uv_bin()
    folder, programs = tmp_path / "empty", tmp_path / "venv" / "bin"
    folder.mkdir()
    run(uv, "venv", "--python", sys.executable, programs.parent, cwd=folder)
    run(uv, "pip", "install", "--python", programs / "python", built / WHEEL, cwd=folder)

    def command(line: str) -> str:
        return run(programs / "gossip-jax", *line.split(), cwd=folder)

    assert "accuracy.png" in command("demo --protocols elastic_gossip --epochs 2")
    shutil.copy(ROOT / "examples" / "own_task.py", folder)
    command("launch --processes 2 -- --task own_task.py:regression --workers 2 --epochs 2 --out own")
    command("export own --out model.safetensors")
    assert set(safetensors.numpy.load_file(folder / "model.safetensors")) == {
        "params.hidden",
        "params.out",
    }
    (folder / "my.table.toml").write_text(TABLE, encoding="utf-8")
    command("table my.table.toml --backend vmap --out results")
    (folder / "my.table.toml").unlink()
    command("report --results results --html report.html")
    assert "Mine" in (folder / "report.html").read_text(encoding="utf-8")
    without_extra = [programs / "gossip-jax", "train", "--log", "tensorboard"]
    refused = subprocess.run(without_extra, cwd=folder, env=ENVIRONMENT, capture_output=True, text=True)
    assert refused.returncode == 2
    assert "pip install '.[tensorboard]'" in refused.stderr


def test_the_notebook_installs_the_wheel_survives_interrupts_and_gives_the_commands_records(
    built, tmp_path
):
    for needed in ("ipykernel", "nbclient"):
        pytest.importorskip(needed, reason="needs the extra docs")
    notebook = pytest.importorskip("jupytext").read(ROOT / "docs" / "notebooks" / "comparison.py")
    (parameters,) = (cell for cell in notebook.cells if "parameters" in cell.metadata.get("tags", ()))
    parameters.source += (
        "\nrows, seeds = ['EG-4-0.031'], 1\nshortened = dict(epochs=5, train_examples=640)"
    )

    # Like a hosted notebook, the environment has the dependencies already, but not this package.
    folder, python = tmp_path / "empty", tmp_path / "venv" / "bin" / "python"
    folder.mkdir()
    venv.create(python.parents[1])
    (packages,) = python.parents[1].glob("lib/python*/site-packages")
    (packages / "host.pth").write_text(sysconfig.get_path("purelib"))
    shutil.copy(built / WHEEL, folder)
    environment = ENVIRONMENT | mirror.downloaded_mnist(tmp_path / "data") | {"XLA_FLAGS": ""}
    environment |= {f"PIP_{name}": "1" for name in ("NO_INDEX", "NO_DEPS", "IGNORE_INSTALLED")}

    with kernel.started(notebook, python, folder, environment) as session:
        stopped = session.index("thesis = runner.table")
        for index, cell in enumerate(notebook.cells):
            if index == stopped:
                for clicks, message in ((1, "interrupted;"), (2, "stopped at once")):
                    *_, last = session.stop(index, clicks)
                    assert last.get("ename") == "KeyboardInterrupt", last
                    assert last.evalue.startswith(message)
            if cell.cell_type == "code":
                outputs = session.run(index)
                assert [one for one in outputs if one.output_type == "error"] == []
                assert len(outputs) <= 2, outputs
    shown = [one.get("data", {}) for cell in notebook.cells for one in cell.get("outputs", ())]
    assert sum("image/png" in one for one in shown) == 2
    assert sum("<progress" in one.get("text/html", "") for one in shown) == 2
    assert sum("<table" in one.get("text/html", "") for one in shown) == 3
    assert (packages / "gossip_jax").is_dir()

    flags = "thesis:mnist_protocols --rows EG-4-0.031 --epochs 5 --train-examples 640 --out command"
    subprocess.run(
        [python.with_name("gossip-jax"), "table", *flags.split()],
        cwd=folder,
        env=environment,
        check=True,
    )
    resumed, undisturbed = (
        records.read(*folder.glob(f"{out}/runs/mnist/*/seed-0.json")) for out in ("runs", "command")
    )
    assert len(resumed.provenance) > 1
    assert (resumed.settings, resumed.result.scores) == (
        undisturbed.settings,
        undisturbed.result.scores,
    )
    curves = [[untimed(one.flat()) for one in run.metrics] for run in (resumed, undisturbed)]
    assert curves[0] == curves[1]


def test_the_archive_has_every_file_of_the_repository(unpacked):
    if not (ROOT / ".git").exists():
        pytest.skip("needs a checkout")
    listing = ("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    tracked = run(*listing, cwd=ROOT).split("\0")
    there = {path.relative_to(unpacked).as_posix() for path in unpacked.rglob("*") if path.is_file()}
    assert {name for name in tracked if name and (ROOT / name).exists()} <= there
    strange = {name for name in there - set(tracked) if "egg-info" not in name}
    assert {PurePosixPath(name).name for name in strange} <= {"PKG-INFO", "setup.cfg"}


def test_the_tests_run_from_the_archive(unpacked):
    # The tests import the archive's code, whatever is installed in this environment.
    where = "import importlib.util; print(importlib.util.find_spec('gossip_jax').origin)"
    assert Path(run(sys.executable, "-c", where, cwd=unpacked).strip()).parents[1] == unpacked
    pytest_here = (sys.executable, "-m", "pytest", "-q", "--assert=plain", "-p", "no:cacheprovider")
    files = "tests/project/test_release.py", "tests/runner/config/test_settings.py"
    done = run(*pytest_here, "-rp", "-m", "not slow", *files, cwd=unpacked)
    assert str(ROOT) not in done
    assert "tests/project/test_release.py::" in done
    assert " passed" in done
