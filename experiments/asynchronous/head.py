"""Loses the Ray head node during `gossip-jax train --ray`, and resumes the run on a new cluster."""

import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from experiments.asynchronous.cluster import ADDRESS, ray_cluster
from gossip_jax.runner.storage.run_directory import RunDirectory

_TRAIN = ("-m", "gossip_jax", "train", "--ray", ADDRESS)
_SETTINGS = ("--dataset", "quadratic", "--workers", "2", "--steps", "20000", "--eval-every", "1000")


def lose_and_resume() -> Iterator[dict[str, Any]]:
    """Yields how the command ended after all of Ray's processes were killed, and then its result."""
    with tempfile.TemporaryDirectory() as folder:
        out, errors = Path(folder, "run"), Path(folder, "errors")
        with ray_cluster() as cluster, errors.open("w") as file:
            command = cluster.start(*_TRAIN, *_SETTINGS, "--out", out, stdout=file, stderr=file)
            while not (out / "checkpoints" / "1").exists() and command.poll() is None:
                time.sleep(0.1)
            cluster.kill_ray(but=command.pid)
            killed = time.monotonic()
            code = command.wait(600)
            seconds = time.monotonic() - killed
        yield {
            "exit_code": code,
            "seconds": seconds,
            "last_lines": errors.read_text().splitlines()[-4:],
        }
        with ray_cluster() as cluster:
            output = cluster.run(*_TRAIN, "--resume", out)
        resumed = [line for line in output.splitlines() if "resumed" in line]
        yield {"resumed": resumed, "steps": RunDirectory(out).read_result().result.updates}
