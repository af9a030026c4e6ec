"""Reads the files, states and notes of earlier checkpoints. docs/architecture.md lists the formats."""

import contextlib
import logging
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import jax
import msgspec
import numpy as np
from jaxtyping import PyTree

from gossip_jax._training.migration import upgrade_state
from gossip_jax.protocols.corrected_gossip import is_correction
from gossip_jax.runner.config.gain import GAIN_TIMES_LAG
from gossip_jax.runner.storage import leaves
from gossip_jax.runner.trainer import drawn_rounds
from gossip_jax.runner.trainer.progress.exchange_state import InFlight, Scheduled
from gossip_jax.runner.trainer.progress.state import EpochLoss, Progress, Shares
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.util.files import utf8_path
from gossip_jax.runner.util.position import Position
from gossip_jax.schedules.traffic import Traffic

UNDECLARED = 1
"""The format that has no `format.json`."""
IN_ORBAX = range(4)
"""The formats that orbax wrote."""
WITH_SHA256 = range(5)
"""The formats whose checksums are in `SHA256_FILE`."""
SHA256_FILE = "sha256.json"

# The local optimizer is the first or the second transformation of the chain with its protocol.
_SGD_MOMENTUM = re.compile(r"\.opt_state\[[01]\]\[0\]\.trace\b")


def upgrade_leaves(
    stored: leaves.Arrays, number: int, settings: Mapping[str, Any], like: PyTree
) -> leaves.Arrays:
    """Returns a checkpoint's leaves under the current names, or raises ValueError if they do not fit.

    Args:
      stored: the leaves.
      number: the format.
      settings: the settings in the checkpoint's notes.
      like: the current state of that run, or its shapes and dtypes.
    """
    if number == 1 and settings.get("momentum") == 0 and "optimizer" not in settings:
        # Release 0.1.0, which had only SGD, kept a momentum buffer that it multiplied by 0.
        return {name: leaf for name, leaf in stored.items() if not _SGD_MOMENTUM.match(name)}
    if number == 1 and settings.get("protocol") == "streaming_diloco":
        # This protocol had a separate outer state for each fragment of the parameters.
        return leaves.by_name(upgrade_state(stored, like))
    if number == 4 and settings.get("balance") and not settings["overlap"]:
        spurious = ".opt_state[1].correction"  # this format added it by mistake when a worker returned
        return {name: leaf for name, leaf in stored.items() if not name.startswith(spurious)}
    if number == 6:  # corrected gossip did not store its gain
        gain = 0  # the initial value of `CorrectionState.gain`
        if settings.get("protocol") == "corrected_gossip":
            # The setting is None if the gain was derived for each step. The corrections may then stem
            # from the largest derived gain, so that is assumed, and the next step shrinks them to fit.
            gain = settings["gain"] or GAIN_TIMES_LAG
        return stored | {
            f"{jax.tree_util.keystr(path)}.gain": np.full(node.gain.shape, gain, np.float32)
            for path, node in jax.tree.leaves_with_path(like, is_leaf=is_correction)
            if is_correction(node)
        }
    return stored


def upgrade_notes(
    notes: dict[str, Any], number: int, previous: Callable[[], Position]
) -> dict[str, Any]:
    """Completes a checkpoint's JSON metadata with the entries that format `number` lacks.

    `previous` returns the position of the checkpoint before this one.
    """
    if number <= 5:
        notes = {"decisions": [], "other_bytes": None, "bytes_unneeded": None} | notes
    if number > 4:
        return notes
    defaults = {"faults": [], "isolated": {}, "lost": {}, "exchange": None, "shares": None}
    # "confirmed" is the last position that all processes have saved. Formats up to 3 do not store it,
    # but each save waited for the one before it, so it is the previous checkpoint's.
    return defaults | {"confirmed": previous(), "loss": msgspec.to_builtins(EpochLoss())} | notes


