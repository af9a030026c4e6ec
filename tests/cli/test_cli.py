"""The command line: its output, and that bad input gives one message and loses no data."""

import contextlib
import errno
import fcntl
import functools
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import jax
import pytest
from jax.errors import JaxRuntimeError

from gossip_jax.cli import demo
from gossip_jax.runner.config.presets import DEFAULT_PROTOCOLS
from gossip_jax.runner.run.run import Run
from gossip_jax.runner.util.cli import make_console, reported, require_devices
from gossip_jax.runner.util.files import lock_directory

ROOT = Path(__file__).parents[2]
SMALL = ["--width", "8", "--epochs", "1", "--backend", "vmap"]


@pytest.fixture
def run_train(train_cli):
    """Like `train_cli`, with a small model and one epoch."""
    return functools.partial(train_cli, *SMALL)


def test_a_run_writes_its_settings_its_metrics_and_its_result(run_train, tmp_path):
    code, shown, _ = run_train("--out", "out dir/ü", "--epochs", "2", "--p", "0.5", "--seed", "3")
    assert code == 0
    out = tmp_path / "out dir" / "ü"
    assert sorted(path.name for path in out.iterdir()) == [
        ".lock",
        "checkpoints",
        "config.json",
        "metrics.jsonl",
        "result.json",
    ]

    config = json.loads((out / "config.json").read_text(encoding="utf-8"))
    assert (config["p"], config["seed"], config["alpha"], config["epochs"]) == (0.5, 3, 0.5, 2)
    assert {"jax", "optax", "flax", "numpy", "python", "gossip_jax"} <= set(config["versions"])
    assert config["devices"]

    epochs = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    assert [epoch["epoch"] for epoch in epochs] == [1, 2]
    for epoch in epochs:
        low, mean, high = (epoch[f"validation_accuracy_{name}"] for name in ("min", "mean", "max"))
        assert 0 <= low <= mean <= high <= 1
        assert epoch["training_loss"] > 0
        assert epoch["consensus_distance"] > 0

    result = json.loads((out / "result.json").read_text(encoding="utf-8"))["result"]
    assert result["updates"] == 18
    assert len(result["worker_accuracy"]) == 4
    assert result["rank0_accuracy"] == result["worker_accuracy"][0]
    assert result["bytes_sent_per_worker"] == epochs[-1]["bytes_sent_per_worker"] > 0
    assert result["exchanges"] == epochs[-1]["exchanges"] > 0
    assert result["updates_per_second"] > 0
    assert f"{result['rank0_accuracy']:.4f}" in shown
    assert "epoch 2/2" in shown
    assert "steps/s, validation accuracy " in shown
    assert shown.splitlines()[:3] == [
        "model: mlp on digits, scored by accuracy",
        "optimizer: sgd, learning rate 0.001, momentum 0.99",
        "protocol: elastic_gossip, peers uniform, p 0.5, period 1, alpha 0.5",
    ]


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a[/b]", "x[bold]y", "na\udcffme"])
def test_a_path_is_printed_verbatim(name, run_train, tmp_path):
    code, shown, _ = run_train("--out", name)
    assert code == 0
    assert f"see {name}".encode(errors="backslashreplace").decode() in shown
    assert (tmp_path / name / "result.json").exists()


@pytest.mark.slow
def test_a_diverged_run_is_reported(run_train, tmp_path):
    code, shown, _ = run_train("--learning-rate", "1e30", "--on-nan", "continue", "--out", "out")
    assert code == 0
    assert "worker 0 and 3 more are NaN or infinite since epoch 1" in shown
    assert "training diverged" in shown
    assert (
        json.loads((tmp_path / "out" / "result.json").read_text())["result"]["consensus_distance"]
        is None
    )


