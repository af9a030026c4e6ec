"""Several processes whose default backend is not the CPU. No test needs a real accelerator."""

import contextlib
from types import SimpleNamespace

import jax
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax.cli import doctor
from gossip_jax.cluster import discovery, runtime, transport
from gossip_jax.cluster.reachability import Reachability
from gossip_jax.runner.doctor import agreement, timing
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.devices.process_group import SINGLE_PROCESS
from gossip_jax.runner.util.address import free_port
from tests.cluster.test_distributed_runs import Run, script
from tests.support import accelerator
from tests.support.commands import PATIENCE


def train_beside_accelerator(faults, arguments):
    """Trains, and prints how gloo is prepared."""
    accelerator.install()
    compile_warm_up, require_peers = transport.compile_warm_up, Reachability.require_peers

    def check(self, is_gloo):
        print(f"checks gloo: {is_gloo}")
        require_peers(self, is_gloo)

    def connect(devices, has_pairs):
        print(f"connects the CPUs: {devices == jax.devices('cpu') != jax.devices()}")
        print(f"connects pairs: {has_pairs}")
        return compile_warm_up(devices, has_pairs)

    transport.compile_warm_up, Reachability.require_peers = connect, check
    script(faults, arguments)


@pytest.mark.slow
@pytest.mark.usefixtures("shallow_mlp")
def test_overlap_beside_accelerators_gives_the_replicas_of_one_process(fork, train_cli, tmp_path):
    """With unequal shares, the result changes if the exchange has the workers in another order."""
    flags = "--workers 2 --width 8 --epochs 2 --learning-rate 0.05 --protocol diloco --period 4"
    flags += " --overlap 1 --shares 4 1"
    code, _, message = train_cli(*flags.split(), "--out", tmp_path / "one")
    assert code == 0, message
    run = Run(lambda _, *given: fork(train_beside_accelerator, *given), flags, tmp_path / "two", {}, {})
    run.finish(0, 0)
    for worker, process in enumerate(run):
        process.expect("(?s)checks gloo: True.*connects the CPUs: True.*connects pairs: False")
        models = (runner.load_model(tmp_path / name, worker=worker) for name in ("two", "one"))
        jax.tree.map(lambda *pair: np.testing.assert_allclose(*pair, atol=1e-5), *models)


def doctor_beside_accelerator(arguments):
    accelerator.install()
    agreement.PROTOCOLS, agreement.KERNELS, timing._LARGEST = [], [], 1 << 10
    doctor.main(arguments)


@pytest.mark.slow
def test_doctor_also_times_the_link_that_overlap_uses(fork):
    flags = f"--coordinator localhost:{free_port()} --num-processes 2 --peer-timeout {PATIENCE}".split()
    for process in [fork(doctor_beside_accelerator, [*flags, "--process-id", i]) for i in "01"]:
        assert process.wait() == 0, process.output
        process.expect(r"(?s)link: .* Mbit/s.*link of --overlap.* Mbit/s.*--period \d+")


def test_a_single_process_overlaps_without_a_cpu_backend(monkeypatch):
    placement = gj.place(2, "vmap")
    monkeypatch.setattr(jax, "devices", lambda platform: pytest.fail(f"it asked for {platform}"))
    assert layout.placement_for_exchanges(placement, SINGLE_PROCESS) is placement


@pytest.mark.parametrize(
    ("platform", "kinds", "shards_autotuning", "is_safe"),
    [
        ("cpu", ["cpu"], "true", True),
        ("tpu", ["v5e"], "true", True),
        ("gpu", ["T4", "T4"], "false", True),
        ("gpu", ["T4", "T4"], "true", False),
        ("gpu", ["T4", "H100"], "false", False),
    ],
)
def test_the_cache_is_off_only_if_a_program_could_hang_or_be_for_another_gpu(
    platform, kinds, shards_autotuning, is_safe, monkeypatch
):
    monkeypatch.setenv("XLA_FLAGS", f"--xla_gpu_shard_autotuning={shards_autotuning}")
    monkeypatch.setenv("GOSSIP_JAX_SECRET", "as on separate machines")
    assert runtime.is_compilation_cache_safe(platform, kinds) == is_safe


def test_on_a_tpu_pod_all_connect_to_the_host_of_process_0(monkeypatch):
    index_of_host, store, found = (2, 0, 3, 1), {}, {}
    client = SimpleNamespace(
        key_value_set=store.setdefault, blocking_key_value_get=lambda key, _: store[key]
    )
    state = SimpleNamespace(num_processes=4, client=client)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setattr("jax.distributed.shutdown", lambda: None)
    monkeypatch.setattr("jax._src.distributed.global_state", state)
    monkeypatch.setattr("jax.default_backend", lambda: "tpu")
    monkeypatch.setattr("jax.process_index", lambda: index_of_host[state.process_id])
    monkeypatch.setattr("socket.gethostname", lambda: f"host-{state.process_id}")
    monkeypatch.setattr(discovery.plugins, "installed", lambda: ["libtpu"])
    for host in [0, 1, 2, 3] * 2:
        state.process_id = host
        with contextlib.suppress(KeyError):  # the first pass fills the store
            found[host] = discovery._agree(1, uses_gpu=False)
    assert tuple(found[host].process_id for host in range(4)) == index_of_host
    assert {one.coordinator.partition(":")[0] for one in found.values()} == {"host-1"}
