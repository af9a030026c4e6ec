"""The start of a run: its devices, `--workers auto`, a plugin that fails, and the memory check."""

import functools
import json
import os
import re
import subprocess
import sys
from types import SimpleNamespace

import jax
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax import cli
from gossip_jax.cli import finetune, train
from gossip_jax.cluster import discovery, hardware, rendezvous, transport
from gossip_jax.cluster.messages import Inventory, Report
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.trainer.devices import capacity, layout
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.cli import reported
from tests.support.commands import ENVIRONMENT, PATIENCE, ROOT


@pytest.mark.parametrize(
    ("place", "says"),
    [
        (lambda: gj.place(8), "8 workers, 1 on each device"),
        (lambda: gj.place(16), "16 workers, 2 on each device"),
        (lambda: gj.place(3, "vmap"), "3 workers on one device"),
        (lambda: layout.place_sharded(2, 4), "2 workers, each sharded over 4 devices"),
    ],
)
def test_a_line_says_how_the_workers_lie_on_the_devices(place, says):
    assert layout.describe(place()) == f"devices: 8 x cpu; {says}"


def test_idle_accelerators_are_named(monkeypatch):
    placement = gj.place(2, devices=jax.devices()[:2])
    gpus = [SimpleNamespace(platform="gpu", device_kind="L4", process_index=i // 4) for i in range(8)]
    monkeypatch.setattr(jax, "devices", lambda: gpus)
    assert layout.describe(placement) == (
        "devices: 8 x L4 in 2 processes; 2 workers, 1 on each device; 6 idle (see --workers auto)"
    )


def with_devices(monkeypatch, answer: str) -> None:
    platform, count = answer.split()
    monkeypatch.setattr(hardware, "probe", lambda: hardware.Hardware(platform, int(count)))

    def ask(_, own):
        return Inventory(
            [Report(process, own.topic, own.value, own.sender) for process in range(4)], None
        )

    monkeypatch.setattr(rendezvous, "_ask", ask)


def configured(flags):
    options = train.parse(flags.split())
    count = functools.partial(train.count_workers, options.processes)
    return train.frontend.with_workers(options.run, count)


SEVERAL = "--coordinator localhost:1 --num-processes 3 --process-id 0"


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("flags", "devices", "workers"),
    [
        ("--workers auto", "gpu 8", 8),
        ("--workers=auto --devices_per_worker 2", "gpu 8", 4),
        ("--workers auto --devices-per-worker 2", "gpu 2", 1),
        ("--workers auto --workers-per-process 4 1", "gpu 2", 5),
        ("--workers auto", "cpu 1", 2),
        (f"--workers auto {SEVERAL}", "cpu 1", 3),
        (f"--workers auto {SEVERAL}", "gpu 8", 6),
        ("--workers auto --workers 16", "gpu 8", 16),
        ("--backend auto --num-processes None", "gpu 8", 4),
    ],
)
def test_auto_is_a_worker_for_each_device(flags, devices, workers, monkeypatch):
    with_devices(monkeypatch, devices)
    monkeypatch.setenv("JAX_LOCAL_DEVICE_IDS", "2,3")  # only several processes read it
    assert configured(flags).training.workers == workers


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("flags", "size"),
    [("", 129), ("--batch-size 128", 128), ("--batch_size=128", 128), ("--resume run", 128)],
)
def test_auto_rounds_up_only_the_default_batch_size_of_a_new_run(flags, size, monkeypatch, capsys):
    monkeypatch.setattr(hardware, "probe", lambda: ("gpu", 3))
    monkeypatch.setattr(train.resume, "stored_config", lambda _: Config(workers=3))
    config = configured(f"--workers auto {flags}")
    assert (config["workers"], config["batch_size"]) == (3, size)
    assert ("rounded up to 129" in capsys.readouterr().out) == (size == 129)


