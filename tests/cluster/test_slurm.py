"""docs/slurm.sh, with stand-ins for srun and for the coordinator."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import tyro

from gossip_jax.cli import train
from gossip_jax.runner.config import resolve
from gossip_jax.runner.util.address import Address, free_port
from tests.support.commands import PATIENCE, ROOT

SCRIPT = ROOT / "docs" / "slurm.sh"
PROGRAMS = {
    "gossip-jax": """
import signal, socket, sys
assert sys.argv[1:3] == ["launch", "--coordinator-only"]
listener = socket.create_server(("localhost", int(sys.argv[3])))
signal.pause()
""",
    "srun": """
import os, socket, sys
socket.create_connection(("localhost", int(os.environ["COORDINATOR_PORT"])))  # it is up already
print(*sys.argv[sys.argv.index("gossip-jax") + 1 :], sep="\\n")
""",
}


@pytest.fixture
def submit(tmp_path, monkeypatch):
    """Runs the script, and returns the options of its fourth task."""
    (tmp_path / ".venv" / "bin").mkdir(parents=True)
    (tmp_path / ".venv" / "bin" / "activate").touch()
    for name, source in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!{sys.executable} -S{source}")
        (tmp_path / name).chmod(0o755)
    port = free_port()
    slurm = {"SUBMIT_DIR": tmp_path, "JOB_NAME": "gossip", "JOB_NUM_NODES": 2, "NTASKS_PER_NODE": 4}
    for name, value in (slurm | {"CPUS_PER_TASK": 4, "PROCID": 3, "STEP_NUM_TASKS": 8}).items():
        monkeypatch.setenv(f"SLURM_{name}", str(value))
    monkeypatch.setenv("COORDINATOR_PORT", str(port))
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def run() -> train.Options:
        # It returns only once the coordinator has closed its output, too.
        done = subprocess.run(["bash", SCRIPT], capture_output=True, text=True, timeout=PATIENCE)
        assert done.returncode == 0, done.stderr
        command, *arguments = done.stdout.splitlines()
        options = tyro.cli(train.Options, args=arguments)
        assert (command, Address.parse(options.processes.coordinator).port) == ("train", port)
        return options

    return run


@pytest.mark.slow
def test_the_tasks_train_with_a_coordinator_that_runs_outside_srun(submit):
    options = submit()
    processes, config = options.processes.checked(), resolve(options.run)
    assert (processes.process_id, processes.num_processes) == (3, 8)
    assert (config.training.workers, config.output.out) == (8, Path("runs/gossip"))
    assert config.output.if_exists == "resume"


def test_it_asks_for_a_task_for_each_gpu_for_time_to_save_and_to_keep_its_log():
    directives = dict(re.findall(r"^#SBATCH --([\w-]+)=(\S+)", SCRIPT.read_text(), re.MULTILINE))
    assert directives["ntasks-per-node"] == directives["gpus-per-node"]
    assert directives["signal"].startswith("TERM@")
    assert directives["open-mode"] == "append"
