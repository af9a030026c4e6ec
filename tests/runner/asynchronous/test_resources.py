"""The Ray resources of a worker. No cluster is needed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from gossip_jax.runner.asynchronous import pool
from tests.runner.asynchronous import line
from tests.support import tiny_llama


@pytest.mark.parametrize(
    ("entries", "cluster", "needed"),
    [
        ((), {"CPU": 2}, {"CPU": 1}),
        (("GPU=1",), {}, {"CPU": 1, "GPU": 1}),  # a group of GPU nodes that is scaled to zero
        (("CPU=4",), {"GPU": 8, "TPU": 4}, {"CPU": 4, "GPU": 1}),
        (("GPU=0", "memory=8e9"), {"GPU": 8}, {"CPU": 1, "GPU": 0, "memory": 8e9}),
        (
            ("accelerator_type:L4=0.001",),
            {"TPU": 4},
            {"CPU": 1, "TPU": 1, "accelerator_type:L4": 0.001},
        ),
    ],
)
def test_stated_resources_override_those_that_the_cluster_suggests(entries, cluster, needed):
    assert pool.with_defaults(pool.parse_resources(entries), cluster) == needed


@pytest.mark.parametrize(
    "entries",
    [
        "GPU",
        "=1",
        "GPU=one",
        "GPU=-1",
        "GPU=nan",
        "gpu=1",
        "GPUs=1",
        "GPU=1.5",
        "GPU=1,CPU=2",
        "A=1 A=2",
    ],
)
def test_resources_that_could_never_be_met_are_refused(entries):
    with pytest.raises(ValueError, match="--worker-resources must be"):
        pool.parse_resources(entries.split())


_DRIVER = """
import sys
from jax.extend import backend
from gossip_jax import cli
from gossip_jax.runner.asynchronous import pool

backend.register_backend_factory("device", lambda: sys.exit("opened"), priority=1000)
pool.connect = lambda *_: sys.exit("connects")
sys.argv[0] = "gossip-jax"
cli.main()
"""


@pytest.mark.slow
@pytest.mark.parametrize("command", ["train", "finetune"])
def test_the_driver_opens_no_accelerator_before_it_connects(command, tmp_path):
    if command == "train":
        source = Path(line.__file__).read_text() + "\nCONSTANT = jnp.ones(3)\n"
        (tmp_path / "own.py").write_text(source)
        flags = "--task own.py:task"
    else:
        tiny_llama.write(tmp_path / "model")
        (tmp_path / "text.txt").write_text(tiny_llama.text(100))
        flags = "model --text-file text.txt --context 16 --eval-sequences 2"
    environment = os.environ | {
        "JAX_PLATFORMS": "device,cpu",
        "PYTHONPATH": str(Path(__file__).parents[3]),
    }
    arguments = [sys.executable, "-c", _DRIVER, command, *flags.split(), "--ray", "auto"]
    done = subprocess.run(arguments, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.stderr.splitlines()[-1] == "connects", done.stderr
