"""The documented programs that place workers themselves run with any number of accelerators.

A second CPU client stands in for the accelerators, as JAX's default backend.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.commands import PATIENCE

ROOT = Path(__file__).parents[2]
STAND_IN = """
import argparse, jax
from jax.extend import backend
from jaxlib import xla_client
if {count}:
    make = lambda: xla_client.make_cpu_client(num_devices={count})
    backend.register_backend_factory("stand_in", make, priority=1000)
W, args = 4, argparse.Namespace(p=1 / 32, alpha=0.5)  # of the script that the tutorial changes
"""


def program(name):
    text = (ROOT / name).read_text(encoding="utf-8")
    blocks = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    return "".join(blocks[-1:] if name == "README.md" else blocks) or text


def run(count, *names, **variables):
    inherited = {name: one for name, one in os.environ.items() if name != "JAX_PLATFORMS"}
    variables |= {"JAX_PLATFORMS": "stand_in,cpu" if count else "cpu", "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-c", STAND_IN.format(count=count) + "".join(map(program, names))]
    done = subprocess.run(
        command, env=inherited | variables, capture_output=True, text=True, timeout=PATIENCE
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("count", [0, 1, 2, 8])
def test_the_pages_run_with_so_many_accelerators(count):
    printed = run(count, "docs/meshes.md", "README.md", "docs/tutorial.md")
    assert printed.count("[1. 2. 3. 4.]") == 4
    assert "before True\nafter False" in printed


@pytest.mark.slow
def test_the_examples_that_need_a_device_for_each_worker_run_with_one_accelerator():
    names = (f"examples/{name}.py" for name in ("pmap_pairing", "sharded_jit", "transformer_fsdp"))
    assert run(1, *names, JAX_NUM_CPU_DEVICES="8").count("mean replica") >= 2


@pytest.mark.slow
def test_the_tests_use_cpu_devices_on_a_host_with_an_accelerator():
    code = (
        "import pytest; raise SystemExit(pytest.main(['-q', 'tests/library/test_mean_over_axes.py']))"
    )
    variables = {
        name: one for name, one in os.environ.items() if not name.startswith(("JAX", "PYTEST"))
    }
    command = [sys.executable, "-c", STAND_IN.format(count=1) + code]
    done = subprocess.run(command, env=variables, cwd=ROOT, capture_output=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stdout
