"""Where the workers run: in threads of this process, or in actors of a Ray cluster."""

import atexit
import contextlib
import functools
import logging
import math
import os
import threading
import time
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

import jax

from gossip_jax.asynchronous import LocalGroup, RayGroup
from gossip_jax.asynchronous.ray_group import connect_to_ray, import_ray
from gossip_jax.runner.asynchronous.worker import LocalTraining, Worker
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.storage.provenance import identity
from gossip_jax.runner.trainer.setup import RunSpec, set_up
from gossip_jax.runner.util import address, cache, extras
from gossip_jax.runner.util.children import flush_output
from gossip_jax.runner.util.flag_names import either, flag
from gossip_jax.runner.util.messages import log

Resources = Mapping[str, float]

ACCELERATORS = ("GPU", "TPU")
# This maps a resource's name in lower case, singular or plural, to Ray's spelling.
_SPELLINGS = {
    name.lower() + end: name for name in ("CPU", "memory", *ACCELERATORS) for end in ("", "s")
}
# A head node that is silent for this long counts as lost. After 60 s, Ray itself would end the process,
# with a C++ message.
_HEAD_SECONDS = 30.0

_trust_network = False  # whether the cluster that `connect` has joined may have public addresses


def connect(config: Resolved, trust_network: bool = False) -> None:
    """Connects this process to the cluster of `--ray`.

    Raises:
      ValueError: Ray is not installed, the address or the workers' resources are malformed, or a node
        has a public address that is not trusted.
      ConnectionError: no cluster answers.
    """
    global _trust_network
    parse_resources(config.asynchrony.worker_resources)
    extras.require("ray", "ray", flag("ray"))
    _trust_network = trust_network
    head = config.asynchrony.ray
    if head == "auto":
        head = os.environ.get("RAY_ADDRESS")
    host = (head or "").rpartition(":")[0].strip("[]")
    if host and not trust_network:
        with contextlib.suppress(OSError):  # `connect_to_ray` reports a name that does not resolve
            _require_private("the Ray head node", host)
    connect_to_ray(config.asynchrony.ray, logging_level=logging.ERROR)
    for node in import_ray().nodes():
        if node["Alive"] and not trust_network:
            _require_private(f"the Ray node {node['NodeManagerHostname']}", node["NodeManagerAddress"])


def _require_private(owner: str, host: str) -> None:
    """Refuses a host with any public address, since Ray may choose any address of a name."""
    # With `trust_network`, `resolve` returns all addresses, and not only the private ones.
    public = address.first_public(address.resolve(host, trust_network=True))
    if public:
        raise address.UntrustedNetworkError(owner, public, either("this command", "this call"))


class ThreadPool:
    """A thread for each worker, on the device that the run's placement gives it."""

    def __init__(self, setup: RunSpec):
        peers = LocalGroup()
        local = LocalTraining(setup)
        self._workers = [Worker(index, lambda: local, peers) for index in setup.engine.workers]

    def call(self, worker: int, method: str, *arguments: Any) -> Any:
        """Calls a method of a `Worker`."""
        return getattr(self._workers[worker], method)(*arguments)

    def check(self) -> None:
        """Does nothing, since threads cannot be lost."""

    def close(self) -> None:
        """Ends the workers."""
        for worker in self._workers:
            worker.stop()


