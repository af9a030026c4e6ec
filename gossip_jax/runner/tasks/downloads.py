"""Downloads models and datasets from the Hugging Face Hub. Only calling it needs the extra."""

import contextlib
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from gossip_jax.runner.util.files import brief

Kind = Literal["model", "dataset"]


def fetch(
    kind: Kind, name: str, revision: str | None, patterns: Sequence[str], shows_progress: bool = True
) -> Path:
    """Downloads the matching files that are not cached, and returns their folder, named by the commit.

    Raises:
      ValueError: there is no such repository, or it cannot be downloaded.
    """
    from huggingface_hub import constants, snapshot_download
    from huggingface_hub.utils.tqdm import disable_progress_bars

    is_set_by_user = constants.HF_HUB_DISABLE_PROGRESS_BARS is not None
    keeps_bars = is_set_by_user or (shows_progress and sys.stderr.isatty())
    try:
        with contextlib.nullcontext() if keeps_bars else disable_progress_bars():
            found = snapshot_download(
                name, repo_type=kind, revision=revision, allow_patterns=[*patterns]
            )
    except Exception as error:  # the client passes on the errors of its HTTP and Xet libraries
        raise ValueError(f"{kind} {_explain(error, name, revision)}") from error
    return Path(found)


def _explain(error: BaseException, name: str, revision: str | None) -> str:
    """One line for a failed download."""
    from huggingface_hub import errors

    if isinstance(error, errors.LocalEntryNotFoundError) and error.__cause__ is not None:
        error = error.__cause__
    status = getattr(getattr(error, "response", None), "status_code", None)
    if isinstance(error, errors.HFValidationError):
        return f"{name!r} is neither a folder nor a Hugging Face name such as OWNER/NAME"
    if isinstance(error, errors.GatedRepoError):
        return f"{name} is gated: accept its terms on Hugging Face, then run `hf auth login`"
    if isinstance(error, errors.RevisionNotFoundError):
        return f"{name} has no revision {revision!r}"
    if status in (401, 403, 404):
        return (
            f"{name} is not a folder and was not found on Hugging Face (HTTP {status}); check "
            f"the name, or run `hf auth login` if it is private"
        )
    if isinstance(error, OSError) and error.filename is not None:
        return f"{name} cannot be stored: {error.filename}: {error.strerror}"
    is_offline = isinstance(error, errors.OfflineModeIsEnabled)
    reason = "HF_HUB_OFFLINE is set" if is_offline else brief(error)
    return (
        f"{name} is not a folder or in the cache, and cannot be downloaded ({reason}); check the "
        f"network connection, or give a local folder"
    )