@pytest.mark.parametrize(
    ("arguments", "warns"),
    [
        (["--period", "9"], False),  # an epoch has 9 steps, so one of them may communicate
        (["--period", "10"], True),
        (["--period", "10", "--protocol", "elastic_averaging"], True),
        (["--period", "10", "--protocol", "post_local_sgd"], False),  # it begins with all_reduce
        (["--period", "10", "--protocol", "no_communication"], False),  # it has no period
        (["--period", "10", "--protocol", "all_reduce"], False),
    ],
)
@pytest.mark.slow
def test_a_period_longer_than_the_run_gives_one_warning(
    arguments, warns, shallow_mlp, run_train, monkeypatch
):
    monkeypatch.setattr(Run, "open", lambda *_: sys.exit(0))  # warnings come before the training
    code, shown, message = run_train("--out", "out", "--p", "1", *arguments)
    assert code == 0
    unused = [line for line in shown.splitlines() if line.startswith("warning: without an effect")]
    assert bool(unused) == ("--protocol" in arguments), "these have no use for --p"
    others = [line for line in (shown + message).splitlines() if line not in unused]
    warnings = [line for line in others if line.startswith("warning: ")]
    says = "warning: --period 10 exceeds the run's 9 steps: the workers will never communicate"
    assert warnings == ([says] if warns else [])


@pytest.mark.slow
def test_only_one_of_two_runs_can_use_the_same_directory(run_train, tmp_path):
    with lock_directory(tmp_path / "out"):
        code, _, message = run_train("--out", "out")
    assert code == 2
    assert "another process is writing to out" in message
    assert [path.name for path in (tmp_path / "out").iterdir()] == [".lock"]
    assert run_train("--out", "out")[0] == 0


def test_a_replacement_process_stops_waiting_for_the_lock_after_a_timeout(tmp_path):
    """A frozen process still holds its lock."""
    with lock_directory(tmp_path), lock_directory(tmp_path, patience=0.3) as is_alone:
        assert not is_alone


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.ENOLCK, errno.EIO])
def test_a_file_system_without_locks_is_usable(number, tmp_path, monkeypatch):
    def flock(*_: Any) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(fcntl, "flock", flock)
    fails = pytest.raises(OSError, match=r"\.lock cannot be locked: Input/output error")
    with fails if number == errno.EIO else contextlib.nullcontext(), lock_directory(tmp_path):
        pass


@pytest.mark.slow
def test_without_a_name_the_results_go_to_a_new_directory(run_train, tmp_path):
    assert run_train()[0] == 0
    (out,) = (tmp_path / "runs").iterdir()
    assert out.name.startswith("digits-elastic_gossip-")
    assert (out / "result.json").exists()


