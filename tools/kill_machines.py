"""A soak of machines that come and go: `python -m tools.kill_machines EVENTS`, as root on Linux.

Three machines, each with a network namespace and a disk, train a run and save it continuously.
The third joins late. Then each event is drawn from those that are possible: the methods of `Soak`.
After a loss, the run is continued as its messages say. At the end, Ctrl-C stops it, and each machine
exports it. The command exits with 1 if the run stalls, or loses work that it should keep.
"""

import collections
import contextlib
import itertools
import json
import math
import os
import random
import re
import shlex
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Literal

import psutil
import tyro

from experiments.links.namespaces import UNLIMITED, address, inside, network
from gossip_jax.protocols import SPECS
from gossip_jax.runner.storage.parts import began_at
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.position import Position
from tests.support import pairs

ROOT = Path(__file__).parents[1]
EVERYONE = (0, 1, 2)
SETTINGS = "--batch-size 96 --width 8 --epochs 1000000 --checkpoint-seconds 0"
UNEQUAL = "--workers 6 --workers-per-process 3 1 2"
PROTOCOLS = {
    "diloco": f"{UNEQUAL} --protocol diloco --period 7",
    "gossip": f"{UNEQUAL} --protocol elastic_gossip --period 7 --wire-bits 4 --overlap 3",
}
EVENTS_OF_A_DRAWN_RUN = 5
# The other factors of the test of pairs are drawn. These are fixed by the machines and the endless run.
FIXED = (
    *("start", "company", "event", "schedule", "length", "reading"),
    *("devices", "dispatch", "checkpoints", "export"),
)
PATIENCE = 600  # seconds
PEER_TIMEOUT = 20  # seconds


