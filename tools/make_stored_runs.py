"""Makes the stored runs of a release, which `tests/compat` must keep reading.

    git worktree add ../release COMMIT
    PYTHONPATH=../release python tools/make_stored_runs.py

This writes tests/compat/stored/VERSION.tar.xz, with the code on PYTHONPATH. Each run has trained one
epoch. Its `expected.json` holds the metrics of the second epoch, which that same code got by resuming.
The run `two_processes` has a folder for each process, `0` and `1`. The run `overlap_pending` was
stopped within its second epoch. The run `long_history` has enough epochs for a block of earlier
metrics, and was resumed for as many again.
Add an archive whenever a stored format changes; never remake an old one with newer code.
"""

import hashlib
import importlib
import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
from contextlib import chdir
from pathlib import Path
from unittest import mock

import gossip_jax

_STORED = Path(__file__).resolve().parents[1] / "tests/compat/stored"
_COMMON = "--width 4 --workers 2 --epochs 1 --learning-rate 0.05 --checkpoint-every 1"
TWO_PROCESSES = "two_processes"
OVERLAP_PENDING, STOPPED_AT = "overlap_pending", 13  # the correction of step 12 is due at step 15
LONG_HISTORY, LONG_EPOCHS = "long_history", 18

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
        "falling_p": "--protocol corrected_gossip --p 1,1/16@9",
        "adamw_warmup": "--protocol diloco --period 4 --optimizer adamw --warmup 12 --clip 1",
        TWO_PROCESSES: "--protocol diloco --period 4 --optimizer adamw",
        OVERLAP_PENDING: "--protocol diloco --period 4 --overlap 3 --epochs 2",
        "overlap_ends_at_exchange": "--protocol diloco --period 3 --overlap 2",
        "overlap_ends_before_due": "--protocol diloco --period 4 --overlap 3",
        "shares": "--protocol local_sgd --period 4 --shares 4 1",
        LONG_HISTORY: f"--p 0.5 --epochs {LONG_EPOCHS}",
    }


def train(*flags: str) -> None:
    """Runs the release's `train` command in this process."""
    sys.argv = ["train", *flags]
    package = "experiments" if gossip_jax.__version__ in ("0.1.0", "0.2.0") else "gossip_jax.cli"
    importlib.import_module(f"{package}.train").main()


def train_until_signal(*flags: str) -> None:
    """Like `train`, with a SIGTERM after exactly `STOPPED_AT` steps."""
    from gossip_jax.runner.trainer.devices.process_group import (
        PauseRequest,  # new in 0.5.0
        Polls,  # new in 0.5.0
    )

    def poll(polls: Polls, step: int) -> PauseRequest:
        polls.next = STOPPED_AT
        if step < STOPPED_AT:
            return PauseRequest.NONE
        signal.raise_signal(signal.SIGTERM)
        return PauseRequest.STOP

    try:
        with mock.patch.object(Polls, "poll", poll):
            train(*flags)
    except SystemExit as exit:
        if exit.code != 128 + signal.SIGTERM:
            raise


def train_on_two_hosts(*flags: str) -> None:
    """Runs `train` in two processes, whose numbers replace `{}` in the flags.

    Their loopback addresses differ, which needs Linux, so that they count as two hosts.
    """
    with socket.create_server(("127.0.0.1", 0)) as free:
        place = f"--coordinator 127.0.0.1:{free.getsockname()[1]} --num-processes 2"
    environment = os.environ | {"GOSSIP_JAX_SECRET": secrets.token_hex(32)}
    processes = []
    try:
        for i in range(2):
            own = f"{place} --process-id {i} --advertise-address 127.0.0.{i + 2}".split()
            own += [flag.format(i) for flag in flags]
            command = [sys.executable, "-m", "gossip_jax", "train", *own]
            processes.append(subprocess.Popen(command, env=environment))
        for process in processes:
            if process.wait(timeout=600):
                raise subprocess.CalledProcessError(process.returncode, process.args)
    finally:
        for process in processes:
            process.terminate()
            process.wait()


def make(name: str, flags: list[str]) -> None:
    """Trains a run in the folder `name`, and resumes a copy of it."""
    if name == TWO_PROCESSES:
        run, each, folders = train_on_two_hosts, "{}", ["0", "1"]
    else:
        run, each, folders, flags = train, "", [""], [*flags, "--backend", "vmap"]
    start = train_until_signal if name == OVERLAP_PENDING else run
    start(*flags, "--out", f"{name}/{each}")
    resumed = shutil.copytree(name, f"{name}-resumed")
    epochs = 2 * LONG_EPOCHS if name == LONG_HISTORY else 2
    run("--resume", f"{resumed}/{each}", "--epochs", str(epochs))
    for folder in folders:
        last = Path(resumed, folder, "metrics.jsonl").read_text().splitlines()[-1]
        Path(name, folder, "expected.json").write_text(last)
        Path(name, folder, ".lock").unlink(missing_ok=True)
        remove_local_paths(Path(name, folder))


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
            make(name, f"{_COMMON} {flags}".split())
            archive.add(name, filter=_anonymous)


if __name__ == "__main__":
    main()
