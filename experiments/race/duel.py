"""Our DiLoCo beside torchft's, for the same steps: `python -m experiments.race.duel --help`."""

import itertools
import tempfile
from pathlib import Path

import tyro

from experiments.race import data, heats, preparation, report
from experiments.race.__main__ import Options
from experiments.race.courses import COURSES, SHORT
from experiments.race.entrants import ENTRANTS
from experiments.race.records import Heat
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.cli import make_console, reported

_DILOCO = {"protocol": "diloco", "period": 32, "outer_momentum": 0.9}
_SETTINGS = _DILOCO | {"learning_rate": 0.01, "batch_size": SHORT.batch_size}
_NAMES, _STEPS, _REPEATS = ("diloco", "torchft"), 320, 3


def main(data_dir: Path | None = None, rate: str = "1gbit") -> None:
    """Time both whole commands, and their steps, on the short course three times, taking turns.

    Args:
      data_dir: Folder with MNIST, as for gossip-jax train.
      rate: One of the race's links.
    """
    done, console = {name: dict[int, Heat]() for name in _NAMES}, make_console()
    with reported(ValueError, OSError), tempfile.TemporaryDirectory(prefix="race") as folder:
        Options(entrants=_NAMES, rate=(rate,)).checked()
        cache.use()
        preparation.prepare(COURSES["short"], data_dir).save(file := Path(folder, data.FILE))
        for repeat, name in itertools.product(range(_REPEATS), _NAMES):
            done[name][repeat] = heats.run(ENTRANTS[name], _SETTINGS, _STEPS, 0, rate, file, 0)
    console.print(report.speeds({rate: done}).rich(console.width))


if __name__ == "__main__":
    tyro.cli(main, prog="python -m experiments.race.duel")