class Machines:
    """Three machines, each with a namespace and a working directory.

    Attributes:
      coordinator: the machine that runs it.
    """

    def __init__(self, namespaces: Sequence[str], disks: Path, flags: str):
        self._namespaces, self._disks, self._flags = namespaces, disks, flags
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self.coordinator = 0

    @property
    def present(self) -> list[int]:
        """The machines whose commands are expected to keep running."""
        return sorted(self._processes)

    def run_of(self, machine: int) -> Path:
        """Returns the run's directory on a machine's disk."""
        return self._disks / str(machine) / "run"

    def start(self, machine: int, arguments: str) -> None:
        """Starts `gossip-jax train`."""
        (disk := self._disks / str(machine)).mkdir(exist_ok=True)
        command = [sys.executable, "-u", "-m", "gossip_jax", "train", *shlex.split(arguments)]
        own = {
            "JAX_PLATFORMS": "cpu",
            "GOSSIP_JAX_SECRET": self._disks.name * 4,
            "PYTHONPATH": str(ROOT),
            "XDG_CACHE_HOME": str(disk / "cache"),
        }
        with (disk / "log").open("w") as log:
            self._processes[machine] = subprocess.Popen(
                inside(self._namespaces[machine], command),
                cwd=disk,
                env=os.environ | own,
                stdout=log,
                stderr=log,
            )

    def join(self, machine: int, further_flags: str = "") -> None:
        """Starts a process of the run, with the present coordinator."""
        run = "--resume run" if self.run_of(machine).exists() else f"{SETTINGS} {self._flags} --out run"
        place = (
            f"--coordinator {address(self.coordinator)}:7000 --num-processes 3 --process-id {machine}"
        )
        self.start(machine, f"{run} {place} --peer-timeout {PEER_TIMEOUT} {further_flags}")

    def signal_all(self, machines: Sequence[int], number: int) -> bool:
        """Sends a signal to every process of some machines, and returns whether there was any."""
        listings = [["ip", "netns", "pids", self._namespaces[machine]] for machine in machines]
        pids = [int(pid) for one in listings for pid in subprocess.check_output(one).split()]
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return bool(pids)

    def kill(self, machines: Sequence[int]) -> None:
        """Kills all processes of some machines."""
        while self.signal_all(machines, signal.SIGKILL):
            pass
        for machine in {*machines} & {*self._processes}:
            self._processes.pop(machine).wait()

    def signal_command(self, machine: int, number: int) -> None:
        """Sends a signal to a machine's command, and not to its children."""
        self._processes[machine].send_signal(number)

    def until_stopped(self, machines: Sequence[int], number: int) -> None:
        """Waits until some commands have ended as after a signal, and turns their machines off."""
        ending = [self._processes.pop(machine) for machine in machines]
        self.until(lambda: all(process.poll() is not None for process in ending))
        codes = [process.returncode for process in ending]
        self.require({*codes} == {128 + number}, f"machines {machines} have exited with {codes}")
        self.kill(machines)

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

    def export(self, machine: int) -> None:
        """Raises CalledProcessError unless a machine can export the run."""
        run = self.run_of(machine)
        arguments = ["export", run, "--out", run.with_name("model.safetensors")]
        subprocess.run([sys.executable, "-m", "gossip_jax", *arguments], cwd=ROOT, check=True)

    def log(self, machine: int) -> str:
        """Returns what a machine's latest command has printed."""
        return (self._disks / str(machine) / "log").read_text()

    def saved(self, machines: Sequence[int]) -> int:
        """Returns the complete epochs in the last checkpoint of which these machines have parts."""
        held = ({part.stem for part in self._parts(machine, "*.worker-?")} for machine in machines)
        return max((int(name.partition(".")[0]) for name in set.intersection(*held)), default=0)

    def stopped_at(self, machine: int) -> Position:
        """Returns the last checkpoint of a machine that is off."""
        return max(RunDirectory(self.run_of(machine)).checkpoints.positions())

    def continued_from(self) -> Position:
        """Returns where the present machines began to train together."""
        config = json.loads((self.run_of(self.present[0]) / "config.json").read_text())
        return began_at(config["resumed"][-1])

    def is_saving(self, machines: Sequence[int]) -> bool:
        """Returns whether one of these machines has an unfinished part."""
        return any(self._parts(machine, "*.unfinished*") for machine in machines)

    def _parts(self, machine: int, pattern: str) -> list[Path]:
        return [*self.run_of(machine).glob(f"checkpoints/{pattern}")]

    def require(self, condition: bool, fault: str) -> None:
        """Exits with the machines' output, unless a condition holds."""
        if not condition:
            started = [one for one in EVERYONE if self.run_of(one).parent.exists()]
            sys.exit(
                "\n".join([*(f"machine {one}:\n{self.log(one)[-2000:]}" for one in started), fault])
            )

    def until(self, condition: Callable[[], object]) -> None:
        """Waits for a condition. Exits if a command ends, or if it takes too long."""
        deadline = time.monotonic() + PATIENCE
        while not condition():
            self.require(time.monotonic() < deadline, "the run has stalled")
            self.require(
                all(one.poll() is None for one in self._processes.values()), "a command has ended"
            )
            time.sleep(0.05)

    def until_ahead(self, machines: Sequence[int]) -> None:
        """Waits until these machines have trained together beyond what any has saved."""
        before = max(self.saved([machine]) for machine in EVERYONE) + 1
        self.until(lambda: self.saved(machines) > before)
        first = self.saved(machines)  # their other files are rewritten after their first checkpoint
        self.until(lambda: self.saved(machines) > first)


