"""A type checker has nothing to say about a user's file, and knows what the library returns.

Pyright reads that file in `make lint`, and `users_mistakes.py`, where it must have something to say.
"""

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
def test_mypy_has_nothing_to_say_about_a_users_file(tmp_path):
    script = tmp_path / "users.py"
    script.write_text(USERS.read_text(encoding="utf-8"), encoding="utf-8")
    # As of an installed package, only the user's file is judged; optax does not say that it is typed.
    options = ["--follow-imports=silent", "--ignore-missing-imports", "--cache-dir=cache"]
    command = [sys.executable, "-m", "mypy", *options, str(script)]
    environment = os.environ | {"MYPYPATH": str(ROOT)}
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=600, cwd=tmp_path, env=environment
    )
    assert done.stdout.strip() == "Success: no issues found in 1 source file", done.stdout


def test_what_the_checkers_read_runs():
    from tests.support import users_file

    assert users_file.mapped(users_file.params, users_file.state)[0].shape == (4, 3)


def test_the_package_says_that_it_is_typed():
    assert files("gossip_jax").joinpath("py.typed").is_file()
    assert "py.typed" in (ROOT / "pyproject.toml").read_text(encoding="utf-8")


def test_what_is_listed_is_public():
    assert dir(gj) == sorted([*gj.__all__, "__version__"])
