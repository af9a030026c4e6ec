"""What the check of memory counts, and which limits it sees."""

import dataclasses
import re
import subprocess
import sys
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax._training.training import WorkerState
from gossip_jax.runner import Dataset, Task
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.trainer import loop, mean_replica
from gossip_jax.runner.trainer.devices import capacity
from gossip_jax.runner.trainer.loop import Loop
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.util import memory
from tests.support import regression
from tests.support.trainer import set_up


def small_run(**settings):
    config = resolve(Config(workers=2, backend="vmap", width=8, **settings))
    return set_up(config)


@pytest.mark.parametrize(
    ("own", "files"),
    [
        ("0::/slurm/job_7/step_0", {"slurm/job_7/memory.max": 999, "slurm/memory.max": "max"}),
        ("0::/a.slice/b.service", {"a.slice/b.service/memory.max": 2000, "a.slice/memory.max": 999}),
        ("5:cpu:/\n4:memory:/slurm/job_7", {"memory/slurm/job_7/memory.limit_in_bytes": 999}),
        ("4:memory:/docker/1f", {"memory/memory.limit_in_bytes": 999}),
        ("0::/", {"memory.max": 999}),
        (
            "4:memory:/pod/container",
            {
                "memory/memory.limit_in_bytes": 2**63 - 4096,
                "memory/memory.stat": "cache 0\nhierarchical_memory_limit 999\nrss 5",
            },
        ),
    ],
)
def test_the_limit_of_a_job_a_service_or_a_container_is_seen(own, files, tmp_path, monkeypatch):
    for name, content in (files | {"own": own}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    monkeypatch.setattr(memory, "_CGROUPS", tmp_path)
    monkeypatch.setattr(memory, "_OWN_CGROUPS", tmp_path / "own")
    assert memory.host_limit() == 999


@pytest.mark.parametrize(("in_common", "share"), [(0, 600), (1, 250), (2, 150)])
def test_processes_divide_the_limits_that_they_have_in_common(in_common, share, monkeypatch):
    """The other process is on another machine, in another job, or in the same."""
    monkeypatch.setattr(memory, "physical", lambda: 1000)
    monkeypatch.setattr(memory, "cgroup_limits", lambda: {"job": 600})
    processes = SimpleNamespace(size=2, rank=0, ids=[0, 1], hosts={0: "here"})
    processes.worker_counts, processes.barrier = lambda _: [1, 3], lambda _, own: [own, own[:in_common]]
    assert capacity.host_share(processes, 4) == share


@pytest.mark.parametrize(
    ("platform", "says"), [("cpu", "for the copy that is saved"), ("gpu", "on the host")]
)
def test_the_copy_that_is_saved_must_fit_the_host(platform, says, monkeypatch):
    monkeypatch.setattr(memory, "host_limit", lambda: 1000)
    device = SimpleNamespace(platform=platform, process_index=0, memory_stats=dict)
    arguments = WorkerState(np.zeros((2, 10)), (), {}), gj.Placement(2, "vmap", "workers", (device,))
    capacity.require_fit(*arguments, host=capacity.Host(500))
    with pytest.raises(ValueError, match=f"{says}.*SLURM's --mem"):
        capacity.require_fit(*arguments, host=capacity.Host(1001))


@pytest.mark.slow
@pytest.mark.usefixtures("shallow_mlp")
def test_the_state_of_an_overlapped_exchange_is_counted():
    setup = small_run(protocol="diloco", period=2, overlap=1)
    *_, compiled = Loop(RunGroup([setup])).prepare([initial_progress(setup)])
    (needed, host), replicas = (
        setup.engine.program.memory,
        2 * capacity.num_bytes(setup.engine.worker_state.params),
    )
    assert (needed.held - compiled.memory.held) / replicas == pytest.approx(3, abs=0.1)
    assert host.needed == 2 * capacity.num_bytes(setup.engine.worker_state)


@pytest.mark.slow
@pytest.mark.usefixtures("shallow_mlp")
def test_a_large_replica_is_averaged_in_parts_with_the_same_result(monkeypatch):
    setup, rng = small_run(), np.random.default_rng(0)
    params = [rng.normal(size=(2, size)).astype("f") for size in (5, 3, 5)]
    monkeypatch.setattr("gossip_jax.runner.trainer.mean_replica._PART_BYTES", 1)
    progress = initial_progress(setup)._replace(state=WorkerState(jax.device_put(params), (), {}))
    mean, rows = mean_replica.of(setup, progress), np.concatenate(params, axis=1)
    np.testing.assert_allclose(np.concatenate(mean.params), rows.mean(axis=0), rtol=1e-6)
    assert mean.distance == pytest.approx(np.linalg.norm(rows[0] - rows[1]) / 2, rel=1e-6)


def wide_task(**changes):
    """Its activations take 40 kB an example."""
    x = np.ones((256, 1), np.float32)
    return Task(
        data=Dataset(x, x),
        init=lambda key: jnp.ones((1, 10_000)),
        loss=lambda w, batch: jnp.sort(batch @ w).mean(),
        **changes,
    )


@pytest.mark.slow
def test_an_evaluation_that_does_not_fit_is_refused_before_training_with_a_remedy(monkeypatch):
    def train(task):
        setup = regression.set_up(task, workers=2, batch_size=2, steps=1, eval_every=1)
        next(loop.epochs(RunGroup([setup]), [initial_progress(setup)], hooks=loop.Hooks(phases.append)))
        return setup

    monkeypatch.setattr(memory, "host_limit", lambda: 4_000_000)
    phases = []
    with pytest.raises(ValueError, match=r"evaluation needs .* 256 example") as refusal:
        train(wide_task())
    assert "training" not in phases
    (size,) = map(int, re.findall(r"eval_batch_size=(\d+)", str(refusal.value)))
    needed, _ = train(wide_task(eval_batch_size=size)).engine.program.memory
    assert 3_000_000 < sum(needed) <= 4_000_000


@pytest.mark.slow
@pytest.mark.parametrize(
    ("where", "devices"),
    [({"backend": "vmap"}, 1), ({"backend": "auto", "devices_per_worker": 2}, 4)],
)
def test_a_pause_releases_freed_memory_if_the_activations_of_all_devices_are_large(
    where, devices, monkeypatch
):
    setup = regression.set_up(wide_task(), workers=2, batch_size=200, steps=1, eval_every=1, **where)
    steps, trims = Loop(RunGroup([setup])), []
    steps.prepare([initial_progress(setup)])
    size = setup.engine.local_bytes + devices * setup.engine.program.memory[0].temporary
    monkeypatch.setattr(memory, "trim", lambda: trims.append(1))
    for margin, expected in ((1, 0), (0, 1)):
        monkeypatch.setattr("gossip_jax.runner.trainer.engine._LARGE_STATE", size + margin)
        steps.train([initial_progress(setup)])
        assert not setup.engine.is_large
        assert len(trims) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("where", "programs"),
    [({}, 2), ({"backend": "pmap"}, 1), ({"backend": "auto", "devices_per_worker": 2}, 1)],
)
def test_checking_an_evaluation_costs_no_further_compilation(where, programs, caplog):
    """A device with several workers has one program for them, and one for their mean."""
    x = np.ones((7, 1), np.float32)
    task = dataclasses.replace(wide_task(), data=Dataset(np.tile(x, (2, 1)), x, validation=x))
    with jax.log_compiles():
        regression.trained(regression.set_up(task, workers=2, **where))
    assert len(re.findall(r"Compiling .*float32\[\d,7,1\]", caplog.text)) == programs


def test_a_task_learns_its_share_of_the_memory_before_it_loads(monkeypatch):
    limits = []
    monkeypatch.setattr(capacity, "host_share", lambda *_: 10**6)
    task = dataclasses.replace(wide_task(), frozen=lambda memory_limit: limits.append(memory_limit))
    regression.set_up(task, workers=2)
    assert limits == [10**6]


ALLOCATE = """
import ctypes
from gossip_jax.runner.util import memory

def resident():
    return int(open("/proc/self/statm").read().split()[1]) * memory.resource.getpagesize()

memory.reuse_freed_blocks(2**27)
libc, block = ctypes.CDLL(None), ctypes.c_void_p()
for size in (2**24, 2**28):
    memory.trim()
    before = resident()
    libc.posix_memalign(ctypes.byref(block), ctypes.c_size_t(64), ctypes.c_size_t(size))
    ctypes.memset(block, 1, size)
    libc.free(block)
    print(round((resident() - before) / size))
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs glibc")
def test_a_freed_buffer_is_kept_for_the_next_step_unless_it_is_large(monkeypatch):
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    assert subprocess.check_output([sys.executable, "-c", ALLOCATE], text=True).split() == ["1", "0"]
