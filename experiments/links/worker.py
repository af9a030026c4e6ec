"""One worker of `experiments.network`: trains behind its link and measures speed and traffic.

Run as `python -m experiments.links.worker JOB PROCESS`, where JOB holds the fields of `Job` as JSON.

It drives the trainer's loop itself, because `gossip-jax train` cannot end after a time or at an
accuracy, and because the kernel's counters must be read between the steps and their validation.
"""

import dataclasses
import datetime
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import jax
import numpy as np

from experiments.links import records as link_records
from experiments.links.hosts import BYTES_SENT, COORDINATOR
from experiments.links.namespaces import DEVICE, UNLIMITED, bits_per_second
from experiments.links.records import LinkRecord
from gossip_jax._training import training
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.cluster.runtime import supervise
from gossip_jax.runner.config import Config, Resolved, resolve, typed
from gossip_jax.runner.storage.provenance import describe_environment
from gossip_jax.runner.tasks.images.classification import ACCURACY
from gossip_jax.runner.trainer import evaluation, loop
from gossip_jax.runner.trainer.group import ProcessGroup
from gossip_jax.runner.trainer.program import Programs
from gossip_jax.runner.trainer.setup import Setup, count_traffic, initial_progress, set_up
from gossip_jax.runner.trainer.state import Progress
from gossip_jax.runner.util import cache, memory, numerics
from gossip_jax.runner.util.cli import make_console, make_cpu_devices, reported
from gossip_jax.schedules.traffic import Traffic

_VALIDATION_EXAMPLES = 1_000  # few, because validation is frequent; its time is not measured
_MAX_INTERVAL = 100  # steps; within an interval, workers that do not communicate wait for nobody
_MAX_RACE_INTERVAL = 25  # the same, if the time to the target accuracy is measured
_STEP_SECONDS = 0.05  # a rough guess of one step's computation
_NUM_INTERVALS = 4  # in a measurement, according to that guess
_TIMEOUT = 6000.0  # seconds; one interval may have no exchange, and the next several over a slow link
_ENDLESS = 2**30  # epochs


@dataclasses.dataclass(frozen=True)
class Job:
    """The runs that all workers do in sequence, at one rate."""

    runs: dict[str, dict[str, Any]]  # training settings, by the path of the record
    rate: str
    workers: int
    accuracy: float  # the target, on the validation examples
    straggler: float  # the slowdown factor of the last worker
    seconds: float  # to measure each run; it has at least two intervals
    longest: float  # the time limit of a race
    is_race: bool  # whether a run ends at the target accuracy
    data_dir: str | None

    def is_enough(self, measured: float, total: float, reached: list[float] | None) -> bool:
        """Returns whether a run may end.

        Args:
          measured: its seconds without the first interval.
          total: its seconds with that interval.
          reached: when it reached the target accuracy, if it has.
        """
        if self.is_race:
            return total >= self.longest or reached is not None
        return measured >= self.seconds  # whatever the accuracy: this measures speed


def main() -> None:
    """Runs the command line."""
    make_console()  # from here on, a Ctrl-C is reported to the other processes
    job, process = Job(**json.loads(sys.argv[1])), int(sys.argv[2])
    memory.reuse_freed_blocks()
    options = ProcessOptions(COORDINATOR, job.workers, process, on_lost="stop", peer_timeout=_TIMEOUT)
    make_cpu_devices(1, exactly=True)
    with reported(OSError):
        cache.use()
    supervise(lambda group, _: _run_all(job, group), options, numerics.here())


def _run_all(job: Job, group: ProcessGroup) -> None:
    with reported(ValueError, OSError):
        configs = {path: _config(job, settings) for path, settings in job.runs.items()}
        dataset = next(iter(configs.values())).load()
        programs = Programs(dataset, group)
        for path, config in configs.items():
            record = measure(job, config, set_up(config, dataset, programs, group=group))
            if group.is_first:
                link_records.write(Path(path), record)
                print(f"{Path(path).stem}: {record.updates_per_second:.3g} steps/s", flush=True)


def _config(job: Job, settings: dict[str, Any]) -> Resolved:
    given = {name: typed(name, value) for name, value in settings.items()}
    data_dir = Path(job.data_dir) if job.data_dir else None
    return resolve(Config(**given, backend="shard_map", data_dir=data_dir))


