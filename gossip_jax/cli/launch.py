"""`gossip-jax launch`: starts several processes of a training run on this machine."""

import dataclasses
import os
import signal
import sys
from collections.abc import Sequence
from typing import Annotated

import tyro

from gossip_jax._base import checks
from gossip_jax.cluster import hardware, launcher
from gossip_jax.cluster.authentication import shared_secret
from gossip_jax.cluster.coordinator import serve
from gossip_jax.cluster.launcher import check_slowdown
from gossip_jax.runner.util.address import (
    ALL_INTERFACES,
    Address,
    free_port,
    listen,
    listening_addresses,
)
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.errors import os_errors_prefixed
from gossip_jax.runner.util.interrupts import WARNING_SIGNALS
from gossip_jax.runner.util.messages import announce

_MAX_PROCESSES = 256  # each needs hundreds of megabytes before it has read any data


@dataclasses.dataclass(frozen=True)
class Options:
    """Start one training run as several processes on this machine.

    Arguments after -- go to gossip-jax train, or to gossip-jax finetune if the first one is "finetune".
    Signals are forwarded. If a process fails, all exit with its exit code. If one is killed, the others
    continue, unless --on-lost stop is given.
    """

    processes: int | None = None
    """Number of processes."""

    straggler: float = 1.0
    """Slow the last process down by this factor, including its communication, to see what a straggler
    costs. Linux only."""

    coordinator_only: Annotated[str | None, tyro.conf.arg(metavar="[HOST:]PORT")] = None
    """Start only a coordinator, at this address, or at this port of all interfaces. Pass its address
    as --coordinator to the processes on other machines; the run then survives the loss of any of them,
    including process 0.
    """

    trust_network: bool = False
    """With --coordinator-only: allow addresses outside loopback and the private ranges."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. Exits with the code of the first process that failed, or 2 on bad input."""
    make_console()  # makes the output escape what it cannot encode, since messages may hold any path
    words = sys.argv[1:] if arguments is None else list(arguments)
    separator = words.index("--") if "--" in words else len(words)
    launch_arguments = words[:separator]
    train_arguments = words[separator + 1 :]
    options = tyro.cli(Options, prog="gossip-jax launch", args=launch_arguments)
    with reported(ValueError, OSError):
        if options.coordinator_only is not None:
            if options.processes is not None or train_arguments or options.straggler != 1:
                raise ValueError(
                    "launch: --coordinator-only starts no training and takes no other flags than "
                    "--trust-network"
                )
            # After a scheduler's warning, the processes still need the coordinator to save their run.
            for signal_number in WARNING_SIGNALS:
                signal.signal(signal_number, signal.SIG_IGN)
            addresses = _standalone_addresses(options.coordinator_only, options.trust_network)
            listeners = [listen(address) for address in addresses]
            serve(listeners, shared_secret(), trust_network=options.trust_network)
            return
        check_slowdown("launch", options.straggler)
        commands = _commands(options.processes, train_arguments)
    raise SystemExit(launcher.run(commands, _environment(len(commands)), options.straggler))


def _standalone_addresses(text: str, trust_network: bool) -> list[Address]:
    """Returns where to listen for the [HOST:]PORT of --coordinator-only."""
    if ":" not in text:
        port = Address.parse(f"localhost:{text}").port  # parsing validates the port
        return [Address(ALL_INTERFACES, port)]
    with os_errors_prefixed(f"launch: --coordinator-only {text}"):
        return listening_addresses(Address.parse(text), trust_network)


def _commands(processes: int | None, train_arguments: Sequence[str]) -> list[list[str]]:
    """Returns the command line of each process, or raises ValueError."""
    num_processes = checks.at_least_one("launch", "--processes", processes)
    if num_processes > _MAX_PROCESSES:
        raise ValueError(f"launch: --processes must be at most {_MAX_PROCESSES}; got {num_processes}")
    for name in ("--coordinator", "--num-processes", "--process-id"):
        if any(argument.split("=")[0] == name for argument in train_arguments):
            raise ValueError(f"launch: {name} is set for each process; leave it out after --")
    if not train_arguments or train_arguments[0] not in ("train", "finetune"):
        train_arguments = ["train", *train_arguments]
    command = launcher.module_command("gossip_jax", *train_arguments)
    command += ["--coordinator", f"localhost:{free_port()}", "--num-processes", str(num_processes)]
    return [[*command, "--process-id", str(process)] for process in range(num_processes)]


def _environment(count: int) -> dict[str, str]:
    """Returns the environment of `count` processes.

    They divide the GPUs among themselves, as on any host. With too few GPUs, all use the CPU.
    """
    environment = dict(os.environ)
    num_gpus = hardware.visible_pool().size
    if count > 1:  # with this variable, all processes would take the same devices
        environment.pop(hardware.LOCAL_DEVICES_VARIABLE, None)
    if 0 < num_gpus < count and "JAX_PLATFORMS" not in environment:  # NCCL cannot share a GPU
        announce(f"warning: {count} processes, but only {num_gpus} GPU(s): all use the CPU")
        environment["JAX_PLATFORMS"] = "cpu"
    return environment
