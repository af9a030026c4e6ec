"""Our DiLoCo beside torchft's, for the same steps: `python -m experiments.race.duel --help`."""

import itertools
import tempfile
from pathlib import Path

import tyro

from experiments.links.namespaces import require_tools
from experiments.race import data, heats, report, tuning
from experiments.race.__main__ import Options
from experiments.race.entrants import ENTRANTS
from experiments.race.records import Course, Heat
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.cli import make_console, reported

_SETTINGS, _STEPS, _REPEATS = {"protocol": "diloco", "period": 32, "learning_rate": 0.01}, 320, 3


def main(data_dir: Path | None = None, rate: str = "1gbit") -> None:
    """Time both whole commands, and their steps, on the race's task three times, taking turns.

    Args:
      data_dir: Folder with MNIST, as for gossip-jax train.
      rate: One of the race's links.
    """
    race = Options(entrants=("diloco", "torchft"), rate=(rate,))
    done, console = {name: dict[int, Heat]() for name in race.entrants}, make_console()
    with reported(ValueError, OSError), tempfile.TemporaryDirectory(prefix="race") as folder:
        race.check()
        require_tools()
        cache.use()
        course = Course(race.dataset, race.width, race.accuracy)
        tuning.prepare(course, data_dir).save(file := Path(folder, data.FILE))
        for repeat, name in itertools.product(range(_REPEATS), race.entrants):
            plain = ENTRANTS[name]._replace(flags=())
            done[name][repeat] = heats.run(plain, _SETTINGS, _STEPS, rate, file, 0)
    console.print(report.speeds({rate: done}).rich(console.width))


if __name__ == "__main__":
    tyro.cli(main, prog="python -m experiments.race.duel")
