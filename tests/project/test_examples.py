"""Each example runs with the command in its first line, and prints a result in its last line."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from gossip_jax.runner.util.address import free_port

ROOT = Path(__file__).parents[2]
MOST = {  # allowed ranges; an untrained model has 0.5, 3, or log(16) = 2.8
    "batch_norm": 0.05,
    "diloco": 5.0,  # bits per byte, of 8
    "equinox_mlp": 0.05,
    "flax_linen": 0.05,
    "flax_nnx": 0.05,
    "grain_stream": 0.05,
    "orbax_checkpoint": 0.0,
    "overlap": 0.01,
    "pmap_pairing": 0.01,
    "several_machines": 0.05,
    "sharded_jit": 0.01,
    "transformer_fsdp": 0.3,
}


def test_every_example_is_tested():
    names = {path.stem for path in (ROOT / "examples").glob("*.py")}
    tested_elsewhere = {"asynchronous_ray", "asynchronous_threads", "clipped_gossip", "own_task"}
    tested_elsewhere |= {"compare_protocols", "consensus_control", "nnx_mnist", "thesis_mnist"}
    tested_elsewhere |= {"scaling_study"}
    assert names - tested_elsewhere == {*MOST}


@pytest.mark.slow
@pytest.mark.parametrize("name", MOST)
def test_an_example_reaches_its_result_with_the_command_in_its_first_line(name):
    path = ROOT / "examples" / f"{name}.py"
    first = path.read_text(encoding="utf-8").splitlines()[0]
    variable, python, file = shlex.split(first.split(": ", 1)[1])
    assert (python, file) == ("python", f"examples/{name}.py")
    environment = os.environ | dict([variable.split("=")]) | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        [sys.executable, file], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stderr
    figure = re.fullmatch(r"[a-z ]+: (\d+\.\d{4})", done.stdout.splitlines()[-1])
    assert figure
    assert float(figure[1]) <= MOST[name]


@pytest.mark.slow
def test_two_machines_train_one_model_on_data_of_their_own():
    program, port = ROOT / "examples" / "several_machines.py", free_port()
    environment = os.environ | {"JAX_NUM_CPU_DEVICES": "1", "PYTHONPATH": str(ROOT)}
    machines = [
        subprocess.Popen(
            [sys.executable, str(program), f"localhost:{port}", "2", str(number)],
            env=environment,
            stdout=subprocess.PIPE,
            text=True,
        )
        for number in range(2)
    ]
    said = {machine.communicate(timeout=300)[0].splitlines()[-1] for machine in machines}
    assert len(said) == 1
    assert float(said.pop().rpartition(" ")[2]) <= MOST["several_machines"]
