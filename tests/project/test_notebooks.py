"""The cell that installs gossip_jax in a hosted notebook. test_distributions.py runs it with pip."""

import re

import pytest

from tests.support.commands import ROOT


@pytest.mark.parametrize(
    ("host", "extras", "removed"),
    [
        ("", "pandas", []),
        ("libtpu", "pandas,tpu", []),
        ("nvidia-smi", "pandas,cuda12", []),
        ("nvidia-smi jax_cuda12_plugin", "pandas,cuda12", []),
        ("nvidia-smi jax_cuda13_plugin", "pandas,cuda13", []),
        (
            "jax_cuda12_plugin jax_cuda13_plugin",
            "pandas,cuda12",
            ["jax-cuda13-plugin", "jax-cuda13-pjrt"],
        ),
    ],
)
def test_a_host_ends_with_one_plugin_that_is_installed_with_jax(host, extras, removed, monkeypatch):
    notebook = (ROOT / "docs" / "notebooks" / "comparison.py").read_text(encoding="utf-8")
    cell, commands = re.split(r"^# %%", notebook, flags=re.MULTILINE)[2], []
    with monkeypatch.context() as patch:
        for finder in ("importlib.util.find_spec", "shutil.which"):
            patch.setattr(finder, lambda name: name in host.split())
        patch.setattr("glob.glob", lambda pattern: ["gossip_jax-1.whl"])
        patch.setattr("subprocess.run", lambda command, check: commands.append(command[4:]))
        exec(cell, {})
    assert commands[0] == ["install", f"./gossip_jax-1.whl[{extras}]"]
    assert commands[1:] == ([["uninstall", "-y", *removed]] if removed else [])