def measure(job: Job, config: Resolved, setup: Setup) -> LinkRecord:
    """Trains until the time is over or, in a race, the accuracy is reached."""
    few = jax.tree.map(lambda leaf: leaf[:_VALIDATION_EXAMPLES], setup.validation)
    # Not earlier, because the learning-rate schedule may depend on the number of epochs.
    endless = dataclasses.replace(config, epochs=_ENDLESS, validate_every=_ENDLESS)
    interval = _interval_steps(job, config, setup)
    setup = setup._replace(config=endless, updates_per_epoch=interval, validation=few)
    measure = _Measure(job, config, setup)
    for progress, _ in loop.epochs_of_one(setup, initial_progress(setup)):
        if measure(progress):
            break
    return measure.record()


class _Measure:
    """Measures every interval of a run, and says when the job has enough."""

    def __init__(self, job: Job, config: Resolved, setup: Setup):
        self._job, self._config, self._setup = job, config, setup
        self._began = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
        self._intervals: list[tuple[Traffic, float, np.ndarray, np.ndarray]] = []
        self._samples: list[list[float]] = []  # steps, seconds, accuracy
        self._reached: list[float] | None = None
        self._seconds, self._counted = 0.0, _counters()

    def __call__(self, progress: Progress) -> bool:
        """Records the slowest worker's seconds, and each worker's bytes without and with framing."""
        job = self._job
        counted = _counters()
        own = [progress.seconds - self._seconds, *(counted - self._counted).tolist()]
        every = np.array(self._setup.group.all_gather(own, "the measurement"))
        self._intervals.append((progress.traffic, float(every[:, 0].max()), every[:, 1], every[:, 2]))
        first, *others = (seconds for _, seconds, *_ in self._intervals)
        measured = sum(others)
        scores = evaluation.scores(self._setup, progress.state, self._setup.validation)
        accuracy = float(scores[ACCURACY.name].mean())
        updates = progress.epoch * self._setup.updates_per_epoch
        self._samples.append([updates, first + measured, accuracy])
        if self._reached is None and accuracy >= job.accuracy:
            self._reached = [updates, first + measured]
        # The traffic of this measurement does not belong to the next interval.
        self._seconds, self._counted = progress.seconds, _counters()
        return len(self._intervals) > 1 and job.is_enough(measured, first + measured, self._reached)

    def record(self) -> LinkRecord:
        """Returns the record of all intervals but the first, in which connections are made."""
        job, setup = self._job, self._setup
        first, last = self._intervals[0][0], self._intervals[-1][0]
        _, seconds, sent, framed = (list(column) for column in zip(*self._intervals[1:], strict=True))
        return LinkRecord(
            settings=link_records.settings(self._config, job.rate, job.accuracy, job.straggler),
            updates=len(seconds) * setup.updates_per_epoch,
            seconds=float(np.sum(seconds)),
            exchanges=int(last.exchanges - first.exchanges),
            bytes_counted=(last.bytes_sent - first.bytes_sent).tolist(),
            bytes_sent=np.sum(sent, axis=0).tolist(),
            bytes_framed=None if job.rate == UNLIMITED else np.sum(framed, axis=0).tolist(),
            samples=self._samples,
            reached=self._reached,
            provenance=describe_environment(setup.program.placement)
            | {"began": self._began, "cpus": os.cpu_count(), "load": os.getloadavg()[1]},
        )


def _counters() -> np.ndarray:
    """Returns the bytes sent so far, as the kernel counts them for the device and for its queue.

    The kernel hands its devices packets of up to 64 KiB, with one header each; the queue counts them as
    the packets that they become on a cable, with all their headers. An unlimited link has no queue.
    """
    sent = int(BYTES_SENT.read_text())
    show = ["tc", "-statistics", "-json", "qdisc", "show", "dev", DEVICE]
    queues = json.loads(subprocess.run(show, check=True, capture_output=True).stdout)
    return np.array([sent, queues[0].get("bytes", 0)])


def _interval_steps(job: Job, config: Resolved, setup: Setup) -> int:
    """Returns the steps of an interval, such that a measurement has several intervals.

    If workers synchronise every τ steps, an interval ends at such a step: in between they drift apart.
    """
    rounds = training.draw_rounds(setup.draw, setup.key, 1, 1_000)
    sent = count_traffic(setup, rounds).bytes_sent.mean() / 1_000
    step = _STEP_SECONDS + 8 * sent / bits_per_second(job.rate)
    longest = _MAX_RACE_INTERVAL if job.is_race else _MAX_INTERVAL
    interval = min(max(int(job.seconds / _NUM_INTERVALS / step), 1), longest)
    return min(-(-interval // config["period"]) * config["period"], setup.updates_per_epoch)


if __name__ == "__main__":
    main()
