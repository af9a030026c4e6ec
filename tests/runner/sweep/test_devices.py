"""`--jobs` gives each process devices of its own. These are stand-ins for GPUs and TPUs."""

from types import SimpleNamespace

import jax
import pytest

from gossip_jax.runner.sweep.devices import Devices, Needs, Share, footprint
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.util import memory, xla
from tests.support.table_text import parse_table

FOURS = Needs(runs=20, devices=4)


@pytest.fixture(autouse=True)
def large_host(monkeypatch):
    monkeypatch.setattr(memory, "host_limit", lambda: 2**40)
    for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "TPU_VISIBLE_CHIPS"):
        monkeypatch.delenv(name, raising=False)


def values(shares, name):
    return [share.variables.get(name) for share in shares]


@pytest.mark.parametrize(
    ("gpus", "jobs", "needs", "visible"),
    [
        (8, "auto", FOURS, ["0,1,2,3", "4,5,6,7"]),
        (8, "auto", Needs(20, 8), [None]),
        (6, "auto", FOURS, [None]),
        (3, "auto", Needs(9, 1), ["0", "1", "2"]),
        (8, 3, FOURS, ["0,1", "2,3", "4,5"]),
        (8, 8, Needs(2, 4), ["0,1,2,3", "4,5,6,7"]),
        (8, 8, Needs(0, 1), [None]),
    ],
)
def test_gpus_are_divided_equally_among_no_more_jobs_than_runs(gpus, jobs, needs, visible):
    assert values(Devices("gpu", gpus).divide(jobs, needs), "CUDA_VISIBLE_DEVICES") == visible


@pytest.mark.parametrize("variable", ["CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"])
def test_jobs_get_only_the_gpus_that_the_command_may_use(variable, monkeypatch):
    monkeypatch.setenv(variable, "7,GPU-8932f937,2,0")
    shares = Devices("gpu", 4).divide(2, FOURS)
    assert values(shares, variable) == ["7,GPU-8932f937", "2,0"]
    assert shares[1].name == "GPUs 2,0"


@pytest.mark.parametrize(
    ("devices", "per_chip", "jobs", "chips", "bounds"),
    [
        (8, 2, "auto", ["0,1", "2,3"], "1,2,1"),
        (8, 1, "auto", ["0,1,2,3", "4,5,6,7"], "2,2,1"),
        (8, 2, 4, ["0", "1", "2", "3"], "1,1,1"),
        (6, 1, 2, ["0,1", "2,3"], "1,2,1"),
    ],
)
def test_a_tpu_job_gets_whole_chips_and_its_own_port(devices, per_chip, jobs, chips, bounds):
    shares = Devices("tpu", devices, per_chip).divide(jobs, FOURS)
    assert values(shares, "TPU_VISIBLE_CHIPS") == chips
    assert {*values(shares, "TPU_CHIPS_PER_PROCESS_BOUNDS")} == {bounds}
    assert len({*values(shares, "TPU_PROCESS_PORT")}) == len(chips)


@pytest.mark.parametrize("devices", [Devices("gpu", 4), Devices("tpu", 8, 2)])
def test_jobs_cannot_share_an_accelerator(devices):
    with pytest.raises(ValueError, match="--jobs must be 4 or less"):
        devices.divide(5, FOURS)


def test_cpu_jobs_follow_the_cores_and_the_memory(monkeypatch):
    monkeypatch.setattr(memory, "host_limit", lambda: 6 * 2**32)
    assert [Devices("cpu", cores).best_jobs(FOURS) for cores in (2, 16, 64)] == [1, 4, 6]
    assert Devices("cpu", 64).best_jobs(FOURS._replace(memory=10**10)) == 2
    assert Devices("gpu", 8).best_jobs(Needs(20, 1)) == 6
    assert [share.variables for share in Devices("cpu", 2).divide(4, FOURS)] == [{}] * 4


@pytest.mark.parametrize(
    ("own", "files", "cores"),
    [
        ("0::/pod/box", {"pod/box/cpu.max": "max 100000", "pod/cpu.max": "450000 100000"}, 4),
        ("0::/", {"cpu.max": "50000 100000"}, 1),
        ("3:cpu,cpuacct:/box", {"cpu/cpu.cfs_quota_us": 200000, "cpu/cpu.cfs_period_us": 100000}, 2),
        ("3:cpu,cpuacct:/", {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100000}, 64),
    ],
)
def test_a_container_has_the_cores_of_its_quota(own, files, cores, tmp_path, monkeypatch):
    for name, content in (files | {"own": own}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    monkeypatch.setattr(memory, "_CGROUPS", tmp_path)
    monkeypatch.setattr(memory, "_OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(xla, "cores", lambda: 64)
    assert Devices.of_jax() == Devices("cpu", cores)


@pytest.mark.slow
def test_a_run_is_sized_by_its_model_before_its_data_is_there(tmp_path):
    def size(model):
        text = (
            f'[rows]\nA = {{ dataset = "cifar10", model = "{model}", workers = 4, batch_size = 128 }}'
        )
        table = parse_table("t", text)
        options = SweepOptions(backend="vmap", download=True, data_dir=tmp_path)
        return footprint(options.runs(table, table.rows, [0]))

    # The thesis's run was measured at 9 GB.
    assert size("mlp") < 3e9 < 9e9 < size("resnet18_thesis") < 13e9
    assert not [*tmp_path.iterdir()]


def test_a_job_that_sees_other_devices_than_its_own_is_refused(monkeypatch):
    cores = [SimpleNamespace(id=i, coords=[i // 2, 0, 0]) for i in range(8)]
    monkeypatch.setattr(jax, "default_backend", lambda: "tpu")
    monkeypatch.setattr(jax, "local_devices", lambda: cores)
    Share(Devices("tpu", 8, 2), {}, "all").require_obeyed()
    with pytest.raises(ValueError, match="should have 4 TPU devices, but JAX finds 8 TPU devices"):
        Devices.of_jax().divide(2, FOURS)[0].require_obeyed()
