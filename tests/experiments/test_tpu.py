"""Ahead-of-time compilation for TPUs: few permutes, and static routes overlap with the gradient.

Needs libtpu, either here (`pip install '.[tpu]'`) or in the Python environment named by LIBTPU_PYTHON.
"""

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import gossip_jax as gj
from experiments.bench import tpu

PATIENCE = 900  # seconds to compile for 16 devices on a busy machine


def python_with_libtpu() -> str:
    if named := os.environ.get("LIBTPU_PYTHON"):
        return named
    if importlib.util.find_spec("libtpu") is None:
        pytest.skip("needs libtpu, or LIBTPU_PYTHON=the Python of an environment that has it")
    return sys.executable


def compiled(num_workers: int, protocols: tuple[str, ...] = ()) -> dict[str, dict[str, Any]]:
    """What the benchmark finds in each program, by the program's name."""
    script = (
        "import json; from experiments.bench import tpu\n"
        f"print(json.dumps([row._asdict() for row in tpu.measure({num_workers}, {protocols})]))"
    )
    root = Path(__file__).resolve().parents[2]
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "PYTHONPATH": str(root)}
    environment.pop("XLA_FLAGS", None)  # the tests' flags are for CPUs
    command = [python_with_libtpu(), "-c", script]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stderr
    return {row["program"]: row for row in json.loads(done.stdout.splitlines()[-1])}


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [4, 16])
def test_a_tpu_step_has_one_permute_per_leaf_and_route_and_overlaps_static_ones(num_workers):
    """Bounds the number of permutes, and checks which of them overlap with computation."""
    found = compiled(num_workers)
    routes = {
        "elastic_gossip, uniform": gj.uniform_peers(num_workers, 1 / 8).graph.num_routes,
        "dpsgd, ring": 2,
        "dpsgd, one-peer exponential": num_workers.bit_length() - 1,
    }
    for program, number in routes.items():
        permutes, leaves = found[program]["permutes"], 4
        assert 0 < permutes <= leaves * number
        if program.startswith("dpsgd"):
            assert found[program]["started"] == permutes, "each is started, and done"
            assert found[program]["overlapped"] >= 0.8 * permutes


# A ring has two routes, the complete graph 28 pairs. There are four leaves, plus a weight if one is
# sent.
PERMUTES = {
    **dict.fromkeys(("elastic_gossip", "gossiping_sgd"), 28 * 4),
    **dict.fromkeys(("dpsgd", "gossip_pga", "quasi_global_momentum", "exact_diffusion"), 2 * 4),
    "push_sum": 2 * (4 + 1),
    "gosgd": 28 * (4 + 1),
    "noloco": 28 * 4 * 2,
    "gradient_tracking": 2 * 4 * 2,
}
COLLECTIVES = {
    **dict.fromkeys(("all_reduce", "elastic_averaging"), 1),
    **dict.fromkeys(("local_sgd", "slowmo", "diloco", "gossip_pga"), 4),  # one for each 4 MiB leaf
    "post_local_sgd": 1 + 4,
    "streaming_diloco": 4,
}


@pytest.mark.slow
def test_each_protocol_has_the_number_of_collectives_that_its_graph_implies():
    names = tuple(sorted({*PERMUTES, *COLLECTIVES, "no_communication"}))
    found = compiled(8, names)
    assert {name: found[name]["permutes"] for name in names} == dict.fromkeys(names, 0) | PERMUTES
    assert {name: found[name]["collectives"] for name in names} == dict.fromkeys(names, 0) | COLLECTIVES


SCHEDULE = """\
%body (a: f32[8]) -> f32[8] {
  %start.1 = (f32[8], f32[8]) collective-permute-start(f32[8] %a), source_target_pairs={{0,1}}
  %product = f32[8] fusion(%b), kind=kOutput, calls=%around_a_convolution
  %done.1 = f32[8] collective-permute-done((f32[8], f32[8]) %start.1)
  %start.2 = (f32[8], f32[8]) collective-permute-start(f32[8] %a), source_target_pairs={{1,0}}
  %sum = f32[8] add(%product, %done.1)
  ROOT %done.2 = f32[8] collective-permute-done(%start.2)
}
"""


def test_the_counter_detects_whether_a_permute_overlaps_with_a_matmul():
    assert tpu.overlapped(SCHEDULE) == tpu.overlapped(SCHEDULE.replace("%", "")) == [True, False]
