"""Fault injection with real processes and files: `python -m tools.repeat_faults SCENARIO TIMES`.

Scenarios:
  late: one process starts late, or is suspended for a while.
  lost: of four processes, one or more are killed, suspended or cut off at a random moment.

It prints a line for each repetition, and exits with 1 if a run hung, lost work, or did not name the
cause of its failure. It needs Linux, and root for "lost".
"""

import json
import math
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from experiments.links.namespaces import UNLIMITED, address, inside, network, set_link
from gossip_jax.cluster.messages import LEFT_BEHIND, PEER_LOST
from gossip_jax.runner.config import resolve
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.recovery import restore
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.setup import initial_progress, set_up
from gossip_jax.runner.util.address import free_port

ROOT = Path(__file__).parents[1]
ENVIRONMENT = os.environ | {
    "JAX_PLATFORMS": "cpu",
    "XLA_FLAGS": "",
    "HOME": "/tmp",
}
TIMEOUT = 1800  # seconds after which a process counts as hung
SLOW_LOADING = (
    "import time; from gossip_jax import cli; from gossip_jax.runner.config import Resolved\n"
    "import sys; load = Resolved.load\n"
    "Resolved.load = lambda *given, **named: (time.sleep({seconds}), load(*given, **named))[1]\n"
    "cli.main(['train', *sys.argv[1:]])"
)
TRAIN = ["-m", "gossip_jax", "train"]


def result(out: Path) -> dict[str, Any]:
    """Returns a run's result, without its speed."""
    found = json.loads((out / "result.json").read_text())["result"]
    return {name: value for name, value in found.items() if name != "updates_per_second"}


