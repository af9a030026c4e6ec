"""The trainer's XLA flags: correct reductions, and the user's own flags kept."""

import os
import subprocess
import sys

import jaxlib.version
import pytest

from gossip_jax.runner.util import xla

PROBE = """
import jax, jax.numpy as jnp
total = jax.jit(lambda column: jnp.sum(jnp.broadcast_to(column, (2, 1024, 1024))))
print({float(total(jnp.ones((1024, 1)))) for _ in range(50)})
"""


@pytest.mark.slow
def test_multithreaded_sums_are_correct():
    """About a third of these sums are wrong in jax 0.10.2, which the package therefore excludes."""
    environment = os.environ | {"XLA_FLAGS": ""}
    command = [sys.executable, "-c", PROBE]
    shown = subprocess.run(command, env=environment, check=True, capture_output=True, text=True)
    assert shown.stdout == "{2097152.0}\n"


@pytest.mark.parametrize("in_file", [False, True])
def test_the_users_flags_are_kept_also_from_a_file(in_file, tmp_path, monkeypatch):
    given = "--xla_backend_optimization_level=1 --xla_dump_to=dump"
    (tmp_path / "flags").write_text(given + "\n")
    monkeypatch.setenv("XLA_FLAGS", str(tmp_path / "flags") if in_file else given)
    xla.add_flag("xla_force_host_platform_device_count", 2)
    xla.add_flag("xla_force_host_platform_device_count", 3)
    assert os.environ["XLA_FLAGS"] == f"--xla_force_host_platform_device_count=2 {given}"
    assert "xla_backend_optimization_level" not in xla.compiler_options("cpu")


def test_the_lower_optimization_level_applies_to_cpus_only(monkeypatch):
    monkeypatch.setenv("XLA_FLAGS", "")
    assert xla.compiler_options("cpu")["xla_backend_optimization_level"] == 2
    assert xla.compiler_options("gpu") == xla.compiler_options("tpu") == {}


def test_options_and_flags_that_xla_does_not_know_are_left_out(monkeypatch):
    monkeypatch.setenv("XLA_FLAGS", "")
    monkeypatch.setattr(xla, "_OPTIMIZATION_LEVEL", "xla_removed_option")
    assert xla.compiler_options("cpu") == {}
    assert xla.quick_to_compile() == {}
    assert xla.least_memory("cpu")
    monkeypatch.setattr(jaxlib.version, "__version_info__", (99, 0, 0))
    xla.add_flag("xla_removed_option", 1)
    xla.add_flag("xla_dump_to", "dump")
    assert os.environ["XLA_FLAGS"] == "--xla_dump_to=dump"