class Soak:
    """The events of one run. Each returns a description, once the present machines train again.

    Attributes:
      idle: by kind of event, the longest time of each in which a survivor completed no epoch.
    """

    def __init__(self, machines: Machines, rng: random.Random):
        self._machines, self._rng = machines, rng
        self.idle = collections.defaultdict[str, list[float]](list)

    def draw(self) -> Callable[[], str]:
        """Returns one of the events that are possible now."""
        present, events = self._machines.present, []
        if len(present) < len(EVERYONE):
            events += [self.rejoin] * 8 + [self.late_join] * 4
        if len(present) > 1:
            events += [self.leave, self.kill] * 3 + [self.pause] * 2
            events += [
                self.lose_coordinator,
                self.terminate_coordinator,
                self.terminate_all,
                self.kill_all,
            ]
        return self._rng.choice(events)

    def late_join(self) -> str:
        """A machine joins with an empty disk."""
        machine = self._draw_absent()
        shutil.rmtree(self._machines.run_of(machine), ignore_errors=True)
        return self._join(machine, "late join")

    def rejoin(self) -> str:
        """A machine returns with its disk."""
        return self._join(self._draw_absent(), "rejoin")

    def leave(self) -> str:
        """SIGTERM reaches one machine's command or, as at a shutdown, all its processes."""
        machines, victim = self._machines, self._draw_victim()
        with self._timed("leave"):
            receivers = self._terminate(victim)
            machines.until_stopped([victim], signal.SIGTERM)
            machines.until_ahead(machines.present)
        left, continued = machines.stopped_at(victim), machines.continued_from()
        machines.require(
            left == continued, f"it left at {left}, and the others went on from {continued}"
        )
        return f"SIGTERM to {receivers}: it left at {left}"

    def terminate_all(self) -> str:
        """SIGTERM reaches all machines, seconds apart, and the coordinator's last."""
        machines = self._machines
        present = sorted(machines.present, key=lambda machine: machine == machines.coordinator)
        receivers = [self._terminate(present[0])]
        for machine in present[1:]:
            time.sleep(self._rng.uniform(1, 3))
            receivers.append(self._terminate(machine))
        return f"SIGTERM to {', then '.join(receivers)}: {self._resume_after_stop()}"

    def terminate_coordinator(self) -> str:
        """SIGTERM reaches the coordinator's machine, which stops the run."""
        receivers = self._terminate(self._machines.coordinator)
        return f"SIGTERM to {receivers}, with the coordinator: {self._resume_after_stop()}"

    def kill(self) -> str:
        """One machine loses power."""
        machines, victim = self._machines, self._draw_victim()
        with self._timed("SIGKILL"):
            confirmed, what = self._cut_power([victim])
            machines.until_ahead(machines.present)
        return f"{what}: {self._require_kept(confirmed)}"

    def lose_coordinator(self) -> str:
        """The coordinator's machine loses power. The others start again with the advised command."""
        machines, advice = self._machines, r"resume with: gossip-jax train (.*)\n"
        printed = {machine: len(machines.log(machine)) for machine in machines.present}
        confirmed, what = self._cut_power([machines.coordinator])
        left = machines.present
        machines.until(
            lambda: all(re.search(advice, machines.log(one)[printed[one] :]) for one in left)
        )
        machines.coordinator = left[0]
        for machine in left:
            machines.signal_command(machine, signal.SIGTERM)
        machines.until_stopped(left, signal.SIGTERM)
        for machine in left:
            machines.start(machine, re.findall(advice, machines.log(machine))[-1])
        machines.until_ahead(left)
        return f"{what}, with the coordinator: {self._require_kept(confirmed)}"

    def kill_all(self) -> str:
        """All machines lose power."""
        confirmed, what = self._cut_power(self._machines.present)
        self._resume()
        return f"{what}: {self._require_kept(confirmed)}"

    def pause(self) -> str:
        """One machine is suspended: for seconds, or until the others have continued without it."""
        machines, victim, is_lost = self._machines, self._draw_victim(), self._rng.random() < 0.5
        machines.signal_all([victim], signal.SIGSTOP)
        if is_lost:
            machines.until_ahead([machine for machine in machines.present if machine != victim])
        else:
            time.sleep(self._rng.uniform(1, 3))
        machines.signal_all([victim], signal.SIGCONT)
        machines.until_ahead(machines.present)
        return f"machine {victim} paused {'until it was lost' if is_lost else 'for seconds'}"

    def end(self) -> None:
        """Stops the run by Ctrl-C on one machine, and checks what each has recorded and can export."""
        machines, present = self._machines, self._machines.present
        machines.signal_command(present[-1], signal.SIGINT)
        machines.until_stopped(present, signal.SIGINT)
        for machine in present:
            lines = (machines.run_of(machine) / "metrics.jsonl").read_text().splitlines()
            metrics = [*map(json.loads, lines)]
            epochs = [one["epoch"] for one in metrics]
            machines.require(
                epochs == sorted({*epochs}), f"machine {machine} has recorded an epoch twice"
            )
            machines.require(math.isfinite(metrics[-1]["training_loss"]), "the run has diverged")
            machines.export(machine)

    def _draw_absent(self) -> int:
        return self._rng.choice([one for one in EVERYONE if one not in self._machines.present])

    def _draw_victim(self) -> int:
        machines = self._machines
        return self._rng.choice([one for one in machines.present if one != machines.coordinator])

    def _join(self, machine: int, kind: str) -> str:
        machines = self._machines
        confirmed = machines.saved(machines.present)
        with self._timed(kind):
            machines.join(machine)
            machines.until_ahead(machines.present)
        return f"{kind} of machine {machine}: {self._require_kept(confirmed)}"

    def _terminate(self, machine: int) -> str:
        """Sends SIGTERM, and returns to whom."""
        if self._rng.random() < 0.5:
            self._machines.signal_all([machine], signal.SIGTERM)
            return f"all processes of machine {machine}"
        self._machines.signal_command(machine, signal.SIGTERM)
        return f"the command of machine {machine}"

    def _cut_power(self, victims: Sequence[int]) -> tuple[int, str]:
        """Returns the epochs that all had saved before, and a description."""
        machines, what = self._machines, f"SIGKILL to machines {victims}"
        confirmed = machines.saved(machines.present)
        if self._rng.random() < 0.5:
            machines.freeze_in_snapshot(victims[0])
            what += ", during a snapshot"
        machines.kill(victims)
        return confirmed, what + ", during a save" * machines.is_saving(victims)

    def _resume_after_stop(self) -> str:
        machines, present = self._machines, self._machines.present
        machines.until_stopped(present, signal.SIGTERM)
        positions = {*map(machines.stopped_at, present)}
        self._resume()
        continued = machines.continued_from()
        machines.require(positions == {continued}, f"they saved {positions}, and resumed {continued}")
        return f"all stopped at {continued}"

    def _resume(self) -> None:
        """Starts all machines, also those that had gone earlier."""
        self._machines.coordinator = 0
        for machine in EVERYONE:
            self._machines.join(machine)
        self._machines.until_ahead(EVERYONE)

    def _require_kept(self, confirmed: int) -> str:
        continued = self._machines.continued_from()
        text = f"all had epoch {confirmed}, and continued from {continued}"
        self._machines.require(continued.epoch >= confirmed, text)
        return text

    @contextlib.contextmanager
    def _timed(self, kind: str) -> Iterator[None]:
        """Records the longest time between two epochs that the coordinator's machine has saved."""
        machines, has_ended = self._machines, threading.Event()
        first_seen = dict[int, float]()

        def watch() -> None:
            while True:
                is_last = has_ended.is_set()
                first_seen.setdefault(machines.saved([machines.coordinator]), time.monotonic())
                if is_last:
                    return
                has_ended.wait(0.05)

        thread = threading.Thread(target=watch)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
        self.idle[kind].append(max(b - a for a, b in itertools.pairwise(first_seen.values())))


