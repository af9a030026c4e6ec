"""`--workers auto`, which becomes a number before the other flags are parsed, as they depend on it."""

import argparse
import itertools
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from gossip_jax.runner import resume
from gossip_jax.runner.elastic import discovery
from gossip_jax.runner.elastic.gpus import LOCAL_DEVICES_VARIABLE
from gossip_jax.runner.elastic.options import AUTO, ProcessOptions
from gossip_jax.runner.util.cli import flag, reported

_MIN_WORKERS = 2  # a single one would have nobody to communicate with
_COUNT_DEVICES = "import jax; print(jax.default_backend(), jax.local_device_count())"


def resolve(arguments: Sequence[str]) -> list[str]:
    """Returns the arguments of train or finetune with a worker for each device of all processes.

    A resumed run keeps its number. If the processes are detected with `--coordinator auto`, the result
    names them too.
    """
    if ("--workers", AUTO) not in itertools.pairwise(
        arguments
    ) and f"--workers={AUTO}" not in arguments:
        return list(arguments)
    with reported(ValueError, OSError, argparse.ArgumentError):
        given, _ = _parser().parse_known_args(arguments)
        if given.workers != AUTO:
            return list(arguments)
        if given.resume:
            return _with(arguments, workers=resume.stored_config(given.resume).training.workers)
        if given.ray:
            raise ValueError(
                "--workers auto cannot count the devices of a --ray cluster: give a number"
            )
        processes = ProcessOptions(
            given.coordinator, given.num_processes, given.process_id, join_timeout=given.join_timeout
        )
        processes = discovery.resolve(processes.checked())
    if given.coordinator == AUTO:
        arguments = _with(
            arguments,
            coordinator=processes.coordinator,
            num_processes=processes.num_processes,
            process_id=processes.process_id,
            **({"on_lost": "stop"} if processes.on_lost == "stop" else {}),
        )
    each = max(_local_devices(processes.is_distributed) // max(given.devices_per_worker, 1), 1)
    return _with(arguments, workers=max(each * (processes.num_processes or 1), _MIN_WORKERS))


def _parser() -> argparse.ArgumentParser:
    """Parses the few flags that the number depends on."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    for name, kind, default in (
        ("workers", str, None),
        ("devices_per_worker", int, 1),
        ("resume", Path, None),
        ("ray", str, None),
        ("coordinator", str, None),
        ("num_processes", int, None),
        ("process_id", int, None),
        ("join_timeout", float, ProcessOptions.join_timeout),
    ):
        spellings = dict.fromkeys([flag(name), f"--{name}"])
        parser.add_argument(*spellings, type=kind, default=default)
    return parser


def _with(arguments: Sequence[str], **values: object) -> list[str]:
    """Appends flags. The last value of a flag is the one that counts."""
    return [*arguments, *(f"{flag(name)}={value}" for name, value in values.items())]


def _local_devices(is_distributed: bool) -> int:
    """Counts in another process, since this one must not have devices yet. 1 if JAX finds none."""
    done = subprocess.run([sys.executable, "-P", "-c", _COUNT_DEVICES], capture_output=True, text=True)
    if done.returncode:  # the run meets the same error, and reports it
        return 1
    *_, platform, count = done.stdout.split()
    if is_distributed and platform == "gpu" and (own := os.environ.get(LOCAL_DEVICES_VARIABLE)):
        return len(own.split(","))
    return int(count)
