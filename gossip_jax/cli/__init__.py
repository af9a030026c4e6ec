"""The command `gossip-jax`. Each subcommand is a module with `Options` and a `main(arguments)`."""

import argparse
import atexit
import gc
import importlib
import importlib.util
import os
import signal
import sys
from collections.abc import Sequence

from gossip_jax import __version__

COMMANDS = {
    "demo": "Compare protocols on handwritten digits; needs no download.",
    "train": "Train a model on several workers with one protocol.",
    "finetune": "Fine-tune a pretrained language model on a text.",
    "launch": "Start several training processes on this machine.",
    "table": "Run the missing rows of a table of experiments.",
    "report": "Write a report with tables and plots of finished runs.",
    "watch": "Show the progress of runs.",
    "evaluate": "Score the trained model of a run again.",
    "export": "Write the trained model of a run as safetensors.",
    "doctor": "Check this machine's devices, or the link between machines.",
}


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs a subcommand. `arguments` default to those of the process."""
    arguments = sys.argv[1:] if arguments is None else list(arguments)
    if not arguments:
        arguments = ["--help"]
    command = _parser().parse_args(arguments[:1]).command
    flags = arguments[1:]
    start_up()

    gc.disable()  # garbage collection would take much of the imports' time, and find nothing
    module = importlib.import_module(f"{__name__}.{command}")
    gc.freeze()
    gc.enable()
    atexit.register(gc.freeze)  # freezing at exit skips the final garbage collection

    # `launch` passes the flags after -- on to another command.
    command_flags = flags[: flags.index("--")] if "--" in flags else flags
    try:
        if "-h" in command_flags or "--help" in command_flags:
            from gossip_jax.cli import _help

            _help.show(command, module.Options, is_short="--help" not in command_flags)
            raise SystemExit(0)
        module.main(flags)
    except BrokenPipeError:
        # The reader has gone, as after `--help | head`. A run's output handles a broken pipe itself.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise SystemExit(128 + signal.SIGPIPE) from None


def start_up() -> None:
    """Prepares the process for a command. Call it before the command is imported."""
    if importlib.util.find_spec("fcntl") is None:
        raise SystemExit("error: gossip-jax needs Linux, macOS, or Windows with WSL")
    # A KeyboardInterrupt can be lost inside an import, so Ctrl-C ends the process until `make_console`.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)


def _parser() -> argparse.ArgumentParser:
    """Returns a parser of the subcommand's name alone, so that no other subcommand is imported."""
    parser = argparse.ArgumentParser(
        "gossip-jax",
        description="Decentralised and low-communication training in JAX.",
        epilog="`gossip-jax COMMAND -h` explains a command, and --help lists all its flags.",
    )
    parser.add_argument("--version", action="version", version=f"gossip-jax {__version__}")
    commands = parser.add_subparsers(title="commands", dest="command", metavar="COMMAND", required=True)
    for name, summary in COMMANDS.items():
        commands.add_parser(name, help=summary)
    return parser
