"""What a release uploads: a wheel with the library alone, and an archive from which the tests run."""

import os
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path, PurePosixPath

import pytest

import gossip_jax as gj

ROOT = Path(__file__).parents[2]
NAME = f"gossip_jax-{gj.__version__}"
pytestmark = pytest.mark.slow


def run(*command: str | Path, cwd: Path) -> str:
    environment = os.environ | {"PYTHONPATH": ""}
    done = subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=600
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def built(tmp_path_factory) -> Path:
    """A folder with both, made of a copy, so that nothing is left in the checkout."""
    for tool in ("build", "twine"):
        pytest.importorskip(tool, reason="needs the extra dev")
    folder = tmp_path_factory.mktemp("release")
    unwanted = (".git", ".venv", ".pytest_cache", ".ruff_cache", "*.egg-info", "build", "dist", "runs")
    shutil.copytree(ROOT, folder / "copy", ignore=_at_the_top(*unwanted))
    # Without isolation nothing is downloaded: the extra dev has setuptools.
    run(sys.executable, "-m", "build", "--no-isolation", "--outdir", folder, cwd=folder / "copy")
    return folder


def _at_the_top(*names: str):
    ignored = shutil.ignore_patterns(*names)
    return lambda path, found: ignored(path, found) if Path(path) == ROOT else set()


@pytest.fixture(scope="module")
def unpacked(built, tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("unpacked")
    with tarfile.open(built / f"{NAME}.tar.gz") as archive:
        archive.extractall(folder, filter="data")
    return folder / NAME


def test_twine_has_nothing_to_say(built):
    wheel, archive = built / f"{NAME}-py3-none-any.whl", built / f"{NAME}.tar.gz"
    run(sys.executable, "-m", "twine", "check", "--strict", wheel, archive, cwd=built)


def test_the_wheel_has_the_library_its_types_and_its_licence_and_nothing_else(built):
    with zipfile.ZipFile(built / f"{NAME}-py3-none-any.whl") as wheel:
        names = set(wheel.namelist())
        metadata = wheel.read(f"{NAME}.dist-info/METADATA").decode()
    assert (
        "\npip install gossip_jax        # 'gossip_jax[cuda12]' for GPUs, 'gossip_jax[tpu]' for"
        in metadata
    )
    library = {path.relative_to(ROOT).as_posix() for path in (ROOT / "gossip_jax").rglob("*.py")}
    inside = {name for name in names if not name.startswith(f"{NAME}.dist-info/")}
    assert inside == library | {"gossip_jax/py.typed"}
    assert f"{NAME}.dist-info/licenses/LICENSE" in names
    assert "License-Expression: Apache-2.0" in metadata
    assert "Project-URL: Source, https://" in metadata
    targets = re.findall(r"\]\(([^)]+)", metadata)
    assert len(targets) > 20
    assert all(target.startswith(("https://", "#")) for target in targets)  # PyPI has no other file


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
    pytest_here = (sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider")
    collected = run(*pytest_here, "--collect-only", cwd=unpacked)
    assert str(ROOT) not in collected
    assert "tests collected" in collected
    some = ["test_graphs.py", "test_house.py", "test_release.py", "test_rows.py"]
    # Whatever is installed in this environment, they are of the archive.
    where = "import gossip_jax; print(*gossip_jax.__path__)"
    assert run(sys.executable, "-c", where, cwd=unpacked).strip() == str(unpacked / "gossip_jax")
    done = run(*pytest_here, *(f"tests/{name}" for name in some), cwd=unpacked)
    assert " passed" in done
