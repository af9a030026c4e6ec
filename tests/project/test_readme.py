"""The README's example runs, under vmap and under pmap."""

import functools
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")


PLACED = "workers.map(step)"
BARE = '{}(step, axis_name="workers")'


@functools.cache  # it takes a process of its own
def run_example(num_devices: int, *others: str) -> list[str]:
    """The example's output, then its output with each alternative in place of `PLACED`."""
    (example,) = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    assert PLACED in example
    environment = os.environ | {"JAX_NUM_CPU_DEVICES": str(num_devices), "PYTHONPATH": str(ROOT)}
    program = "\n".join(example.replace(PLACED, placed) for placed in (PLACED, *others))
    command = [sys.executable, "-W", "error", "-c", program]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    return re.findall(r"\[\[.*?\]\]\n", done.stdout, re.DOTALL)


@pytest.mark.slow
def test_example_learns_the_same_on_one_device_and_on_four():
    on_one, on_four = (run_example(num_devices)[0] for num_devices in (1, 4))
    (shown,) = re.findall(r"```text\n(\[\[.*?\]\]\n)```", README, re.DOTALL)
    first, second, printed = (
        np.array(re.findall(r"[\d.]+", text), float) for text in (on_one, on_four, shown)
    )
    assert first.size == 4 * 3
    np.testing.assert_allclose(first, printed, atol=0.011)  # rounded to 2 digits
    np.testing.assert_allclose(second, printed, atol=0.011)
    np.testing.assert_allclose(first, 1, atol=0.05)  # the target that the example's workers learn


@pytest.mark.slow
def test_example_runs_under_bare_jax_too():
    assert BARE.format("jax.vmap") in README
    shown, *bare = run_example(4, BARE.format("jax.vmap"), BARE.format("jax.pmap"))
    assert bare == [shown] * 2
