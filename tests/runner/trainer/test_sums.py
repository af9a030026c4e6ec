"""A sum that several threads take is the sum: what some versions of XLA get wrong on CPU."""

import os
import subprocess
import sys

import pytest

PROBE = """
from gossip_jax.runner.util import xla
xla.configure()
import jax, jax.numpy as jnp
total = jax.jit(lambda column: jnp.sum(jnp.broadcast_to(column, (2, 1024, 1024))))
print({float(total(jnp.ones((1024, 1)))) for _ in range(200)})
"""


@pytest.mark.parametrize("given", ["", "--xla_backend_optimization_level=0"])
def test_the_commands_add_up_right_whatever_other_flags_are_given(given):
    """Without the flag that `configure` adds, about a third of these sums are wrong in jax 0.10.2."""
    environment = os.environ | {"XLA_FLAGS": given}
    command = [sys.executable, "-c", PROBE]
    shown = subprocess.run(command, env=environment, check=True, capture_output=True, text=True)
    assert shown.stdout == "{2097152.0}\n"
