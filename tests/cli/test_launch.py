"""The launcher: forwarding of output and signals, and which failure it reports."""

import os
import shlex
import signal
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gossip_jax.cli import launch
from gossip_jax.cluster import launcher
from gossip_jax.cluster.messages import LEFT_BEHIND, PEER_LOST
from tests.support.commands import PATIENCE, wait_for

ROOT = Path(__file__).parents[2]


def python(code: str) -> list[str]:
    return [sys.executable, "-c", code]


SLEEP = python("import time; time.sleep(600)")


def test_output_carries_the_number_of_its_process(capfd):
    assert launcher.run([python("print('one'); print('two')"), python("print('three')")]) == 0
    shown = capfd.readouterr().out.splitlines()
    assert sorted(shown) == ["[0] one", "[0] two", "[1] three"]
    assert shown.index("[0] one") < shown.index("[0] two")


@pytest.mark.slow
def test_the_processes_outlive_the_reader_of_the_output(tmp_path):
    """As with `| tee log`, which a terminal interrupts as well."""
    os.mkfifo(closed := tmp_path / "closed")
    says = f"print(1); open({str(closed)!r}).read(); print(2); print(3)"
    says += f"; open({str(tmp_path / 'end')!r}, 'w')"
    program = f"from gossip_jax.cluster import launcher; launcher.run([{python(says)!r}])"
    command = f"{shlex.join(python(program))} | (head -n 1; exec <&-; : >{shlex.quote(str(closed))})"
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    done = subprocess.run(
        ["bash", "-c", command],
        cwd=ROOT,
        env=buffered,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert (tmp_path / "end").exists()
    assert (done.stdout, done.stderr) == ("[0] 1\n", "")


@pytest.mark.slow
def test_a_failure_ends_all_processes_and_its_message_comes_last(capfd, monkeypatch):
    monkeypatch.setattr(launcher, "_GRACE_PERIOD", 0.5)
    fails = python("import sys; print('error: no disk', file=sys.stderr); sys.exit(7)")
    assert launcher.run([SLEEP, fails, SLEEP]) == 7
    assert capfd.readouterr().err.splitlines() == [
        "[1] error: no disk",
        "error: process 1 failed; see its message above",
    ]


def test_a_process_that_saved_its_run_on_a_signal_has_not_failed(capfd):
    saves = python("import sys; print('error: interrupted', file=sys.stderr); sys.exit(143)")
    assert launcher.run([saves]) == 143
    assert "process 0 was stopped" in capfd.readouterr().err


AWAITS_RESUMPTIONS = """
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCONT])
trainer = os.fork()
for _ in range(3):
    signal.sigwait([signal.SIGCONT])
if trainer:
    os.wait()
"""


@pytest.mark.parametrize("flags", ["--straggler 2", "--processes 2", "-- --workers 2"])
def test_a_standalone_coordinator_refuses_the_flags_of_training(flags, capsys):
    with pytest.raises(SystemExit) as stop:
        launch.main(["--coordinator-only", "no port", *flags.split()])
    assert stop.value.code == 2
    assert "starts no training" in capsys.readouterr().err


@pytest.mark.slow
def test_a_straggler_is_suspended_for_its_share_of_the_time(monkeypatch):
    waits = []

    class Event(threading.Event):
        def wait(self, timeout: Any = None) -> bool:
            waits.append(timeout)
            return super().wait(timeout)

    monkeypatch.setattr(launcher, "threading", SimpleNamespace(Event=Event, Thread=threading.Thread))
    monkeypatch.setattr(launcher, "_GRACE_PERIOD", PATIENCE)
    assert launcher.run([python("pass"), python(AWAITS_RESUMPTIONS)], straggler=8) == 0
    running, suspended = waits[:2]
    assert (running + suspended) / running == pytest.approx(8)


@pytest.mark.parametrize(
    ("visible", "platforms"), [("4,5,6", None), ("0,1", "cpu"), ("", None), ("0,1,-1,2", "cpu")]
)
def test_three_processes_divide_the_gpus_or_with_too_few_use_the_cpu(visible, platforms, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setenv("JAX_LOCAL_DEVICE_IDS", "0")
    monkeypatch.delenv("JAX_PLATFORMS", raising=False)
    environment = launch._environment(3)
    assert environment.get("JAX_PLATFORMS") == platforms
    assert "JAX_LOCAL_DEVICE_IDS" not in environment


KILLED = python("import os; os.kill(os.getpid(), 9)")


def ends(code: int) -> list[str]:
    return python(f"import sys; sys.exit({code})")


@pytest.fixture
def ends_later(monkeypatch, tmp_path):
    """Like `ends`, but only once the launcher has seen another process end, and kept waiting."""
    seen, sleep, codes = tmp_path / "seen", launcher._forward, set()

    def note_and_sleep(children, signals):
        if codes - {-1}:  # of the previous poll, so the launcher has read them since
            seen.touch()
        codes.update(child.code for child in children)
        sleep(children, signals)

    monkeypatch.setattr(launcher, "_forward", note_and_sleep)
    monkeypatch.setattr(launcher, "_GRACE_PERIOD", PATIENCE)
    waits = f"import os, sys, time\nwhile not os.path.exists({str(seen)!r}): time.sleep(0.01)"
    return lambda code: python(f"{waits}\nsys.exit({code})")


def test_the_others_continue_without_a_killed_process(ends_later, capfd):
    assert launcher.run([KILLED, ends_later(0), ends_later(LEFT_BEHIND)]) == 0
    assert capfd.readouterr().err.splitlines() == [
        "warning: process 0 was killed by SIGKILL; the others continued without it",
        f"warning: process 2 exited with code {LEFT_BEHIND}; the others continued without it",
    ]


@pytest.mark.slow
def test_if_the_others_stop_the_killed_process_is_reported_with_its_signal(
    ends_later, capfd, monkeypatch
):
    monkeypatch.setattr(launcher, "_GRACE_PERIOD", 0.5)
    assert launcher.run([SLEEP, ends_later(PEER_LOST), KILLED]) == 128 + 9
    assert capfd.readouterr().err == "error: process 2 was killed by SIGKILL\n"


@pytest.mark.slow
def test_the_first_failure_is_the_one_that_was_not_due_to_another(ends_later):
    lost = ends(PEER_LOST)
    assert launcher.run([lost, ends_later(5)]) == 5
    assert launcher.run([lost, lost]) == PEER_LOST


HANDLES_SIGNAL = """
import os, signal, sys, time
signal.signal(int(sys.argv[1]), lambda *_: sys.exit(9))
open(str(os.getpid()), "w").close()
time.sleep(600)
"""


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("sent", "forwarded"),
    [
        (signal.SIGINT, signal.SIGINT),
        (signal.SIGTERM, signal.SIGTERM),
        (signal.SIGHUP, signal.SIGTERM),  # so that they save their run
        (signal.SIGUSR2, signal.SIGUSR2),
    ],
)
def test_signals_are_forwarded(sent, forwarded, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def ignore(*_: Any) -> None:
        """Until the launcher handles the signal, it must neither end the tests nor be ignored."""

    def send() -> None:
        wait_for(lambda: len([*tmp_path.iterdir()]) == 2 and signal.getsignal(sent) != ignore)
        os.kill(os.getpid(), sent)

    before = signal.signal(sent, ignore)
    sender = threading.Thread(target=send)
    sender.start()
    try:
        assert launcher.run([[*python(HANDLES_SIGNAL), str(int(forwarded))]] * 2) == 9
    finally:
        sender.join()
        signal.signal(sent, before)


@pytest.mark.parametrize("moment", ["at once", "jaxlib"])
def test_ctrl_c_while_the_processes_import_jax_ends_them_without_a_traceback(
    moment, monkeypatch, tmp_path, capfd
):
    popen, children = subprocess.Popen, []

    def start_and_interrupt(*arguments: Any, **keywords: Any) -> Any:
        children.append(popen(*arguments, **keywords))
        if len(children) == 2:
            maps = Path(f"/proc/{children[0].pid}/maps")
            wait_for(lambda: moment == "at once" or moment in maps.read_text())
            os.kill(os.getpid(), signal.SIGINT)
        return children[-1]

    monkeypatch.setattr(launch, "_environment", lambda count: None)
    monkeypatch.setattr(subprocess, "Popen", start_and_interrupt)
    with pytest.raises(SystemExit) as ended:
        launch.main(["--processes", "2", "--", "--epochs", "100000", "--out", str(tmp_path / "out")])
    assert ended.value.code == 128 + signal.SIGINT
    assert capfd.readouterr().err == "error: process 0 was killed by SIGINT\n"


@pytest.mark.parametrize(
    ("given", "run"), [([], ["train"]), (["train"], ["train"]), (["finetune", "m"], ["finetune", "m"])]
)
def test_the_subcommand_is_train_unless_finetune_is_named(given, run):
    (command,) = launch._commands(1, [*given, "--seed", "1"])
    assert command[command.index("gossip_jax") + 1 : command.index("--seed")] == run


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--processes", "1000000000"], "--processes must be at most 256"),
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
