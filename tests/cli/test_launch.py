"""Processes started together: their output, their signals, and the first failure."""

import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from gossip_jax.cli import launch
from gossip_jax.runner.elastic.supervisor import LEFT_BEHIND, PEER_LOST
from tests.support.commands import wait_for

ROOT = Path(__file__).parents[2]


def python(code: str) -> list[str]:
    return [sys.executable, "-c", code]


SLEEP = python("import time; time.sleep(600)")


def test_output_carries_the_number_of_its_process(capfd):
    assert launch.run([python("print('one'); print('two')"), python("print('three')")]) == 0
    shown = capfd.readouterr().out.splitlines()
    assert sorted(shown) == ["[0] one", "[0] two", "[1] three"]
    assert shown.index("[0] one") < shown.index("[0] two")


def test_who_reads_the_output_may_go_and_the_processes_do_not(tmp_path):
    """As with `| tee log`, which a terminal interrupts as well."""
    says = "import time; print(1); time.sleep(0.5); print(2); print(3)"
    says += f"; open({str(tmp_path / 'end')!r}, 'w')"
    program = f"from gossip_jax.cli import launch; launch.run([{python(says)!r}])"
    command = f"{shlex.join(python(program))} | head -n 1"
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    done = subprocess.run(
        ["bash", "-c", command], cwd=ROOT, env=buffered, capture_output=True, text=True
    )
    while not (tmp_path / "end").exists():
        time.sleep(0.1)
    assert (done.stdout, done.stderr) == ("[0] 1\n", "")


def test_one_that_fails_ends_all_and_its_message_comes_last(capfd, monkeypatch):
    monkeypatch.setattr(launch, "_GRACE", 0.5)
    fails = python("import sys; print('error: no disk', file=sys.stderr); sys.exit(7)")
    assert launch.run([SLEEP, fails, SLEEP]) == 7
    assert capfd.readouterr().err.splitlines() == [
        "[1] error: no disk",
        "error: process 1 failed, as it says above",
    ]


COMPUTES = """
import os, time
if not os.fork():  # what the process began
    while time.process_time() < 0.5:
        pass
    print(time.monotonic())
    os._exit(0)
os.wait()
"""


def test_a_straggler_takes_so_many_times_as_long(capfd):
    began = time.monotonic()
    assert launch.run([python(COMPUTES)] * 2, straggler=8) == 0
    ended = {line[:3]: float(line[4:]) - began for line in capfd.readouterr().out.splitlines()}
    assert ended["[1]"] > 2  # four, of which the machine's clock may miss some; however busy it is


@pytest.mark.parametrize(
    ("visible", "processes", "own"),
    [
        ("0,1,2,3", 2, "JAX_LOCAL_DEVICE_IDS=2,3"),
        ("4,5", 2, "JAX_LOCAL_DEVICE_IDS=1"),
        ("0,1", 4, "JAX_PLATFORMS=cpu"),
        ("", 2, None),
        ("-1", 2, None),
        ("0,1,-1,2", 2, "JAX_LOCAL_DEVICE_IDS=1"),
    ],
)
def test_each_process_has_its_share_of_the_gpus(visible, processes, own, monkeypatch):
    """Numbered from 0 among those that are visible."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.delenv("JAX_PLATFORMS", raising=False)
    assert launch._with_gpus(processes)[1] == (["env", own] if own else [])


@pytest.mark.skipif(any(Path("/dev").glob("nvidia[0-9]*")), reason="its files say so already")
def test_the_driver_says_which_gpus_there_are(tmp_path, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert launch._num_gpus() == 0
    driver = tmp_path / "nvidia-smi"
    listed = ["GPU 0: H200 (UUID: 1)", "  MIG 1g.18gb (UUID: 2)", "GPU 1: H200 (UUID: 3)"]
    driver.write_text("#!/bin/sh\n" + "".join(f"echo '{line}'\n" for line in listed))
    driver.chmod(0o755)
    assert launch._num_gpus() == 2


KILLED = python("import os; os.kill(os.getpid(), 9)")


def ends(code: int) -> list[str]:
    return python(f"import sys, time; time.sleep(0.5); sys.exit({code})")


def test_the_others_go_on_without_one_that_is_killed(capfd):
    assert launch.run([KILLED, ends(0), ends(LEFT_BEHIND)]) == 0
    assert capfd.readouterr().err.splitlines() == [
        "warning: process 0 was ended by SIGKILL; the others went on without it",
        f"warning: process 2 failed with exit code {LEFT_BEHIND}; the others went on without it",
    ]


def test_where_the_others_stop_the_one_that_was_killed_is_told_by_its_signal(capfd, monkeypatch):
    monkeypatch.setattr(launch, "_GRACE", 0.5)
    assert launch.run([SLEEP, ends(PEER_LOST), KILLED]) == 128 + 9
    assert capfd.readouterr().err == "error: process 2 was ended by SIGKILL\n"


def test_the_first_failure_is_the_one_that_was_not_due_to_another(capfd):
    lost = python(f"import sys; sys.exit({PEER_LOST})")
    late = python("import sys, time; time.sleep(1); sys.exit(5)")
    assert launch.run([lost, late]) == 5
    assert launch.run([lost, lost]) == PEER_LOST


HEARS = """
import os, signal, sys, time
signal.signal(int(sys.argv[1]), lambda *_: sys.exit(9))
open(str(os.getpid()), "w").close()
time.sleep(600)
"""


@pytest.mark.parametrize(
    ("sent", "heard"),
    [
        (signal.SIGINT, signal.SIGINT),
        (signal.SIGTERM, signal.SIGTERM),
        (signal.SIGHUP, signal.SIGTERM),  # so that they save their run where the terminal goes
    ],
)
def test_signals_are_passed_on(sent, heard, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def ignore(*_: Any) -> None:
        """Until `launch` hears the signal: it must not end the tests, nor be ignored as under nohup."""

    def send() -> None:
        wait_for(lambda: len([*tmp_path.iterdir()]) == 2 and signal.getsignal(sent) != ignore)
        os.kill(os.getpid(), sent)

    before = signal.signal(sent, ignore)
    sender = threading.Thread(target=send)
    sender.start()
    try:
        assert launch.run([[*python(HEARS), str(int(heard))]] * 2) == 9
    finally:
        sender.join()
        signal.signal(sent, before)


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--processes", "0"], "--processes must be a whole number of 1 or more"),
        (["--processes", "2", "--", "--process-id", "1"], "--process-id is set for each process"),
        (["--processes", "2", "--", "--coordinator=a:1"], "--coordinator is set for each process"),
    ],
)
def test_bad_input_ends_in_a_message(arguments, says, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["launch", *arguments])
    with pytest.raises(SystemExit) as ended:
        launch.main()
    assert ended.value.code == 2
    assert says in capsys.readouterr().err