def test_auto_counts_the_processes_of_a_cluster(monkeypatch):
    with_devices(monkeypatch, "tpu 4")
    detected = ProcessOptions("node0:7000", 4, 1, on_lost="stop")
    monkeypatch.setattr(discovery, "resolve", lambda _: detected)
    calls = []
    prepare = SimpleNamespace(new_run=lambda options, _: Config(training=options.training))
    monkeypatch.setattr("gossip_jax.finetune.prepare", prepare, raising=False)
    monkeypatch.setattr(finetune.extras, "require", lambda *_: None)
    monkeypatch.setattr(memory, "reuse_freed_blocks", lambda _: None)

    def run(config, processes, is_scheduled, largest_kept):
        calls.append((config.training.workers, processes, is_scheduled))

    monkeypatch.setattr(train, "run", run)
    finetune.main(["--workers", "auto", "--coordinator", "auto", "a/model"])
    # The process ID was not typed, so the command that resumes the run must not name it.
    assert calls == [(16, detected, True)]


@pytest.mark.parametrize(
    ("flags", "says"),
    [("--ray auto", "give a number"), ("--devices-per-worker x", "--devices-per-worker")],
)
def test_auto_with_bad_input_ends_in_a_message(flags, says, called):
    code, _, message = called(cli.main, "train", "--workers", "auto", *flags.split())
    assert code == 2
    assert says in message


@pytest.mark.slow
def test_auto_is_stored_as_a_number_and_a_resumed_run_keeps_it(
    train_cli, called, monkeypatch, tmp_path
):
    flags = ["train", "--workers", "auto", "--width", "8"]
    with_devices(monkeypatch, "cpu 8")
    assert called(cli.main, *flags, "--epochs", "1", "--out", "run")[0] == 0
    assert re.search(
        r'"workers": 8\b', json.dumps(json.loads((tmp_path / "run/config.json").read_text()))
    )
    with_devices(monkeypatch, "cpu 2")
    assert called(cli.main, *flags, "--epochs", "2", "--resume", "run")[0] == 0