class RayPool:
    """An actor for each worker, with the resources of --worker-resources.

    Ray places the actors, keeps them pending while resources are missing, and restarts those that die.
    """

    def __init__(self, setup: RunSpec):
        ray = self._ray = import_ray()
        stated = parse_resources(setup.config.asynchrony.worker_resources)
        needed = with_defaults(stated, ray.cluster_resources())
        available = ray.available_resources()
        required = " ".join(f"{name}={amount:g}" for name, amount in needed.items())
        free = " ".join(f"{name}={available.get(name, 0):g}" for name in needed)
        log.info(
            f"each worker waits for a node with {required} free ({flag('worker_resources')}); all "
            f"nodes together have {free} free"
        )
        custom = {
            name: amount for name, amount in needed.items() if name not in ("CPU", "GPU", "memory")
        }
        actor = ray.remote(Worker).options(
            num_cpus=needed["CPU"],
            num_gpus=needed.get("GPU", 0),
            memory=needed.get("memory") or None,
            resources=custom,
            max_restarts=-1,
            scheduling_strategy="SPREAD",
            enable_task_events=False,
        )
        data_description = {} if setup.batches.is_streamed else setup.about
        load = functools.partial(_load, setup.config, data_description, needed, _trust_network)
        peers = RayGroup(f"run-{uuid.uuid4().hex}")
        self._actors = [
            actor.remote(worker, functools.partial(load, worker), peers)
            for worker in setup.engine.workers
        ]
        self._address = setup.config.asynchrony.ray
        self._head_answered = time.monotonic()
        self._closed = threading.Event()
        threading.Thread(target=self._watch, daemon=True).start()

    def call(self, worker: int, method: str, *arguments: Any) -> Any:
        """Calls a method of a `Worker`, and blocks for as long as the worker hangs.

        Raises:
          ConnectionError: the worker is down for now, or the pool is closed.
          OSError: the worker's actor could not be created, and will not be restarted.
        """
        if self._closed.is_set():  # after ray.shutdown(), a call would start a new cluster
            raise ConnectionError("the run has ended")
        try:
            return self._ray.get(getattr(self._actors[worker], method).remote(*arguments))
        except self._ray.exceptions.RayError as error:
            if getattr(error, "_actor_init_failed", False):  # Ray does not restart such an actor
                raise OSError(f"worker {worker} cannot start: {str(error).splitlines()[-1]}") from error
            raise ConnectionError(str(error)) from error

    def check(self) -> None:
        """Raises ConnectionError if the run cannot continue."""
        if self._is_head_lost:
            raise ConnectionError(
                f"the Ray head node at {self._address} has not answered for {_HEAD_SECONDS:.0f} s. "
                f"Start the cluster again"
            )

    def close(self) -> None:
        """Ends the workers."""
        self._closed.set()
        if self._is_head_lost:
            atexit.register(_exit_without_ray)
            return
        for actor in self._actors:
            self._ray.kill(actor)

    @property
    def _is_head_lost(self) -> bool:
        return time.monotonic() - self._head_answered > _HEAD_SECONDS

    def _watch(self) -> None:
        """Notes when the head node answers."""
        while not self._closed.wait(1):
            with contextlib.suppress(self._ray.exceptions.RayError, OSError):
                self._ray.util.list_named_actors()
                self._head_answered = time.monotonic()


def _exit_without_ray() -> None:
    """Ends the process at once, with the exit status 2.

    Without the head node, Ray's shutdown hangs, and Ray's threads crash Python's shutdown.
    """
    try:
        flush_output()
    finally:
        os._exit(2)


def _load(
    config: Resolved, about: dict[str, Any], needed: Resources, trust_network: bool, worker: int
) -> LocalTraining:
    """Sets up an actor's process like the command's process, and loads the task for one worker.

    `about` identifies the data that the driver has read, and is empty to skip the comparison.

    Raises:
      ValueError: this machine has other data, or too little memory.
      OSError: a file cannot be read.
    """
    if not trust_network:  # the actor's node may have joined since `connect`
        _require_private("its Ray node", import_ray().util.get_node_ip_address())
    accelerators = [needed[name] for name in ACCELERATORS if name in needed]
    # A worker with GPU=0 or TPU=0 is held to the CPU, since Ray leaves the node's accelerators visible.
    if accelerators and not any(accelerators):
        jax.config.update("jax_platforms", "cpu")
    # Workers that share a GPU must not preallocate: the first would take three quarters of its memory.
    if 0 < needed.get("GPU", 0) < 1:
        os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
    if config.output.cache:
        cache.use()
    dataset = config.load()
    if about and identity(dataset.about) != identity(about):
        raise ValueError(f"the driver has read {about}, but this machine has {dataset.about}")
    return LocalTraining(set_up(config, dataset, workers=[worker]))


def parse_resources(entries: Sequence[str]) -> dict[str, float]:
    """Reads the entries of --worker-resources; raises ValueError for one that Ray could never meet."""
    stated: dict[str, float] = {}
    for entry in entries:
        name, _, text = entry.rpartition("=")
        try:
            amount = float(text)
        except ValueError:
            amount = math.nan
        spelling = _SPELLINGS.get(name.lower(), name)
        if not (name and 0 <= amount < math.inf) or "=" in name:
            rule = "NAME=AMOUNT, separated by spaces, such as GPU=1 CPU=4"
        elif spelling != name:
            rule = f"spelled as in Ray: {spelling}"
        elif name in stated:
            rule = "given once for each name"
        elif name in ACCELERATORS and amount > 1 and not amount.is_integer():
            rule = "whole accelerators, or a fraction of one"
        else:
            stated[name] = amount
            continue
        raise ValueError(f"{flag('worker_resources')} must be {rule}; got {entry!r}")
    return stated


def with_defaults(stated: Resources, cluster: Resources) -> dict[str, float]:
    """Returns a worker's resources: by default one CPU, and one accelerator if the cluster has any.

    The `stated` amounts override these. If they name an accelerator, no other is added.
    """
    defaults = {"CPU": 1.0}
    if not any(name in stated for name in ACCELERATORS):
        for name in ACCELERATORS:
            if cluster.get(name):
                defaults[name] = 1.0
                break
    return defaults | dict(stated)
