"""Every code block of the README and of docs/machines.md runs, shortened, and does what it says."""

import os
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
import safetensors.numpy

from gossip_jax import functional
from gossip_jax.runner.util.address import free_port
from tests.support import mirror
from tests.support.commands import ENVIRONMENT, PATIENCE

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
ROUND, EXAMPLE = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
MAKE, TRAIN, TABLE = re.findall(r"```sh\n(.*?)```", README, re.DOTALL)
MACHINES = (ROOT / "docs" / "machines.md").read_text(encoding="utf-8")
SECRET, SLOW_LINK, *_ = re.findall(r"```sh\n(.*?)```", MACHINES, re.DOTALL)
(SHOWN,) = re.findall(r"```text\n(\[\[.*?\]\]\n)```", README, re.DOTALL)
WITH_GOSSIP = [line[:22].rstrip() for line in SHOWN.splitlines()]
WITHOUT_GOSSIP = [line[22:] for line in SHOWN.splitlines()]
PMAP = 'jax.pmap(step, axis_name="workers")'


def printed_by(program: str) -> list[str]:
    command, environment = [sys.executable, "-W", "error", "-c", program], {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.slow
def test_example_prints_what_it_shows_under_pmap_vmap_and_a_placement():
    ways = PMAP, f"jax.jit({PMAP.replace('pmap', 'vmap')})", "gj.place(4).map(step)"
    assert ways[0] in EXAMPLE
    assert ways[1] in EXAMPLE
    example = EXAMPLE + "assert abs(params - y).max() < 0.002, 'too close to a rounding edge'"
    assert printed_by("\n".join(example.replace(PMAP, way) for way in ways)) == WITH_GOSSIP * len(ways)


@pytest.mark.slow
def test_example_gives_another_result_without_gossip():
    assert printed_by(EXAMPLE.replace("p=1 / 8", "p=0")) == WITHOUT_GOSSIP != WITH_GOSSIP


def test_the_round_is_the_one_that_the_plain_functions_document():
    source = (ROOT / "gossip_jax" / "functional.py").read_text(encoding="utf-8")
    assert textwrap.indent(ROUND, "    ") in source


@pytest.mark.slow
def test_the_round_moves_a_pair_together_and_then_applies_the_updates():
    def step(params):
        names = {"jax": jax, "optax": optax, **vars(functional), "shared_key": jax.random.key(0)}
        names |= {
            "step": 0,
            "num_workers": 2,
            "p": 1.0,
            "alpha": 0.25,
            "params": params,
            "updates": 10.0,
        }
        exec(ROUND, names)
        return names["params"]

    assert jax.jit(jax.vmap(step, axis_name="workers"))(np.float32([0, 4])).tolist() == [11, 13]


def started(script: str, folder: Path, **variables: str) -> subprocess.Popen:
    """Starts a block of commands, with this environment activated."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    inherited = {name: one for name, one in ENVIRONMENT.items() if not name.startswith("PYTEST_")}
    return subprocess.Popen(
        ["bash", "-ec", script],
        cwd=folder,
        env=inherited | {"PATH": path, "PYTHONPATH": str(ROOT)} | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def output_of(process: subprocess.Popen) -> str:
    output, _ = process.communicate(timeout=PATIENCE)
    assert process.returncode == 0, output
    return output


@pytest.mark.slow
def test_the_two_make_commands_run_the_demo_and_the_tests(tmp_path):
    # This environment stands for the one that they would install.
    as_installed = (
        f"-n -s -B -f {ROOT / 'Makefile'} -C {ROOT} BIN={Path(sys.executable).parent} PYTEST_FLAGS="
    )
    demo, tests = (
        output_of(
            started(line.replace("make", f"make {as_installed}"), ROOT, MAKEFLAGS="")
        ).splitlines()[-1]
        for line in MAKE.splitlines()
    )
    shown = output_of(started(f"{demo} --protocols elastic_gossip --epochs 1", tmp_path))
    assert "elastic_gossip" in shown
    one_file = "-n 0 --collect-only --noconftest -p no:cacheprovider tests/project/test_makefile.py"
    assert "1 test collected" in output_of(started(f"{tests} {one_file}", ROOT))


@pytest.mark.slow
def test_the_experiment_gives_each_device_a_worker(tmp_path):
    shortened = f"{TRAIN.strip()} --epochs 1 --width 8"
    assert "4 x cpu; 4 workers" in output_of(started(shortened, tmp_path, JAX_NUM_CPU_DEVICES="4"))


@pytest.mark.slow
def test_the_table_trains_two_rows_of_the_thesis_and_reports_them(tmp_path):
    shortened = TABLE.replace("--epochs 1", "--epochs 1 --train-examples 256")
    output_of(started(shortened, tmp_path, **mirror.downloaded_mnist(tmp_path / "data")))
    assert len([*tmp_path.glob("runs/runs/mnist/*/seed-0.json")]) == 2
    assert "mnist_protocols.md" in (tmp_path / "runs" / "REPORT.md").read_text(encoding="utf-8")
    page = (tmp_path / "runs" / "mnist_protocols.md").read_text(encoding="utf-8")
    assert "| AR-4 |" in page
    assert "| EG-4-0.031 |" in page


@pytest.mark.slow
def test_two_machines_train_over_a_link_and_export_the_same_model(tmp_path):
    script, machines = SLOW_LINK.replace("10.0.0.1:7000", f"127.0.0.1:{free_port()}"), []
    output_of(started(SECRET, tmp_path, HOME=str(tmp_path)))
    assert (tmp_path / ".gossip-secret").stat().st_mode & 0o777 == 0o600
    script = script.replace("~/", f"{tmp_path}/")
    for number in "01":
        shutil.copytree(ROOT / "examples", tmp_path / number / "examples")
        machines.append(started(script.replace("ID=0", f"ID={number}"), tmp_path / number))
    for machine in machines:
        output_of(machine)
    first, second = (safetensors.numpy.load_file(tmp_path / one / "model.safetensors") for one in "01")
    np.testing.assert_equal(first, second)
    x = np.linspace(-3, 3, 100)[:, None]
    error = np.mean((np.tanh(x @ first["params.hidden"]) @ first["params.out"] - np.sin(x)) ** 2)
    assert error < 0.05  # a tenth of that before training