START = """
from gossip_jax import cli
from gossip_jax.runner.util.cli import reported, require_devices
cli.start_up()
with reported(ValueError):
    require_devices(), require_devices()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("platforms", "code", "says"),
    [
        ("", 0, r"warning: JAX runs on the CPU: .* broken is installed, .*\n"),
        ("cpu", 0, ""),
        ("broken", 2, "error: JAX finds no device of JAX_PLATFORMS=broken: .*\n"),
    ],
)
def test_a_plugin_that_fails_is_named_after_its_own_error(platforms, code, says, tmp_path):
    (tmp_path / "jax_plugins").mkdir()
    (tmp_path / "jax_plugins/broken.py").write_text("def initialize(): raise SystemError('no driver')")
    own = {"JAX_PLATFORMS": platforms, "PYTHONPATH": f"{ROOT}:{tmp_path}", "TPU_SKIP_MDS_QUERY": "1"}
    done = subprocess.run(
        [sys.executable, "-c", START],
        env=ENVIRONMENT | own,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert done.returncode == code
    assert "SystemError: no driver\n" in done.stderr  # from JAX
    assert re.fullmatch(says, done.stdout + done.stderr.rpartition("no driver\n")[2])


def check_memory(config: Config, held: int, temporary: int, placement: gj.Placement) -> None:
    """Checks a program with these bytes on each device, and 100 bytes of parameters."""
    state = SimpleNamespace(params=jax.ShapeDtypeStruct((len(placement.devices), 25), "float32"))
    with reported():
        capacity.require_steps_fit(capacity.Memory(held, temporary), state, placement, resolve(config))


@pytest.mark.parametrize(
    ("platform", "settings", "held", "temporary", "says"),
    [
        ("gpu", {}, 1000, 9000, None),
        ("cpu", {}, 1000, 4000, None),
        ("cpu", {}, 1000, 9000, "needs 20.0 kB, .* 10.0 kB are available; use --accumulate 3,"),
        ("gpu", {}, 1000, 40_000, "on a device; use --accumulate 6,"),
        ("gpu", {"accumulate": 2}, 1000, 16_000, "use --accumulate 4,"),
        ("gpu", {}, 15_000, 1000, "--accumulate 12 is not enough: .* --devices-per-worker 2"),
        ("cpu", {}, 15_000, 100, "; use a smaller model or fewer --workers"),
    ],
)
def test_the_memory_check_names_the_flag_that_helps(
    platform, settings, held, temporary, says, monkeypatch, capsys
):
    monkeypatch.setattr(memory, "physical", lambda: 10_000)
    monkeypatch.setenv("XLA_CLIENT_MEM_FRACTION", ".8")  # so that the limit is that of the pool
    device = SimpleNamespace(
        platform=platform, process_index=0, memory_stats=lambda: {"bytes_limit": 10_000}
    )
    placement = gj.Placement(2, "pmap", "workers", (device, device))
    config = Config(workers=2, batch_size=24, **settings)
    if says is None:
        check_memory(config, held, temporary, placement)
        return
    with pytest.raises(SystemExit, match="2"):
        check_memory(config, held, temporary, placement)
    assert re.match(f"error: out of memory: .*{says}", capsys.readouterr().err)


@pytest.mark.slow
def test_a_run_that_does_not_fit_starts_with_the_flag_that_its_message_names(train_cli, monkeypatch):
    monkeypatch.setattr(memory, "host_limit", lambda: 6_000_000)
    flags = "--workers 2 --backend vmap --width 128 --batch-size 1024 --epochs 1 --out run"
    code, _, message = train_cli(*flags.split())
    assert code == 2
    (remedy,) = re.findall(r"error: out of memory: .*; use (--accumulate \d+)", message)
    code, shown, message = train_cli(*flags.split(), *remedy.split())
    assert code == 0, message
    assert "devices: 8 x cpu; 2 workers on one device" in shown


def test_frozen_parameters_must_fit_unless_the_allocator_has_no_limit(monkeypatch):
    monkeypatch.setenv("XLA_CLIENT_MEM_FRACTION", "0.75")  # so that all of the limit is available

    def check(limit):
        gpu = SimpleNamespace(
            platform="gpu", process_index=0, memory_stats=lambda: {"bytes_limit": limit}
        )
        capacity.require_frozen_fit(
            [np.zeros(100, "u1"), 1], gj.Placement(2, "vmap", "workers", (gpu,))
        )

    check(0)
    check(100)
    with pytest.raises(ValueError, match="out of memory: the frozen parameters need"):
        check(99)


@pytest.mark.parametrize(
    ("line", "left_to_us"),
    [
        ("NCCL_SOCKET_IFNAME=ib0", []),
        ("NCCL_SOCKET_FAMILY=AF_INET6", ["=eno1"]),
        ("#NCCL_SOCKET_IFNAME=ib0", ["=eno1", "AF_INET"]),
    ],
)
def test_what_nccl_conf_sets_is_not_overridden(line, left_to_us, monkeypatch, tmp_path):
    (tmp_path / ".nccl.conf").write_text(f"{line}\n")
    monkeypatch.setattr(transport, "interface_of", lambda host: "eno1")
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path)})
    transport.configure_nccl("192.0.2.1")
    assert [value for name, value in os.environ.items() if name.startswith("NCCL")] == left_to_us


@pytest.mark.parametrize(("answer", "expected"), [("gpu 1", True), ("cpu 1", False)])
def test_a_plugin_without_a_gpu_counts_as_none(answer, expected, monkeypatch):
    with_devices(monkeypatch, answer)
    monkeypatch.setattr(hardware.plugins, "installed", lambda: ["xla_cuda12"])
    config = SimpleNamespace(values={"jax_platforms": None})
    monkeypatch.setattr(hardware, "jax", SimpleNamespace(config=config))
    assert hardware.uses_gpu() is expected
