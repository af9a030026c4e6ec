"""Faults as real processes and files, many times: `python -m tools.repeat_faults ITEM TIMES`.

ITEM is "late" (processes that are late for each other), "kills" (runs killed again and again until they
end, while they train or save beside that) or "lost" (of four processes, one or more are killed, stopped
or cut off at a random moment). Prints a line for each time, and exits with 1 where something hung, was
lost, or was not named. As root, on Linux.
"""

import dataclasses
import json
import math
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from experiments.links.namespaces import DEVICE, UNLIMITED, address, inside, network
from gossip_jax import cli
from gossip_jax.runner.elastic.address import free_port
from gossip_jax.runner.elastic.exit_codes import LEFT_BEHIND, PEER_LOST
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.trainer import loop, run

ROOT = Path(__file__).parents[1]
ENVIRONMENT = os.environ | {
    "JAX_PLATFORMS": "cpu",
    "XLA_FLAGS": "",
    "HOME": "/tmp",
}
HANGS = 1800  # seconds, after which a process is taken to
SLOW = (
    "import time; from gossip_jax.cli import train; from gossip_jax.runner.config import Config\n"
    "load = Config.load\n"
    "Config.load = lambda *given: (time.sleep({seconds}), load(*given))[1]\n"
    "train.main()"
)


def figures(out: Path) -> dict[str, Any]:
    """Of the result, without the time it took."""
    found = json.loads((out / "result.json").read_text())["result"]
    return {name: value for name, value in found.items() if name != "updates_per_second"}


