"""Kills machines that have separate disks: `python -m tools.kill_machines TIMES`, as root on Linux.

Three processes in network namespaces train a run, and write checkpoints continuously. At a random
moment, one machine loses power, or all do. The run is then continued as its messages say, and the
machine joins again. It exits with 1 if the run stops, or goes back before a checkpoint that all had.
Every second kill waits until the machine is writing its snapshot.
Every few kills, the run is stopped and exported on each machine, and one with other settings begins.
"""

import contextlib
import itertools
import os
import random
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import psutil

from experiments.links.namespaces import UNLIMITED, address, inside, network
from gossip_jax.protocols import SPECS
from gossip_jax.runner.util.spelling import flag
from tests.support import pairs

ROOT = Path(__file__).parents[1]
EVERYONE = (0, 1, 2)
SETTINGS = "--workers 3 --batch-size 96 --width 8 --epochs 1000000 --checkpoint-seconds 0"
KILLS_OF_A_RUN = 5
# The other factors of the test of pairs are drawn. These are fixed by the machines and the endless run.
FIXED = ("event", "schedule", "length", "devices", "dispatch", "checkpoints", "export")
PATIENCE = 600  # seconds


class Machines:
    """Three machines, each with a namespace and a working directory."""

    def __init__(self, namespaces: Sequence[str], disks: Path):
        self._namespaces, self._disks = namespaces, disks
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self.coordinator = 0

    def start(self, machine: int, arguments: str) -> None:
        """Starts `gossip-jax train`."""
        (disk := self._disks / str(machine)).mkdir(exist_ok=True)
        command = [sys.executable, "-u", "-m", "gossip_jax", "train", *shlex.split(arguments)]
        own = {
            "JAX_PLATFORMS": "cpu",
            "GOSSIP_JAX_SECRET": self._disks.name * 4,
            "PYTHONPATH": str(ROOT),
        }
        with (disk / "log").open("w") as log:
            self._processes[machine] = subprocess.Popen(
                inside(self._namespaces[machine], command),
                cwd=disk,
                env=os.environ | own,
                stdout=log,
                stderr=log,
            )

    def join(self, machine: int, arguments: str = "--resume run") -> None:
        """Starts a process of the run, with the present coordinator."""
        place = f"--coordinator {address(self.coordinator)}:7000 --num-processes 3 --peer-timeout 90"
        self.start(machine, f"{arguments} {place} --process-id {machine}")

    def kill(self, machines: Sequence[int]) -> None:
        """Kills all processes of some machines."""
        listings = [["ip", "netns", "pids", self._namespaces[machine]] for machine in machines]
        while pids := [int(pid) for one in listings for pid in subprocess.check_output(one).split()]:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        for machine in machines:
            self._processes.pop(machine).wait()

    def freeze_in_snapshot(self, machine: int) -> None:
        """Suspends a machine's trainer while it overwrites its snapshot, whose header is then zero."""
        supervisor, deadline = psutil.Process(self._processes[machine].pid), time.monotonic() + PATIENCE
        trainer = max(supervisor.children(), key=psutil.Process.create_time)
        files = Path(f"/proc/{supervisor.pid}/fd").iterdir()
        unnamed = [one for one in files if os.readlink(one).endswith("(deleted)")]  # in RAM, or on disk
        with max(unnamed, key=os.path.getsize).open("rb") as snapshot:
            while time.monotonic() < deadline:
                if not any(os.pread(snapshot.fileno(), 16, 0)):
                    trainer.suspend()
                    self.until(lambda: trainer.status() == psutil.STATUS_STOPPED)
                    if not any(os.pread(snapshot.fileno(), 16, 0)):
                        return
                    trainer.resume()
                time.sleep(0.0005)
        sys.exit(f"machine {machine} takes no snapshots")

    def stop(self, machine: int) -> None:
        """Ends a waiting process with a signal."""
        process = self._processes.pop(machine)
        process.terminate()
        process.wait(PATIENCE)

    def stop_and_export(self) -> None:
        """Stops the run with a signal. Raises CalledProcessError unless every machine can export it."""
        self.stop(self.coordinator)
        for process in self._processes.values():
            process.wait(PATIENCE)
        for machine in EVERYONE:
            disk = self._disks / str(machine)
            arguments = ["export", disk / "run", "--out", disk / "model.safetensors"]
            subprocess.run([sys.executable, "-m", "gossip_jax", *arguments], cwd=ROOT, check=True)

    def log(self, machine: int) -> str:
        """Returns what a machine's latest command has printed."""
        return (self._disks / str(machine) / "log").read_text()

    def saved(self, machines: Sequence[int]) -> int:
        """Returns the complete epochs in the last checkpoint of which these machines have parts."""
        held = (
            {part.stem for part in self._parts(machine, f"*.worker-{machine}")} for machine in machines
        )
        return max((int(name.partition(".")[0]) for name in set.intersection(*held)), default=0)

    def is_saving(self, machines: Sequence[int]) -> bool:
        """Returns whether one of these machines has an unfinished part."""
        return any(self._parts(machine, "*.unfinished*") for machine in machines)

    def _parts(self, machine: int, pattern: str) -> list[Path]:
        return [*(self._disks / str(machine)).glob(f"run/checkpoints/{pattern}")]

    def until(self, condition: Callable[[], object]) -> None:
        """Waits for a condition. Exits if a command ends, or if it takes too long."""
        deadline = time.monotonic() + PATIENCE
        while not condition():
            if time.monotonic() > deadline or any(
                one.poll() is not None for one in self._processes.values()
            ):
                sys.exit("\n".join(f"machine {one}:\n{self.log(one)[-2000:]}" for one in EVERYONE))
            time.sleep(0.05)

    def until_ahead(self, machines: Sequence[int]) -> None:
        """Waits until these machines have trained together beyond what any has saved."""
        epoch = max(self.saved([machine]) for machine in EVERYONE) + 1
        self.until(lambda: self.saved(machines) > epoch)


