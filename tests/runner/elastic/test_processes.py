"""Runs that are divided among processes: the result of one, also where a process is lost."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from gossip_jax.runner.elastic.supervisor import PEER_LOST, free_port
from tests.support.commands import PATIENCE, ROOT, wait_for
from tests.support.hlo import NOT_OPTIMIZED, OLDER_EMITTERS
from tools.repeat_faults import far_from_isolated

ENVIRONMENT = os.environ | {"JAX_PLATFORMS": "cpu", "XLA_FLAGS": f"{NOT_OPTIMIZED} {OLDER_EMITTERS}"}
ENVIRONMENT.pop("JAX_NUM_CPU_DEVICES", None)


def command(module: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", f"experiments.{module}", *arguments]


@pytest.fixture
def train(train_cli) -> Callable[..., None]:
    """In this one process's way, on as many devices as there are workers."""

    def run(*arguments: str) -> None:
        code, _, message = train_cli("--backend", "pmap", *arguments)
        assert code == 0, message

    return run


def launch(processes: int, *arguments: str) -> tuple[int, str]:
    """Exit code, and all that was said."""
    done = subprocess.run(
        command("launch", "--processes", str(processes), "--", *arguments),
        cwd=ROOT,
        env=ENVIRONMENT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    return done.returncode, done.stdout


def figures(out: Path) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """The result and the metrics, but for what is measured in seconds."""
    result = json.loads((out / "result.json").read_text())["result"]
    metrics = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    for one in (result, *metrics):
        one.pop("seconds", None)
        one.pop("updates_per_second", None)
    return result, metrics


def assert_alike(ours: Any, want: Any) -> None:
    """Counts are equal, and figures of replicas to 1e-5: they are sums in another order. What is below
    1e-8 is rounding."""
    assert len(ours[1]) == len(want[1])
    for one, other in zip([ours[0], *ours[1]], [want[0], *want[1]], strict=True):
        assert one.keys() == other.keys()
        for name, figure in other.items():
            assert one[name] == pytest.approx(figure, rel=1e-5, abs=1e-8), name


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["2", "4"])
def test_a_run_of_two_processes_is_that_of_one(workers, train, tmp_path):
    """Also where each has several workers, which are then together on its device."""
    settings = ["--workers", workers, "--width", "16", "--epochs", "2", "--p", "0.5"]
    code, said = launch(2, *settings, "--out", str(tmp_path / "two"))
    assert code == 0, said
    assert "[0] 18 updates" in said
    assert "[1] 18 updates" not in said
    train(*settings, "--out", str(tmp_path / "one"))
    assert_alike(figures(tmp_path / "two"), figures(tmp_path / "one"))
    assert sorted(path.name for path in (tmp_path / "two").iterdir()) == sorted(
        path.name for path in (tmp_path / "one").iterdir()
    )


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--workers", "2", "--backend", "vmap"], "vmap runs all workers on one device"),
        pytest.param(
            ["--workers", "4", "--backend", "pmap"],
            "pmap puts one worker on each device",
            marks=pytest.mark.slow,
        ),
    ],
)
@pytest.mark.slow
def test_what_processes_cannot_do_is_said_and_leaves_no_directory(arguments, says, tmp_path):
    code, said = launch(2, *arguments, "--out", str(tmp_path / "out"))
    assert code == 2
    assert says in said
    assert says in said.splitlines()[-1] or said.endswith("failed, as it says above\n")
    assert "Traceback" not in said
    assert not (tmp_path / "out").exists()


CLUSTERS = ("SLURM", "OMPI", "KUBERNETES", "TPU", "JAX", "MEGASCALE", "CLOUD_TPU")


