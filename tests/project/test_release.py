"""The release files agree on the version, Python versions, commands and flags."""

import re
import tomllib
from pathlib import Path

import yaml

import gossip_jax as gj

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
WORKFLOW = yaml.safe_load((ROOT / ".github" / "workflows" / "tests.yml").read_text(encoding="utf-8"))
CITATION = yaml.safe_load((ROOT / "CITATION.cff").read_text(encoding="utf-8"))
DOCKERFILE = (ROOT / "Dockerfile").read_text(encoding="utf-8")


def test_changelog_and_citation_have_the_package_version():
    newest = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert newest[0] == CITATION["version"] == gj.__version__


def test_the_workflow_runs_every_python_that_the_package_names():
    classified = re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"]))
    assert WORKFLOW["jobs"]["tests"]["strategy"]["matrix"]["python"] == classified
    assert PROJECT["requires-python"] == f">={classified[0]}"


def test_the_image_installs_existing_extras_and_copies_only_files_in_its_context():
    extras = PROJECT["optional-dependencies"]
    (default,) = re.findall(r"^ARG EXTRAS=(\S+)", DOCKERFILE, re.MULTILINE)
    (cpu,) = re.findall(r"--build-arg EXTRAS=(\S+)", DOCKERFILE)
    assert "cuda12" in default.split(",")
    assert {*default.split(","), *cpu.split(",")} <= {*extras}
    assert "cuda12" not in cpu
    context = (ROOT / ".dockerignore").read_text(encoding="utf-8").splitlines()
    copied = [
        name
        for line in re.findall(r"^COPY (.*)", DOCKERFILE, re.MULTILINE)
        for name in line.split()[:-1]
    ]
    assert {f"!{name}" for name in copied} == {line for line in context if line.startswith("!")}
    assert all((ROOT / name).exists() for name in copied)
