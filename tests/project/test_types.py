"""Type checkers accept a user's file, and know the library's return types."""

import os
import subprocess
import sys
from importlib.resources import files
from pathlib import Path

import pytest

import gossip_jax as gj

ROOT = Path(__file__).parents[2]
USERS = ROOT / "tests" / "support" / "users_file.py"


@pytest.mark.slow
def test_mypy_accepts_a_users_file(tmp_path):
    script = tmp_path / "users.py"
    script.write_text(USERS.read_text(encoding="utf-8"), encoding="utf-8")
    # Only the user's file is checked, as with an installed package. optax has no py.typed marker.
    options = ["--follow-imports=silent", "--ignore-missing-imports", f"--cache-dir={os.devnull}"]
    command = [sys.executable, "-m", "mypy", *options, str(script)]
    environment = os.environ | {"MYPYPATH": str(ROOT)}
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=600, cwd=tmp_path, env=environment
    )
    assert done.stdout.strip() == "Success: no issues found in 1 source file", done.stdout


@pytest.mark.slow
def test_pyright_accepts_a_users_file_and_finds_each_marked_mistake():
    pytest.importorskip("pyright", reason="needs the extra dev")
    files = [USERS, USERS.with_name("users_mistakes.py")]  # which reports unneeded ignore comments
    done = subprocess.run(
        [sys.executable, "-m", "pyright", *files], capture_output=True, text=True, cwd=ROOT
    )
    assert done.returncode == 0, done.stdout


@pytest.mark.slow
def test_the_library_imports_none_of_the_trainers_dependencies():
    script = (
        "import sys, jax, jaxtyping, numpy, optax; before = set(sys.modules); import gossip_jax; "
        "print(*{name.split('.')[0] for name in set(sys.modules) - before} - sys.stdlib_module_names)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, cwd=ROOT)
    assert {"gossip_jax"} <= set(done.stdout.split()) <= {"gossip_jax", "jax", "jaxlib", "jaxtyping"}


@pytest.mark.slow
def test_the_type_checked_file_runs():
    from tests.support import users_file

    assert users_file.mapped(users_file.params, users_file.state)[0].shape == (4, 3)


def test_the_package_has_a_py_typed_marker():
    assert files("gossip_jax").joinpath("py.typed").is_file()
    assert "py.typed" in (ROOT / "pyproject.toml").read_text(encoding="utf-8")


def test_dir_lists_only_the_public_names():
    assert dir(gj) == sorted([*gj.__all__, "__version__"])