def test_outside_a_cluster_auto_says_that_there_is_none_and_what_to_give_instead(tmp_path):
    here = {name: value for name, value in os.environ.items() if not name.startswith(CLUSTERS)}
    done = subprocess.run(
        command("train", "--coordinator", "auto", "--out", str(tmp_path / "out")),
        cwd=ROOT,
        env=here | {"JAX_PLATFORMS": "cpu"},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert done.returncode == 2
    (said,) = done.stderr.splitlines()
    assert said.startswith("error: train: --coordinator auto found no cluster here")
    assert said.endswith(
        "give --coordinator HOST:PORT of process 0, with --num-processes and --process-id"
    )
    assert not (tmp_path / "out").exists()


def processes_of(number: int, out: Path) -> list[int]:
    """The PIDs of one of the processes that train into a directory: of its keeper, then of what that
    began."""
    found = []
    for entry in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            arguments = entry.read_bytes().decode(errors="replace").split("\0")
        except OSError:  # it has just ended
            continue
        if str(out) in arguments and arguments[-3:-1] == ["--process-id", str(number)]:
            found.append(int(entry.parent.name))
    return sorted(found)


def has_checkpoint(out: Path) -> bool:
    """Whether there is a whole one, of whichever epoch: only the last two and the best are kept."""
    return any(path.name.isdecimal() for path in (out / "checkpoints").glob("*"))


def start(processes: int, settings: list[str], out: Path) -> "subprocess.Popen[str]":
    return subprocess.Popen(
        command("launch", "--processes", str(processes), "--", *settings, "--out", str(out)),
        cwd=ROOT,
        env=ENVIRONMENT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def launch_and_signal(
    processes: int, settings: list[str], out: Path, number: int, signal_number: int, which: int = 0
) -> tuple[int, str, int]:
    """Signals one of the processes once there is a checkpoint: exit code, what was said, its PID.

    `which` is 0 for its keeper, and -1 for the program.
    """
    launched = start(processes, settings, out)
    try:
        wait_for(lambda: has_checkpoint(out))
        victim = processes_of(number, out)[which]
        os.kill(victim, signal_number)
        said, _ = launched.communicate(timeout=PATIENCE)
    finally:
        launched.terminate()
    return launched.returncode, said, victim


FOUR = ["--workers", "4", "--width", "16", "--epochs", "60", "--validate-every", "5", "--p", "0.2"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("victim", "signal_number"),
    [(0, signal.SIGKILL), (2, signal.SIGSTOP), (3, signal.SIGKILL)],
)
def test_the_others_train_on_without_a_process_that_is_lost(victim, signal_number, tmp_path):
    """As where its worker is isolated from that update on; the first process is no exception."""
    out = tmp_path / "four"
    code, said, pid = launch_and_signal(4, FOUR, out, victim, signal_number)
    assert code == 0, said
    assert f"PID {pid}) is lost: " in said
    assert "3 of 4 processes go on from epoch" in said
    content = json.loads((out / "result.json").read_text())
    assert list(content["provenance"][-1]["lost"]) == [str(victim)]
    assert content["result"]["worker_accuracy"].index(None) == victim
    assert far_from_isolated(out) < 1e-6


@pytest.mark.slow
def test_where_only_the_program_of_a_process_dies_nothing_is_lost(train, tmp_path):
    out = tmp_path / "four"
    code, said, _ = launch_and_signal(4, FOUR, out, 1, signal.SIGKILL, which=-1)
    assert code == 0, said
    assert "was ended by SIGKILL; all 4 processes go on from epoch" in said
    train(*FOUR, "--out", str(tmp_path / "one"))
    assert_alike(figures(out), figures(tmp_path / "one"))


@pytest.mark.slow
def test_a_process_may_come_late_and_once_more(tmp_path):
    out, place = tmp_path / "two", ["--coordinator", f"localhost:{free_port()}", "--num-processes", "2"]
    place += ["--min-processes", "1", "--peer-timeout", "10"]
    settings = ["--workers", "2", "--width", "16", "--epochs", "1000", "--validate-every", "10"]
    settings += ["--p", "0.2", "--out", str(out)]

    def prepare(number: int) -> "subprocess.Popen[str]":
        """To import takes as long as hundreds of epochs: `begin` has it go on from there."""
        held = "from gossip_jax.cli import train; print('imported', flush=True); input(); train.main()"
        return subprocess.Popen(
            [sys.executable, "-c", held, *settings, *place, "--process-id", str(number)],
            cwd=ROOT,
            env=ENVIRONMENT | {"XLA_FLAGS": ""},  # it trains for longer than it compiles
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def begin(prepared: "subprocess.Popen[str]") -> None:
        assert prepared.stdin is not None
        prepared.stdin.write("\n")
        prepared.stdin.flush()

    def are_both_there() -> bool:
        return len(json.loads((out / "config.json").read_text())["resumed"]) == 1

    first, second, again = prepared = [prepare(number) for number in (0, 1, 1)]
    try:
        for process in prepared:
            assert process.stdout is not None
            assert process.stdout.readline() == "imported\n"
        begin(first)
        wait_for((out / "config.json").exists)  # written before the first epoch
        begin(second)
        wait_for(are_both_there)
        second.kill()
        assert first.stdout is not None
        assert any("process 0 goes on from epoch" in line for line in first.stdout)  # reads up to there
        begin(again)
        said = [process.communicate(timeout=PATIENCE)[0] for process in (first, again)]
    finally:
        for process in prepared:
            process.kill()
            process.communicate()
    assert [process.returncode for process in (first, again)] == [0, 0], said
    content = json.loads((out / "result.json").read_text())
    assert [len(begun.get("lost", {})) for begun in content["provenance"]] == [1, 0, 1, 0]
    assert None not in content["result"]["worker_accuracy"]


@pytest.mark.slow
def test_who_turned_nan_is_found_also_without_a_file_system_that_processes_share(tmp_path):
    """Only the first has checkpoints to go back to."""
    settings = "--dataset quadratic --workers 2 --batch-size 1024 --learning-rate 8 --momentum 0"
    settings += f" --epochs 60 --checkpoint-every 5 --out run --coordinator localhost:{free_port()}"
    started = []
    for number in ("0", "1"):
        (tmp_path / number).mkdir()
        started.append(
            subprocess.Popen(
                command("train", *settings.split(), "--num-processes", "2", "--process-id", number),
                cwd=tmp_path / number,
                env=ENVIRONMENT | {"PYTHONPATH": str(ROOT)},
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                text=True,
            )
        )
    try:
        errors = [process.communicate(timeout=PATIENCE)[1] for process in started]
    finally:
        for process in started:
            process.kill()
    assert [process.returncode for process in started] == [1, 1], errors
    found = re.findall(r"worker \d turned NaN or infinite at update (\d+), in epoch \1", errors[0])
    assert len(found) == 1
    saved = [int(path.name) for path in (tmp_path / "0" / "run" / "checkpoints").iterdir()]
    assert max(saved) == int(found[0]) - 1


@pytest.mark.slow
def test_where_all_wait_for_all_the_run_stops_and_goes_on_from_its_checkpoint(train, tmp_path):
    settings, out = [*FOUR, "--protocol", "local_sgd", "--period", "8"], tmp_path / "four"
    code, said, victim = launch_and_signal(4, settings, out, 2, signal.SIGKILL)
    assert code == 128 + signal.SIGKILL
    assert "local_sgd cannot go on without a worker: where a process is lost, the others stop" in said
    assert said.splitlines()[-1] == "error: process 2 was ended by SIGKILL"
    for survivor in (0, 1, 3):
        assert f"[{survivor}] error: process 2 (host " in said
        assert f"PID {victim}) is lost: " in said
    assert not (out / "result.json").exists()

    code, said = launch(4, "--resume", str(out))
    assert code == 0, said
    train(*settings, "--out", str(tmp_path / "one"))
    assert_alike(figures(out), figures(tmp_path / "one"))


@pytest.mark.slow
def test_a_process_that_stops_for_longer_than_gloo_waits_for_a_pair_is_waited_for(train, tmp_path):
    """Gloo gives a group 30 s to connect: here most pairs first talk after the stop."""
    settings = ["--workers", "4", "--width", "16", "--epochs", "30", "--p", "0.01"]
    out = tmp_path / "four"
    launched = start(4, [*settings, "--peer-timeout", "300"], out)
    try:
        wait_for(lambda: has_checkpoint(out))
        stopped = processes_of(2, out)
        for process in stopped:
            os.kill(process, signal.SIGSTOP)
        stopped_at = time.monotonic()
        train(*settings, "--out", str(tmp_path / "one"))
        time.sleep(max(0, stopped_at + 35 - time.monotonic()))
        for process in stopped:
            os.kill(process, signal.SIGCONT)
        said, _ = launched.communicate(timeout=PATIENCE)
    finally:
        launched.terminate()
    assert launched.returncode == 0, said
    assert_alike(figures(out), figures(tmp_path / "one"))


OF_JAX = {
    "JAX_DEFAULT_MATMUL_PRECISION": "highest",
    "JAX_ENABLE_X64": "1",
    "JAX_THREEFRY_PARTITIONABLE": "0",
}


@pytest.mark.slow
def test_a_process_with_other_settings_of_jax_is_refused_by_name_in_all(tmp_path):
    settings = ["--workers", "2", "--width", "16", "--out", str(tmp_path / "out")]
    place = ["--coordinator", f"localhost:{free_port()}", "--num-processes", "2", "--process-id"]
    started = [
        subprocess.Popen(
            command("train", *settings, *place, str(number)),
            cwd=ROOT,
            env=ENVIRONMENT | (OF_JAX if number else {}),
            stderr=subprocess.PIPE,
            text=True,
        )
        for number in range(2)
    ]
    for process in started:
        _, said = process.communicate(timeout=PATIENCE)
        assert process.returncode == 2
        assert f"process 1 (host {socket.gethostname()}" in said
        assert "has other settings: " in said
        assert all(f"{name.lower()} " in said for name in OF_JAX)
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_a_process_that_stops_ends_the_others_within_the_time_out(tmp_path):
    settings = ["--workers", "2", "--width", "16", "--epochs", "1000000", "--peer-timeout", "5"]
    settings += ["--on-lost", "stop"]
    # The launcher ends the one that hangs only after the other, with that one's exit code.
    code, said, stopped = launch_and_signal(2, settings, tmp_path / "out", 1, signal.SIGSTOP)
    assert code == PEER_LOST
    assert "[0] error: process 1 (host " in said
    assert f"PID {stopped}) is lost: it has given no sign of life for 5 s" in said
