"""Results are the same under vmap, under pmap and across processes."""

import os
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax.runner.util.address import free_port
from tests.support import toy
from tests.support.cases import BACKENDS, ONE_OF_EACH_KIND, PAIRWISE, one_way_rounds
from tests.support.commands import PATIENCE

# For parameters up to 1 after ten steps. The programs differ only in loop fusion and summation order;
# the gossip step itself is bit-exact, as a test below shows.
TOLERANCE = 1e-6


def assert_close(actual, want):
    for name in want:
        np.testing.assert_allclose(actual[name], want[name], rtol=0, atol=TOLERANCE, err_msg=name)


@pytest.mark.parametrize("case", PAIRWISE, ids=lambda case: case.name)
@pytest.mark.slow_but_one
def test_the_gossip_step_gives_the_same_bits_in_every_backend(case, rng):
    """An all-reduce, in contrast, may add up the workers in any order."""
    params, updates = rng.normal(size=(2, 6, 50)).astype(np.float32)
    arguments = (params, case.state(params)), updates, gj.Round([1, 0, 0, -1, 3, 2], step=2)
    found = [gj.place(6, one).map(case.one_update(), (0, 0, None))(*arguments)[0] for one in BACKENDS]
    np.testing.assert_array_equal(*found)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("make_schedule", [gj.uniform_peers, gj.pairing])
def test_rounds_drawn_by_each_worker_are_bit_identical(make_schedule, backend):
    draw, key = make_schedule(5, p=0.5), gj.keys.run_key(0)
    drawn = gj.place(5, backend).map(lambda key, step: draw(key, step).peer, (None, None))
    for step in range(1, 6):
        every = np.asarray(drawn(key, np.int32(step)))
        np.testing.assert_array_equal(every, np.tile(draw(key, step).peer, (5, 1)))


def run_processes(processes: int, folder: Path) -> dict[str, np.ndarray]:
    """The parameters that the workers ended with, stacked, by CASE/NAME."""
    root, port = Path(__file__).parents[2], free_port()
    path = os.pathsep.join([str(root), os.environ.get("PYTHONPATH", "")])
    environment = os.environ | {"PYTHONPATH": path, "JAX_PLATFORMS": "cpu"}
    running, logs = [], []
    try:
        for process in range(processes):
            arguments = [process, processes, port, folder / f"{process}.npz"]
            logs.append((folder / f"{process}.log").open("w+"))
            command = [sys.executable, "-m", "tests.support.multiprocess_worker", *map(str, arguments)]
            running.append(subprocess.Popen(command, env=environment, stdout=logs[-1], stderr=logs[-1]))
        codes = [process.wait(PATIENCE) for process in running]
    finally:
        for process in running:
            process.kill()  # SIGKILL: jax.distributed catches SIGTERM, and would hang on
            process.wait()
        said = "".join(log.seek(0) * "" + log.read() for log in logs)
        for log in logs:
            log.close()
    assert codes == [0] * processes, said
    results = []
    for process in range(processes):
        with np.load(folder / f"{process}.npz") as arrays:
            results.append(dict(arrays))
    return {name: np.concatenate([result[name] for result in results]) for name in results[0]}


PROCESSES = 3  # three can tell a shift from its inverse; two cannot


@pytest.fixture(scope="module")
def over_a_network(tmp_path_factory) -> dict[str, np.ndarray]:
    """The final values of workers in several processes, from one job for all protocols."""
    return run_processes(PROCESSES, tmp_path_factory.mktemp("processes"))


@pytest.mark.slow
@pytest.mark.parametrize("case", ONE_OF_EACH_KIND, ids=lambda case: case.name)
def test_processes_over_a_network_agree_with_vmap_in_one(case, over_a_network):
    draw = gj.uniform_peers(PROCESSES, p=0.5)
    want = jax.device_get(toy.run(case, gj.place(PROCESSES, "vmap"), draw).params)
    assert all((want[name] != start).any() for name, start in toy.init_params().items())
    assert_close({name: over_a_network[f"{case.name}/{name}"] for name in want}, want)


@pytest.mark.slow
@pytest.mark.parametrize("name", one_way_rounds(PROCESSES))
def test_processes_over_a_network_receive_over_the_routes_of_graphs(name, over_a_network):
    own = np.arange(4.0 * PROCESSES).reshape(PROCESSES, 4)
    round = one_way_rounds(PROCESSES)[name]
    want = np.asarray(gj.mixing_matrix(round), np.float64) @ own + own
    if name == "shift":
        np.testing.assert_array_equal(want, np.roll(own, 1, axis=0) + own)
    np.testing.assert_allclose(over_a_network[f"routes/{name}/"], want, rtol=0, atol=1e-5)