def start(
    out: Path,
    processes: int,
    odd: list[str],
    *arguments: str,
    namespaces: Sequence[str] = (),
) -> list[subprocess.Popen[str]]:
    """Starts the processes of a run, each in its own namespace if `namespaces` are given.

    Process 1 is started with the interpreter arguments `odd`.
    """
    host = address(0) if namespaces else "localhost"
    place = ["--coordinator", f"{host}:{free_port()}", "--num-processes", str(processes)]
    batch = ["--workers", str(processes), "--batch-size", str(32 * processes), "--width", "16"]
    rest = [*batch, *place, *arguments, "--out", str(out), "--process-id"]
    programs = [odd if number == 1 else TRAIN for number in range(processes)]
    commands = [[sys.executable, *programs[number], *rest, str(number)] for number in range(processes)]
    if namespaces:
        commands = [inside(*pair) for pair in zip(namespaces, commands, strict=True)]
    return [
        subprocess.Popen(
            commands[number],
            cwd=ROOT,
            env=ENVIRONMENT,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for number in range(processes)
    ]


def end(started: list[subprocess.Popen[str]]) -> tuple[list[int], list[str]]:
    """Returns the exit codes and error messages. A hung process is killed, and has code -9."""
    deadline, said = time.monotonic() + TIMEOUT, list[str]()
    for process in started:
        try:
            _, message = process.communicate(timeout=max(deadline - time.monotonic(), 1))
        except subprocess.TimeoutExpired:
            process.kill()
            _, message = process.communicate()
        said.append("\n".join(line for line in message.splitlines() if line.startswith("error: ")))
    return [process.returncode for process in started], said


def outcome(out: Path) -> tuple[Any, ...]:
    """Returns the exact state, metrics and result of a run, without durations."""
    directory = RunDirectory(out)
    config = directory.read_config()
    setup = set_up(config, config.load())
    (progress,) = restore.latest([Journal(setup, directory.checkpoints)])
    state = [np.asarray(leaf).tobytes() for leaf in jax.tree.leaves(progress.state)]
    metrics = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    untimed = [{name: line[name] for name in line if "second" not in name} for line in metrics]
    return state, untimed, result(out)


def late(times: int) -> Iterator[tuple[str, bool, str]]:
    """One of three processes starts late or is suspended: it must be waited for, or named."""
    epochs = ["--p", "0.01", "--epochs", "30", "--on-lost", "stop"]
    with tempfile.TemporaryDirectory() as place:
        for number in range(times):
            out, kind = Path(place, str(number)), number % 4
            if kind < 2:
                seconds, patience = (35, 300) if kind == 0 else (600, 10)
                odd = ["-c", SLOW_LOADING.format(seconds=seconds)]
                started = start(out, 3, odd, *epochs, "--join-timeout", str(patience))
                what = f"loads for {seconds} s, --join-timeout {patience}"
                wanted = [0, 0, 0] if kind == 0 else [PEER_LOST] * 3
            else:
                timeout = "90" if kind == 2 else "10"
                started = start(out, 3, TRAIN, *epochs, "--peer-timeout", timeout)
                while not any(out.glob("checkpoints/1.worker-1")) and started[1].poll() is None:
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
    """Compares a run that lost processes with a single-process run in which those workers are isolated.

    Returns:
      The largest difference of a parameter.
    """
    directory = RunDirectory(out)
    config = resolve(directory.read_config().replace(backend="vmap"))
    lost = records.read(out / "result.json").provenance[-1].get("lost", {})
    setup = set_up(config, config.load())
    progress = initial_progress(setup)
    while progress.epoch < config.training.epochs:
        step = setup.engine.steps_after(progress.epoch) + 1
        isolated = {int(worker): since for worker, since in lost.items() if since <= step}
        progress, _ = next(loop.epochs_of_one(setup, progress._replace(isolated=isolated)))
    (found,) = restore.latest([Journal(setup, directory.checkpoints)])
    left = [worker for worker in range(config.training.workers) if str(worker) not in lost]
    both = (jax.tree.leaves(jax.device_get(one.state.params)) for one in (found, progress))
    return max(float(abs(a[left] - b[left]).max()) for a, b in zip(*both, strict=True))


def lost(times: int) -> Iterator[tuple[str, bool, str]]:
    """One to three of four processes are lost at a random moment: the others must finish the run."""
    arguments = ["--epochs", "60", "--validate-every", "5", "--p", "0.5"]
    with tempfile.TemporaryDirectory() as place, network(4, UNLIMITED) as names:
        for number in range(times):
            rng, out = random.Random(number), Path(place, str(number))
            victims = rng.sample(range(4), 1 + max(number % 10 - 7, 0))
            # Cutting off process 0 would cut off the coordinator too.
            how = rng.choice(["killed", "stopped", "cut off"][: 2 if 0 in victims else 3])
            started = start(out, 4, TRAIN, *arguments, namespaces=names)
            while not out.exists() and all(process.poll() is None for process in started):
                time.sleep(0.01)
            time.sleep(rng.uniform(0, 10))
            for victim in victims:
                if how == "cut off":
                    set_link(names[victim], is_up=False)
                else:
                    started[victim].send_signal(signal.SIGKILL if how == "killed" else signal.SIGSTOP)
            codes, said = end([process for i, process in enumerate(started) if i not in victims])
            for victim in victims:
                started[victim].kill()
                started[victim].communicate()
                set_link(names[victim], is_up=True)
            distance = math.inf if any(codes) else distance_from_isolated(out)
            said = f"{codes}, {distance:.1e} from isolated {''.join(said)}"
            yield f"{victims} {how}", distance < 1e-6, said


SCENARIOS = {"late": late, "lost": lost}


def main(scenario: str, times: int) -> None:
    failed = 0
    for number, (what, holds, said) in enumerate(SCENARIOS[scenario](times), 1):
        failed += not holds
        print(f"{number} {'ok' if holds else 'FAILED'}: {what}: {said}", flush=True)
    print(f"{scenario}: {times - failed} of {times} ok", flush=True)
    sys.exit(failed > 0)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
