"""The programs in the race, and their commands."""

import subprocess
import sys
from typing import NamedTuple

from experiments.links import hosts
from experiments.race.courses import Settings
from experiments.race.data import MODEL, RUN, WORKERS
from gossip_jax.cluster import launcher
from gossip_jax.runner.util.flag_names import flag

COMMON = {"task": "experiments.race.task:task", "workers": WORKERS}
"""The settings of all our runs."""

PEERS_PYTHON = hosts.ROOT / ".venv-peers" / "bin" / "python"
"""That of PyTorch's entrants, which `make peers` creates: torchft has no build for ours."""


class Entrant(NamedTuple):
    """A program in the race."""

    label: str
    algorithm: str  # a key of `Rules.searches`
    needs: tuple[str, ...] = ()  # the modules of a program that is not ours

    def versions(self) -> dict[str, str]:
        """Returns the versions of the libraries that it trains with."""
        names, python = (self.needs, PEERS_PYTHON) if self.needs else (("jax",), sys.executable)
        code = "import importlib.metadata, sys; print(*map(importlib.metadata.version, sys.argv[1:]))"
        found = subprocess.check_output([python, "-c", code, *names], text=True).split()
        return dict(zip(names, found, strict=True))

    def command(self, settings: Settings, steps: int, host: int) -> list[str]:
        """Returns the command of a host, to be run in the folder with the data."""
        period = settings.get("period", 1)  # after an exchange, equal replicas share one score
        settings = {
            "steps": steps,
            "eval_every": period * max(round(steps / 10 / period), 1),
        } | settings
        if self.needs:
            own = {name: value for name, value in settings.items() if name != "protocol"}
            flags = _flags(own | {"host": host})
            return launcher.module_command("experiments.race.pytorch", *flags, python=str(PEERS_PYTHON))
        flags = _flags(COMMON | settings | {"out": RUN} | ({} if host else {"export": MODEL}))
        flags += ["--no-collect-models", *hosts.member(host, WORKERS)]
        return launcher.module_command("gossip_jax", "train", *flags)


def _flags(settings: Settings) -> list[str]:
    return [word for name, value in settings.items() for word in (flag(name), str(value))]


ENTRANTS = {
    "all_reduce": Entrant("All-reduce", "all_reduce"),
    "corrected_gossip_4bit": Entrant("Corrected gossip, 4 bits", "corrected_gossip_4bit"),
    "elastic_gossip_4bit": Entrant("Elastic Gossip, 4 bits", "elastic_gossip_4bit"),
    "diloco": Entrant("DiLoCo", "diloco"),
    "sparse_loco_2bit": Entrant("SparseLoCo, 2 bits", "sparse_loco_2bit"),
    "ddp": Entrant("PyTorch DDP", "all_reduce", ("torch",)),
    "torchft": Entrant("torchft DiLoCo", "torchft", ("torch", "torchft")),
}
