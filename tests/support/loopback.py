"""Runs a script as two processes, on the loopback of a network namespace of their own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import gossip_jax as gj

_PRELUDE = """
import sys
import jax, numpy as np, optax
jax.config.update("jax_num_cpu_devices", 1)
jax.distributed.initialize("127.0.0.1:5000", 2, int(sys.argv[1]))
import gossip_jax as gj

def bytes_so_far():
    return int(next(line for line in open("/proc/net/dev") if "lo:" in line).split()[9])
"""


def last_line_of(script: str) -> str:
    """The last line that process 0 prints. `bytes_so_far()` counts both processes and TCP's headers."""
    isolated = ["unshare", "--map-root-user", "--net", "sh", "-c"]
    try:
        subprocess.run([*isolated, "ip link set lo up"], check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("needs the right to create a network namespace, with unshare and iproute2")
    both = 'timeout 200 "$0" -c "$1" 1 >&2 & timeout 200 "$0" -c "$1" 0; code=$?; wait; exit $code'
    done = subprocess.run(
        [*isolated, f"ip link set lo up; {both}", sys.executable, _PRELUDE + script],
        cwd=Path(gj.__file__).parents[1],
        env={k: v for k, v in os.environ.items() if not k.lower().endswith("_proxy")},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()[-1]
