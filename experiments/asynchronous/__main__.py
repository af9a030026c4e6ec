"""Measures asynchronous gossip, and prints one JSON object for each result.

The studies on Ray need root: they start their cluster in network namespaces.
"""

import dataclasses
import json
import os
import sys
from typing import Literal

import jax
import tyro

from experiments.asynchronous import accuracy, dispatch, faults, head, memory, rates
from experiments.asynchronous.cluster import ray_cluster
from experiments.links import namespaces
from gossip_jax.runner import Config
from gossip_jax.runner.tasks.shards import Shards

_HOSTS = "GOSSIP_JAX_STUDY_HOSTS"  # names the namespaces, for the process that runs inside one


@dataclasses.dataclass(frozen=True)
class Study:
    """A measurement of asynchronous gossip."""

    name: tyro.conf.Positional[
        Literal["rates", "rates-ray", "dispatch", "memory", "faults", "head", "accuracy"]
    ]
    p: float = 1 / 32
    """rates, dispatch, accuracy: the communication probability."""
    seconds: float = 20.0
    """rates: the duration of each measurement."""
    repeats: int = 3
    """rates, dispatch: the number of measurements."""
    steps: int = 3000
    """dispatch: the steps of the fastest worker in each measurement."""
    megabytes: int = 400
    """memory: the size of a replica."""
    wire_dtype: Literal["bfloat16"] | None = None
    """memory: the dtype of snapshots."""
    faults: int = 20
    """faults: their number. Host 2 is behind 100 Mbit/s."""
    methods: tuple[accuracy.Method, ...] = tuple(accuracy.METHODS)
    """accuracy: the methods to train."""
    seeds: int = 3
    """accuracy: the number of seeds."""
    width: int = 1024
    """accuracy: the width of the MLP, which trains on MNIST ($TFDS_DATA_DIR) for five epochs."""
    target: float = 0.95
    """accuracy: the validation accuracy to which the time is measured."""
    shards: Shards = "iid"
    """accuracy: the partition of the training set."""


def main() -> int:
    """Runs the study that the command line names."""
    study = tyro.cli(Study)
    if study.name in ("rates-ray", "faults") and _HOSTS not in os.environ:
        return _run_in_cluster(3 if study.name == "faults" else 1)
    mnist = Config(dataset="mnist", steps=2000, eval_every=200, width=study.width, shards=study.shards)
    mnist = mnist.replace(p=study.p)
    jax.config.update("jax_num_cpu_devices", 4)
    results = {
        "rates": lambda: rates.on_threads(study.p, study.seconds, study.repeats),
        "rates-ray": lambda: rates.on_ray(study.p, study.seconds, study.repeats),
        "dispatch": lambda: dispatch.measure(study.p, study.steps, study.repeats),
        "memory": lambda: memory.measure(study.megabytes, study.wire_dtype),
        "faults": lambda: faults.inject(os.environ[_HOSTS].split(), study.faults),
        "head": head.lose_and_resume,
        "accuracy": lambda: accuracy.measure(mnist, study.methods, study.seeds, study.target),
    }
    for result in results[study.name]():
        print(json.dumps(result | {"load_average": round(os.getloadavg()[0], 1)}), flush=True)
    return 0


def _run_in_cluster(num_hosts: int) -> int:
    """Runs this command again on the head node of a new cluster."""
    try:
        with ray_cluster(num_hosts) as cluster:
            if num_hosts > 1:
                namespaces.limit_link(cluster.hosts[-1], "100mbit")
            cluster.environment[_HOSTS] = " ".join(cluster.hosts)
            code = cluster.start("-m", "experiments.asynchronous", *sys.argv[1:]).wait()
            print(json.dumps({"unroutable_packets": cluster.unroutable_packets()}))
            return code
    except OSError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