BAD_INPUT = {
    "no worker": (["--workers", "0"], ["--workers", "1 or more", "got 0"]),
    "half a worker": (["--workers", "2.5"], ["--workers"]),
    "p above 1": (["--p", "1.5"], ["--p", "[0, 1]", "1.5"]),
    "p below 0": (["--p", "-0.1"], ["--p", "[0, 1]", "-0.1"]),
    "p not a number": (["--p", "nan"], ["--p", "[0, 1]", "nan"]),
    "alpha 0": (["--alpha", "0"], ["--alpha", "(0, 1]", "0"]),
    "alpha above 1": (["--alpha", "1.01"], ["--alpha", "(0, 1]", "1.01"]),
    "period 0": (["--period", "0"], ["--period", "1 or more", "got 0"]),
    "period beyond 31 bits": (["--period", "3000000000"], ["--period", "2^31"]),
    "no epoch": (["--epochs", "0"], ["--epochs", "1 or more"]),
    "no width": (["--width", "-8"], ["--width", "1 or more", "-8"]),
    "learning rate below 0": (["--learning-rate", "-1"], ["--learning-rate", "positive", "-1"]),
    "infinite learning rate": (["--learning-rate", "inf"], ["--learning-rate", "finite"]),
    "momentum 1": (["--momentum", "1"], ["--momentum", "[0, 1)"]),
    "negative seed": (["--seed", "-1"], ["--seed", "-1"]),
    "batch not divisible": (["--batch-size", "130"], ["--batch-size", "--workers", "130", "4"]),
    "too wide": (["--width", "1000000000"], ["--width", "at most 65536"]),
    "too many workers": (["--workers", "10000"], ["--workers", "at most 1024"]),
    "too large for the memory": (["--width", "65536", "--workers", "128"], ["out of memory", "GB"]),
    "micro-batches": (["--accumulate", "5"], ["--accumulate", "divisor"]),
    "interval without steps": (["--eval-every", "5"], ["--eval-every", "--steps"]),
    "a URL": (["--profile", "gs://bucket/trace"], ["--profile", "gs:"]),
    "batch too large": (["--batch-size", "4000"], ["--batch-size", "4000", "1200"]),
    "too much validation": (["--validation-examples", "1437"], ["1 to 1436", "1437"]),
    "unknown dataset": (["--dataset", "imagenet"], ["digits", "mnist", "cifar10"]),
    "unknown protocol": (["--protocol", "gossip"], ["elastic_gossip", "all_reduce"]),
    "unknown backend": (["--backend", "tpu"], ["pmap", "vmap", "shard_map"]),
    "unknown flag": (["--gossip"], ["--gossip"]),
    "one-way graph": (["--peers", "graph", "--graph", "exponential"], ["exponential(4) is directed"]),
    "several routes for pull": (
        ["--protocol", "gossiping_sgd", "--peers", "graph"],
        ["schedule random_turn"],
    ),
    "too few devices": (
        ["--workers", "12", "--batch-size", "12", "--backend", "pmap"],
        ["12 workers", "8 cpu", "jax_num_cpu_devices", "backend auto"],
    ),
    "a profile where none can be": (
        ["--profile", "/dev/null/here"],
        ["--profile /dev/null/here cannot be made: Not a directory"],
    ),
    "unprepared data": (
        ["--dataset", "mnist", "--data-dir", "nowhere"],
        ["mnist", "nowhere", "tfds build", "--data-dir"],
    ),
}


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("arguments", "words"), BAD_INPUT.values(), ids=BAD_INPUT.keys())
def test_bad_input_ends_in_a_message_and_writes_nothing(arguments, words, run_train, tmp_path):
    code, shown, message = run_train("--out", "out", *arguments)
    assert code == 2
    for word in words:
        assert word in message
    assert "Traceback" not in shown + message
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_directory_that_holds_another_run_is_left_alone(run_train, tmp_path):
    assert run_train("--out", "out")[0] == 0
    before = contents(tmp_path / "out")
    code, _, message = run_train("--out", "out")
    assert code == 2
    assert "out holds another run" in message
    assert contents(tmp_path / "out") == before


def test_a_directory_that_holds_other_files_is_left_alone(run_train, tmp_path):
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "thesis.tex").write_text("all of it")
    code, _, message = run_train("--out", "out")
    assert code == 2
    assert "out holds other files" in message
    assert [path.name for path in (tmp_path / "out").iterdir()] == ["thesis.tex"]


@pytest.mark.slow_but_one
@pytest.mark.parametrize("out", ["file", "file/below", "/proc/gossip_jax"])
def test_an_unwritable_output_path_is_named(out, run_train, tmp_path):
    (tmp_path / "file").write_text("content")
    code, shown, message = run_train("--out", out)
    assert code == 2
    assert f"--out {out} cannot be used" in message
    assert "reading" not in shown or out.startswith("/proc")  # detected only by trying
    assert (tmp_path / "file").read_text() == "content"


@pytest.mark.parametrize(
    "error", [MemoryError(), JaxRuntimeError("RESOURCE_EXHAUSTED: Failed to allocate request for 8GiB")]
)
def test_a_failed_allocation_ends_in_a_message(error, capsys):
    with pytest.raises(SystemExit), reported():
        raise error
    assert capsys.readouterr().err.startswith("error: out of memory: use a smaller model")


def test_missing_devices_end_in_a_message(monkeypatch, capsys):
    def devices():
        raise AssertionError  # as with JAX_PLATFORMS=cuda and no GPU

    monkeypatch.setattr(jax, "devices", devices)
    monkeypatch.setenv("JAX_PLATFORMS", "cuda")
    with pytest.raises(SystemExit), reported(ValueError):
        require_devices()
    assert capsys.readouterr().err.startswith("error: JAX finds no device of JAX_PLATFORMS=cuda: ")