def upgrade_progress(setup: RunSpec, progress: Progress, notes: Mapping[str, Any]) -> Progress:
    """Adds the loop's state from format 4's note `cursor`, whose meaning depends on the settings."""
    cursor = notes.get("cursor")
    if cursor is None:
        return progress
    progress = progress._replace(
        loss=EpochLoss(tuple(cursor.get("losses", ())), cursor.get("counted", 0))
    )
    if "shares" in cursor:
        history = tuple((step, tuple(shares)) for step, shares in cursor["shares"])
        # Those runs did not weight the mean replica by the shares.
        progress = progress._replace(shares=Shares(history, weigh_mean=False))
    step = setup.engine.steps_done(progress)
    delay = setup.config.communication.overlap
    # With --overlap, "exchanged" is the step of the last exchange, which arrives `delay` steps later.
    if delay and cursor["is_pending"]:
        return progress._replace(exchange=InFlight(cursor["exchanged"] + delay))
    if delay and step > cursor["exchanged"]:
        rounds = drawn_rounds.of_single_run(setup, progress)
        if rounds.communicates_at(step):  # format 4 counted this exchange before it had started
            total = progress.traffic
            unstarted_traffic = drawn_rounds.sent(setup, rounds, [step])
            sent = Traffic(
                total.exchanges - unstarted_traffic.exchanges,
                total.bytes_sent - unstarted_traffic.bytes_sent,
                np.nan,  # the unneeded bytes are unknown
            )
            return progress._replace(exchange=Scheduled(step), traffic=sent)
    return progress


def orbax_notes(path: Path) -> bytes:
    """Returns the notes as JSON text."""
    return _restore(path, {"notes": 0})["notes"].tobytes()


def orbax_leaves(path: Path, prefixes: tuple[str, ...]) -> dict[str, np.ndarray]:
    """Returns the arrays whose names start with one of the prefixes."""
    with _checkpointer(path) as (checkpointer, folder):
        stored: Any = checkpointer.metadata(folder).item_metadata
    names = [name for name in stored.tree["leaves"] if name.startswith(prefixes)]
    return _restore(path, {"leaves": dict.fromkeys(names, 0)})["leaves"] if names else {}


def _restore(path: Path, selection: dict[str, Any]) -> dict[str, Any]:
    """Reads the entries that `selection` names, as NumPy arrays. Only its keys are used."""
    import orbax.checkpoint as ocp  # the import takes seconds

    as_numpy = jax.tree.map(lambda _: ocp.RestoreArgs(restore_type=np.ndarray), selection)
    arguments = ocp.args.PyTreeRestore(item=selection, restore_args=as_numpy, partial_restore=True)
    with _checkpointer(path) as (checkpointer, folder):
        return checkpointer.restore(folder, args=arguments)


@contextlib.contextmanager
def _checkpointer(path: Path) -> Iterator[tuple[Any, Path]]:
    """Yields a checkpointer that waits for no other process, and `path` in a form that it accepts."""
    import orbax.checkpoint as ocp

    single_process = ocp.options.MultiprocessingOptions(primary_host=0, active_processes={0})
    with contextlib.ExitStack() as stack:
        for name in ("absl", "asyncio"):
            logger = logging.getLogger(name)
            stack.callback(logger.setLevel, logger.level)
            logger.setLevel(logging.CRITICAL)  # they log tracebacks of errors that are also raised
        if jax.process_index():  # each process reads as if it were the only one
            module: Any = sys.modules[ocp.multihost.process_index.__module__]
            stack.callback(setattr, module, "process_index", module.process_index)
            module.process_index = lambda: 0
        parent = stack.enter_context(utf8_path(path.parent))
        handler = ocp.PyTreeCheckpointHandler(multiprocessing_options=single_process)
        with ocp.Checkpointer(handler, multiprocessing_options=single_process) as checkpointer:
            yield checkpointer, parent / path.name