@contextlib.contextmanager
def soak(flags: str, rng: random.Random) -> Iterator[Soak]:
    """Yields a run that all three machines have joined, the third one late, and ends it."""
    with tempfile.TemporaryDirectory() as disks, network(len(EVERYONE), UNLIMITED) as namespaces:
        machines = Machines(namespaces, Path(disks), flags)
        for machine in (0, 1):
            machines.join(machine, "--without 2")
        machines.until_ahead(machines.present)
        run = Soak(machines, rng)
        run.late_join()
        yield run
        run.end()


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
        yield " ".join(["--workers 3", *words])


def main(
    events: tyro.conf.Positional[int],
    settings: Literal["drawn", "diloco", "gossip"] = "drawn",
    seed: int = 0,
) -> None:
    """Runs the soak, and prints how long the survivors did not train.

    Args:
      events: their number.
      settings: diloco and gossip (4-bit Elastic Gossip with --overlap) are one run of unequal
        processes. With drawn, a run with other settings begins every few events.
      seed: of the events and the drawn settings.
    """
    rng, numbers = random.Random(seed), range(1, events + 1)
    runs = [(PROTOCOLS[settings], numbers)] if settings in PROTOCOLS else []
    if settings == "drawn":
        parts = (
            numbers[first:][:EVENTS_OF_A_DRAWN_RUN] for first in range(0, events, EVENTS_OF_A_DRAWN_RUN)
        )
        runs = [*zip(drawn_flags(random.Random(seed)), parts, strict=False)]
    for flags, of_run in runs:
        print(flags, flush=True)
        with soak(flags, rng) as run:
            for number in of_run:
                time.sleep(rng.uniform(0, 1))
                print(f"{number}: {run.draw()()}", flush=True)
        for kind, seconds in sorted(run.idle.items()):
            print(
                f"seconds without training after a {kind}: median {statistics.median(seconds):.1f}, "
                f"{min(seconds):.1f} to {max(seconds):.1f} in {len(seconds)} events"
            )


if __name__ == "__main__":
    tyro.cli(main)
