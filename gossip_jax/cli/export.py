"""`gossip-jax export`: writes the trained model of a run."""

import dataclasses
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

import jax
import tyro

from gossip_jax.runner.storage import export
from gossip_jax.runner.storage.trained_model import TrainedModel
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.files import require_local
from gossip_jax.runner.util.messages import announce


@dataclasses.dataclass(frozen=True)
class Options:
    """Write the trained model of a run: by default the mean replica at the last checkpoint.

    The result is a safetensors file with tensors such as params.Dense_0.kernel. A task with an export
    function, such as that of gossip-jax finetune, writes a folder instead.
    """

    run: Annotated[Path, tyro.conf.Positional]
    """The run's directory."""
    out: Path | None = None
    """The file or folder to write. A name that ends in .safetensors always gives a file. Default:
    RUN/model.safetensors, or the folder RUN/model."""
    worker: int | None = None
    """Export this worker's replica, counted from 0, instead of the mean replica."""
    best: bool = False
    """Use the checkpoint with the best validation score instead of the last one."""
    frozen: bool = True
    """Include the task's frozen parameters in the file. They are not in checkpoints, so this imports
    the task and calls its frozen function."""
    merge: bool = False
    """After gossip-jax finetune: merge the LoRA adapters into the weights and write a whole model."""
    merge_into: Annotated[str | None, tyro.conf.arg(metavar="{original,MODEL}")] = None
    """Like --merge, but after training on a 4-bit base, merge into the unquantised weights. Use this
    for a model that will be quantised. Give original or, if the base is stored in 4 bits, the name or
    folder of the model that it was made from."""
    dtype: Literal["float32", "bfloat16", "float16", "auto"] | None = None
    """After gossip-jax finetune: the type of the exported weights; auto is the pretrained model's
    type. Default: float32."""
    task: str | None = None
    """The run's task as FILE.py:NAME or MODULE:NAME, if it was passed from Python or was renamed, or
    if you trust a run that you have not trained. Otherwise such a run gives only its arrays."""
    task_dir: Path | None = None
    """The directory in which the run's --task is looked up, if the file has moved. After
    gossip-jax finetune: the new location of the directory in which the run was started."""
    accept_changes: bool = False
    """Export although the task's model or frozen parameters have changed since the run. The file
    records that."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. It exits with 2 on bad input."""
    options = tyro.cli(Options, prog="gossip-jax export", args=arguments)
    make_console()  # makes the output escape what it cannot encode, since messages may hold any path
    if "JAX_PLATFORMS" not in os.environ:  # a running job may hold the accelerators
        jax.config.update("jax_platforms", "cpu")
    with reported(ValueError, OSError):
        _export(options)


def _export(options: Options) -> None:
    if options.merge_into == "":
        raise ValueError("--merge-into must be original, or a model's name or folder; got nothing")
    if options.out is not None:
        require_local(options.out, "--out")
    model = TrainedModel(
        options.run,
        options.worker,
        options.best,
        options.task,
        options.task_dir,
        options.accept_changes,
    )
    scores = model.test_scores  # read before the export, since reading may add a warning
    if options.out is not None:
        out = options.out
    elif export.is_file(model.task, None):
        out = options.run / f"model{export.SUFFIX}"
    else:
        out = options.run / "model"
    summary = export.write(model, out, options.frozen, options.merge, options.dtype, options.merge_into)
    announce(summary)
    caveat = " on the weights that the run trained with" if options.merge_into else ""
    for metric in model.config.task.metrics:
        if metric.name in scores:
            announce(f"test {metric.label}{caveat}: {metric.on_terminal(scores[metric.name])}")