def start(
    out: Path,
    processes: int,
    odd: list[str],
    variables: dict[str, str],
    *arguments: str,
    namespaces: Sequence[str] = (),
) -> list["subprocess.Popen[str]"]:
    """Processes that train as one, of which process 1 is begun as `odd`, with variables of its own.

    Each is in a network namespace of its own, where there are some.
    """
    host = address(0) if namespaces else "localhost"
    place = ["--coordinator", f"{host}:{free_port()}", "--num-processes", str(processes)]
    batch = ["--workers", str(processes), "--batch-size", str(32 * processes), "--width", "16"]
    rest = [*batch, *place, *arguments, "--out", str(out), "--process-id"]
    begun = [odd if number == 1 else ["-m", "experiments.train"] for number in range(processes)]
    commands = [[sys.executable, *begun[number], *rest, str(number)] for number in range(processes)]
    if namespaces:
        commands = [inside(*pair) for pair in zip(namespaces, commands, strict=True)]
    return [
        subprocess.Popen(
            commands[number],
            cwd=ROOT,
            env=ENVIRONMENT | (variables if number == 1 else {}),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for number in range(processes)
    ]


def end(started: list["subprocess.Popen[str]"]) -> tuple[list[int], list[str]]:
    """Exit codes and messages; a process that hangs is killed, with code -9."""
    deadline, said = time.monotonic() + HANGS, list[str]()
    for process in started:
        try:
            _, message = process.communicate(timeout=max(deadline - time.monotonic(), 1))
        except subprocess.TimeoutExpired:
            process.kill()
            _, message = process.communicate()
        said.append("\n".join(line for line in message.splitlines() if line.startswith("error: ")))
    return [process.returncode for process in started], said


def outcome(out: Path) -> tuple[Any, ...]:
    """All that a run left, to the bit, but for the time that it took."""
    directory = RunDirectory(out)
    config = directory.read_config()
    setup = run.set_up(config, config.task.load(None))
    progress = Journal(setup, directory.checkpoints).restore(config.training.epochs)
    state = [np.asarray(leaf).tobytes() for leaf in jax.tree.leaves(progress.state)]
    metrics = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    return state, [line | {"seconds": 0} for line in metrics], figures(out)


def kills(times: int) -> Iterator[tuple[str, bool, str]]:
    """Runs whose checkpoints are written one after the other, beside the training, are killed."""
    jax.config.update("jax_platforms", "cpu")
    arguments = ["--width", "64", "--epochs", "150", "--p", "0.5", "--backend", "vmap"]
    arguments += ["--checkpoint-seconds", "0"]
    with tempfile.TemporaryDirectory() as place:
        unbroken, log = Path(place, "unbroken"), Path(place, "log")
        assert _ended(_begun([*arguments, "--out", str(unbroken)], log)) == 0
        for number in range(times):
            out, killed = Path(place, str(number)), 0
            while True:
                saved, is_there = _saved(out), (out / "config.json").exists()
                how = ["--resume", str(out)] if is_there else [*arguments, "--out", str(out)]
                child = _begun(how, log)
                while (code := _ended(child, os.WNOHANG)) is None and _saved(out) <= saved:
                    time.sleep(0.002)
                time.sleep(random.uniform(0, 0.3))
                code = _ended(child, os.WNOHANG) if code is None else code
                if code is not None:
                    break
                os.kill(child, signal.SIGKILL)
                _ended(child)
                killed += 1
            # In a process of its own: this one must hold no JAX backend, to have children.
            is_equal = _ended(_forked(lambda out=out: int(outcome(out) != outcome(unbroken)))) == 0
            said = log.read_text().splitlines()[-1]
            is_over = code == 0 or "has finished" in said  # killed when all had been written
            holds = is_over and is_equal and not list(out.rglob("*.unfinished*"))
            yield f"killed {killed} times", holds, said
            shutil.rmtree(out)


def _saved(out: Path) -> int:
    """The epoch of the last whole checkpoint."""
    names = [path.name for path in out.glob("checkpoints/*")]
    return max((int(name) for name in names if name.isdecimal()), default=0)


def _begun(arguments: list[str], log: Path) -> int:
    """The command, in a process that has imported all it needs; its PID."""

    def command() -> int:
        with log.open("w") as shown:
            os.dup2(shown.fileno(), 1)
            os.dup2(shown.fileno(), 2)
        sys.argv = ["train", *arguments]
        try:
            cli.main(["train", *sys.argv[1:]])
        except SystemExit as exit:
            return int(exit.code or 0)
        return 0

    return _forked(command)


def _forked(function: Callable[[], int]) -> int:
    """The PID of a process that calls the function, and ends with what that returns."""
    sys.stdout.flush()
    if pid := os.fork():
        return pid
    code = 1
    try:
        code = function()
    except BaseException:
        traceback.print_exc()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def _ended(pid: int, how: int = 0) -> int | None:
    """Its exit code; None where it has not ended, and `how` is not to wait."""
    found, status = os.waitpid(pid, how)
    return os.waitstatus_to_exitcode(status) if found else None


def late(times: int) -> Iterator[tuple[str, bool, str]]:
    """One of three comes late to the first contact, or stops within the run: waited for, or named."""
    epochs = ["--p", "0.01", "--epochs", "30", "--on-lost", "stop"]
    normal = ["-m", "experiments.train"]
    with tempfile.TemporaryDirectory() as place:
        for number in range(times):
            out, kind = Path(place, str(number)), number % 4
            if kind < 2:
                seconds, patience = (35, 300) if kind == 0 else (600, 10)
                odd = ["-c", SLOW.format(seconds=seconds)]
                started = start(out, 3, odd, {}, *epochs, "--join-timeout", str(patience))
                what = f"loads for {seconds} s, --join-timeout {patience}"
                wanted = [0, 0, 0] if kind == 0 else [PEER_LOST] * 3
            else:
                timeout = "90" if kind == 2 else "10"
                started = start(out, 3, normal, {}, *epochs, "--peer-timeout", timeout)
                while not (out / "checkpoints" / "1").exists() and started[1].poll() is None:
                    time.sleep(0.01)
                started[1].send_signal(signal.SIGSTOP)
                time.sleep(35)
                started[1].send_signal(signal.SIGCONT)
                what = f"stops for 35 s, --peer-timeout {timeout}"
                wanted = [0, 0, 0] if kind == 2 else [PEER_LOST, LEFT_BEHIND, PEER_LOST]
            codes, said = end(started)
            names = [message for message in said if "process 1 (host" in message]
            holds = codes == wanted and (bool(names) if any(wanted) else not any(said))
            yield what, holds, f"{codes} {said[0]}"


def distance_from_isolated(out: Path) -> float:
    """How far the replicas of a run that lost processes are from those of one in a single process, in
    which the workers that were lost are isolated: the largest difference of a parameter.
    """
    directory = RunDirectory(out)
    config = dataclasses.replace(directory.read_config(), backend="vmap")
    lost = records.read(out / "result.json").provenance[-1].get("lost", {})
    setup = run.set_up(config, config.task.load(None))
    progress = run.start(setup)
    while progress.epoch < config.training.epochs:
        update = progress.epoch * setup.updates_per_epoch + 1
        isolated = {int(worker): since for worker, since in lost.items() if since <= update}
        progress, _ = next(loop.epochs_of_one(setup, progress._replace(isolated=isolated)))
    found = Journal(setup, directory.checkpoints).restore(config.training.epochs)
    left = [worker for worker in range(config.training.workers) if str(worker) not in lost]
    both = (jax.tree.leaves(jax.device_get(one.state.params)) for one in (found, progress))
    return max(float(abs(a[left] - b[left]).max()) for a, b in zip(*both, strict=True))


def lost(times: int) -> Iterator[tuple[str, bool, str]]:
    """Of four processes, one is lost at any moment, sometimes two or three: the others end the run."""
    arguments = ["--epochs", "60", "--validate-every", "5", "--p", "0.5"]
    with tempfile.TemporaryDirectory() as place, network(4, UNLIMITED) as names:
        for number in range(times):
            rng, out = random.Random(number), Path(place, str(number))
            victims = rng.sample(range(4), 1 + max(number % 10 - 7, 0))
            # Process 0 has the coordinator beside it, without which nobody goes on.
            how = rng.choice(["killed", "stopped", "cut off"][: 2 if 0 in victims else 3])
            normal = ["-m", "experiments.train"]
            started = start(out, 4, normal, {}, *arguments, namespaces=names)
            while not out.exists() and all(process.poll() is None for process in started):
                time.sleep(0.01)
            time.sleep(rng.uniform(0, 10))
            for victim in victims:
                if how == "cut off":
                    _set_link(names[victim], "down")
                else:
                    started[victim].send_signal(signal.SIGKILL if how == "killed" else signal.SIGSTOP)
            codes, said = end([process for i, process in enumerate(started) if i not in victims])
            for victim in victims:
                started[victim].kill()
                started[victim].communicate()
                _set_link(names[victim], "up")
            distance = math.inf if any(codes) else distance_from_isolated(out)
            said = f"{codes}, {distance:.1e} from isolated {''.join(said)}"
            yield f"{victims} {how}", distance < 1e-6, said


def _set_link(namespace: str, state: str) -> None:
    subprocess.run(["ip", "-n", namespace, "link", "set", "dev", DEVICE, state], check=True)


ITEMS = {"late": late, "kills": kills, "lost": lost}


def main(item: str, times: int) -> None:
    failed = 0
    for number, (what, holds, said) in enumerate(ITEMS[item](times), 1):
        failed += not holds
        print(f"{number} {'ok' if holds else 'FAILED'}: {what}: {said}", flush=True)
    print(f"{item}: {times - failed} of {times} ok", flush=True)
    sys.exit(failed > 0)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
