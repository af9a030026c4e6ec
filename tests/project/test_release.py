"""The files around a release say the same of the version, of Pythons, commands and flags."""

import os
import re
import shlex
import subprocess
import tomllib
from pathlib import Path

import pytest
import tyro
import yaml

import gossip_jax as gj
from gossip_jax.cli import train
from gossip_jax.runner.config import Config

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
WORKFLOW = yaml.safe_load((ROOT / ".github" / "workflows" / "tests.yml").read_text(encoding="utf-8"))
CITATION = yaml.safe_load((ROOT / "CITATION.cff").read_text(encoding="utf-8"))
DOCKERFILE = (ROOT / "Dockerfile").read_text(encoding="utf-8")


def test_changelog_and_citation_are_of_this_version():
    newest = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert newest[0] == CITATION["version"] == gj.__version__


def test_the_workflow_runs_every_python_that_the_package_names():
    classified = re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"]))
    assert WORKFLOW["jobs"]["tests"]["strategy"]["matrix"]["python"] == classified
    assert PROJECT["requires-python"] == f">={classified[0]}"


def test_the_image_installs_extras_that_there_are_and_copies_what_its_context_has():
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


@pytest.fixture
def submit(tmp_path):
    """Runs docs/slurm.sh with an `srun` that says what it was given: the arguments of training."""
    (tmp_path / ".venv" / "bin").mkdir(parents=True)
    (tmp_path / ".venv" / "bin" / "activate").touch()
    srun = tmp_path / "srun"
    srun.write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n', encoding="utf-8")
    srun.chmod(0o755)
    environment = os.environ | {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "SLURM_SUBMIT_DIR": str(tmp_path),
        "SLURM_JOB_NAME": "gossip",
        "SLURM_JOB_NUM_NODES": "2",
        "SLURM_NTASKS_PER_NODE": "4",
        "SLURM_CPUS_PER_TASK": "4",
    }

    def submitted() -> list[str]:
        done = subprocess.run(
            ["bash", str(ROOT / "docs" / "slurm.sh")], env=environment, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
        arguments = done.stdout.splitlines()
        at = arguments.index("python")
        assert arguments[at : at + 3] == ["python", "-m", "experiments.train"]
        return arguments[at + 3 :]

    return submitted


def test_the_slurm_script_gives_flags_that_training_has(submit):
    options = tyro.cli(train.Options, args=submit())
    assert options.processes.checked().coordinator == "auto"
    config = options.run.checked()
    assert (config.training.workers, config.output.out) == (8, Path("runs/gossip"))


def test_the_slurm_script_goes_on_with_a_run_that_there_is(submit, tmp_path):
    (tmp_path / "runs" / "gossip").mkdir(parents=True)
    (tmp_path / "runs" / "gossip" / "config.json").touch()
    config = tyro.cli(train.Options, args=submit()).run
    assert config.output.resume == Path("runs/gossip")
    assert config.settings() == Config().settings()  # those of the run are read


def test_the_slurm_script_asks_for_a_process_a_gpu_and_for_time_to_save():
    text = (ROOT / "docs" / "slurm.sh").read_text(encoding="utf-8")
    lines = re.findall(r"^#SBATCH --(.*)", text, re.MULTILINE)
    parts = [shlex.split(line)[0].partition("=") for line in lines]
    asked = {name: value for name, _, value in parts}
    assert asked["ntasks-per-node"] == asked["gpus-per-node"]
    assert asked["signal"].startswith("TERM@")