def continue_without(machines: Machines, victims: Sequence[int]) -> int:
    """Continues the run after a loss, and returns the epoch from which it does."""
    left = [machine for machine in EVERYONE if machine not in victims]
    if not left:
        left, machines.coordinator = EVERYONE, 0
        for machine in left:
            machines.join(machine)
    elif machines.coordinator in victims:
        machines.coordinator, advice = left[0], r"resume with: gossip-jax train (.*)\n"
        machines.until(lambda: all(re.search(advice, machines.log(machine)) for machine in left))
        for machine in left:
            machines.stop(machine)
            machines.start(machine, re.findall(advice, machines.log(machine))[-1])
    machines.until_ahead(left)
    return int(re.findall(r"resumed at epoch (\d+)", machines.log(left[0]))[-1])


def drawn_flags(rng: random.Random) -> Iterator[str]:
    """Yields settings with pairs that have not occurred yet. Every second run measures its shares."""
    factors = {name: one for name, one in pairs.FACTORS.items() if name not in FIXED}
    protocols = [(name, one) for name, one in factors["protocol"].items() if one["protocol"] in SPECS]
    factors["protocol"] = {
        name: one for name, one in protocols if SPECS[one["protocol"]].survives_process_loss
    }
    # The digits have no groups.
    factors["shards"] = {name: one for name, one in factors["shards"].items() if name != "by_group"}
    uncovered = {*pairs.PAIRS}
    for given in itertools.cycle([{"balance": "balance"}, {}]):
        case = pairs.completed(given, factors | pairs.ACROSS_MACHINES, rng, uncovered)
        uncovered -= {*pairs.pairs_in(case.items())}
        words = []
        for name, value in pairs.settings_of(case).items():
            values = value[: len(EVERYONE)] if isinstance(value, tuple) else [value]
            words += [flag(name), *(str(one) for one in values if one is not True)]
        yield " ".join(words)


def kill_run(flags: str, numbers: range, rng: random.Random) -> int:
    """Trains one run through some kills, and returns how many of them lost a checkpoint."""
    print(flags, flush=True)
    failed = 0
    with tempfile.TemporaryDirectory() as disks, network(3, UNLIMITED) as namespaces:
        machines = Machines(namespaces, Path(disks))
        for machine in EVERYONE:
            machines.join(machine, f"{SETTINGS} {flags} --out run")
        for number in numbers:
            machines.until_ahead(EVERYONE)
            time.sleep(rng.uniform(0, 1))
            victims, confirmed = rng.choice([(0,), (1,), (2,), EVERYONE]), machines.saved(EVERYONE)
            what = f"machines {victims}{', with the coordinator' * (machines.coordinator in victims)}"
            if number % 2 == 0:
                machines.freeze_in_snapshot(victims[0])
                what += ", during a snapshot"
            machines.kill(victims)
            what += ", during a save" * machines.is_saving(victims)
            resumed = continue_without(machines, victims)
            failed += resumed < confirmed
            print(f"{number}: {what}: all had epoch {confirmed}, continued from {resumed}", flush=True)
            if len(victims) == 1:
                machines.join(victims[0])
        machines.until_ahead(EVERYONE)
        machines.stop_and_export()
    return failed


def main(times: int) -> None:
    """Runs the command."""
    rng, numbers = random.Random(0), range(1, times + 1)
    runs = zip(range(0, times, KILLS_OF_A_RUN), drawn_flags(random.Random(0)), strict=False)
    failed = sum(kill_run(flags, numbers[first:][:KILLS_OF_A_RUN], rng) for first, flags in runs)
    print(f"{times - failed} of {times} lost no checkpoint")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main(int(sys.argv[1]))
