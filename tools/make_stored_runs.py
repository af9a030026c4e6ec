"""Makes the stored runs of a release, which `tests/compat` must keep reading.

    git worktree add ../release COMMIT
    PYTHONPATH=../release python tools/make_stored_runs.py

This writes tests/compat/stored/VERSION.tar.xz, with the code on PYTHONPATH. Each run has trained one
epoch. Its `expected.json` holds the metrics of the second epoch, which that same code got by resuming.
Add an archive whenever a stored format changes; never remake an old one with newer code.
"""

import hashlib
import importlib
import json
import shutil
import sys
import tarfile
import tempfile
from contextlib import chdir
from pathlib import Path

import gossip_jax

_STORED = Path(__file__).resolve().parents[1] / "tests/compat/stored"
_COMMON = "--width 4 --workers 2 --epochs 1 --learning-rate 0.05 --backend vmap --checkpoint-every 1"

# An epoch has nine steps, so it ends inside a period, and with delayed messages in flight.
_OPTIONS = {"period": 4, "fragments": 2, "delay": 1, "merge": 0.3, "global_period": 4, "start": 3}

_OF_FIRST_RELEASE = {
    "elastic_gossip": "--p 0.5",
    "elastic_averaging": "--protocol elastic_averaging --period 4 --alpha 0.2",
    "momentum_0": "--p 0.5 --momentum 0",
    "momentum_0_halved": "--p 0.5 --momentum 0 --halve-after 1",
    "momentum_0_all_reduce": "--protocol all_reduce --momentum 0",
}


def runs(version: str) -> dict[str, str]:
    """Returns the flags of each run, by name."""
    if version == "0.1.0":
        return _OF_FIRST_RELEASE
    found = {}
    for name, spec in gossip_jax.protocols.SPECS.items():
        options = [one.name for one in spec.options if one.name in _OPTIONS]
        flags = [f"--{option.replace('_', '-')} {_OPTIONS[option]}" for option in options]
        found[name] = " ".join([f"--protocol {name} --p 0.5", *flags])
    return found | {
        "push_sum_delayed": "--protocol push_sum --delayed",
        "momentum_0": "--p 0.5 --momentum 0",
        "adamw_warmup": "--protocol diloco --period 4 --optimizer adamw --warmup 12 --clip 1",
    }


def train(*flags: str) -> None:
    """Runs the release's `train` command in this process."""
    sys.argv = ["train", *flags]
    package = "experiments" if gossip_jax.__version__ in ("0.1.0", "0.2.0") else "gossip_jax.cli"
    importlib.import_module(f"{package}.train").main()


def remove_local_paths(run: Path) -> None:
    """Shortens the absolute path that orbax writes into each checkpoint."""
    for marker in run.glob("checkpoints/*/commit_success.txt"):
        marker.write_text(f"Checkpoint commit was successful to checkpoints/{marker.parent.name}")
        checksums = marker.with_name("sha256.json")
        digest = hashlib.sha256(marker.read_bytes()).hexdigest()
        checksums.write_text(json.dumps(json.loads(checksums.read_text()) | {marker.name: digest}))


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid, member.gid, member.uname, member.gname, member.mtime = 0, 0, "", "", 0
    return member


def main() -> None:
    """Writes the archive. Arguments, if any, select runs by name."""
    version, selected = gossip_jax.__version__, sys.argv[1:]
    with (
        tempfile.TemporaryDirectory() as scratch,
        chdir(scratch),
        tarfile.open(_STORED / f"{version}.tar.xz", "x:xz") as archive,
    ):
        for name, flags in runs(version).items():
            if selected and name not in selected:
                continue
            train(*_COMMON.split(), *flags.split(), "--out", name)
            resumed = shutil.copytree(name, f"{name}-resumed")
            train("--resume", resumed, "--epochs", "2")
            last = Path(resumed, "metrics.jsonl").read_text().splitlines()[-1]
            Path(name, "expected.json").write_text(last)
            Path(name, ".lock").unlink(missing_ok=True)
            remove_local_paths(Path(name))
            archive.add(name, filter=_anonymous)


if __name__ == "__main__":
    main()