def test_a_device_fault_is_not_reported_as_out_of_memory():
    """It must propagate, so that a multi-process run restarts from the last checkpoint."""
    error = JaxRuntimeError("INTERNAL: CUDA_ERROR_ILLEGAL_ADDRESS: an illegal memory access")
    with pytest.raises(JaxRuntimeError), reported():
        raise error


@pytest.mark.slow
def test_as_many_cpu_devices_are_created_as_the_backend_needs(tmp_path):
    environment = {name: value for name, value in os.environ.items() if name != "JAX_NUM_CPU_DEVICES"}
    arguments = [sys.executable, "-m", "gossip_jax", "train", *SMALL, "--backend", "pmap"]
    arguments += ["--workers", "3", "--batch-size", "30", "--out", str(tmp_path / "o")]
    done = subprocess.run(
        arguments, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stderr
    config = json.loads((tmp_path / "o" / "config.json").read_text())
    assert config["placement"] == "pmap"
    assert len(config["devices"]) == 3


@pytest.mark.slow
def test_the_demo_compares_the_usual_protocols(shallow_mlp, monkeypatch, capsys, tmp_path):
    monkeypatch.setattr(sys, "argv", ["demo", "--epochs", "1", "--out", str(tmp_path / "demo")])
    demo.main()
    shown = capsys.readouterr().out
    for protocol in DEFAULT_PROTOCOLS:
        assert (tmp_path / "demo" / protocol / "result.json").exists()
        assert f"\n{protocol} " in shown  # a line of the table
    assert (tmp_path / "demo" / "accuracy.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_the_demo_shows_what_the_thesis_claims(optimised, monkeypatch, capsys, tmp_path):
    """Gossip comes near All-reduce with a few percent of its bytes; training alone stays below."""
    names = ["all_reduce", "elastic_gossip", "gossiping_sgd", "no_communication"]
    monkeypatch.setattr(sys, "argv", ["demo", "--out", str(tmp_path / "demo"), "--protocols", *names])
    demo.main()
    result = {
        protocol: json.loads((tmp_path / "demo" / protocol / "result.json").read_text())["result"]
        for protocol in names
    }
    accuracy = {protocol: sum(r["worker_accuracy"]) / 4 for protocol, r in result.items()}
    # The demo's results are 0.954 (All-reduce), 0.948 and 0.939 (gossip), 0.884 (alone); of 4 x 360
    # test images the standard error is 0.005, and the bounds leave three of it.
    for protocol in ("elastic_gossip", "gossiping_sgd"):
        assert accuracy[protocol] > accuracy["all_reduce"] - 0.02
        assert result[protocol]["share_of_all_reduce_bytes"] < 0.06
    assert accuracy["no_communication"] < accuracy["elastic_gossip"] - 0.03
    everyone, *gossip, alone = (f"{accuracy[name]:.3f}" for name in names)
    conclusion = f"{max(gossip)}, against {everyone} with All-reduce and {alone} without communication."
    assert conclusion in " ".join(capsys.readouterr().out.split())


@pytest.mark.slow
def test_mnist_with_the_thesis_settings_reaches_its_accuracy(shared, tmp_path):
    """After one epoch, near the author's 0.923."""
    arguments = ["--dataset", "mnist", "--data-dir", str(shared / "data" / "tfds"), "--epochs", "1"]
    arguments += ["--checkpoint-every", "0", "--out", str(tmp_path / "run")]
    subprocess.run(
        [sys.executable, "-m", "gossip_jax", "train", *arguments],
        cwd=ROOT,
        env=os.environ | {"XLA_FLAGS": ""},  # the tests' flags halve the training speed
        check=True,
        timeout=900,
    )
    result = json.loads((tmp_path / "run" / "result.json").read_text())["result"]
    assert result["rank0_accuracy"] == pytest.approx(0.923, abs=0.015)


def test_a_command_continues_after_a_broken_pipe(monkeypatch):
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "w") as gone:
        monkeypatch.setattr(sys, "stdout", gone)
        console = make_console()
        for text in ("first", "second"):
            console.print(text)


def test_a_command_continues_with_closed_output(monkeypatch):
    monkeypatch.setattr(sys, "stdout", None)
    make_console().print("lost")
    sys.stdout.close()
