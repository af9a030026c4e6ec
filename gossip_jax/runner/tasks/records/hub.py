"""Finds datasets by name on the Hugging Face Hub, and downloads them with the extra `finetune`.

A dataset's *card* is its README.md, which may describe several *configurations*, each with its files.
"""

import contextlib
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from rich.filesize import decimal

from gossip_jax.runner.tasks.records import layout
from gossip_jax.runner.util import extras
from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.messages import progress

_NAME = re.compile(
    r"(?P<scheme>hf:/+datasets/)?(?P<repo>\w[\w.-]*/\w[\w.-]*)(@(?P<revision>[^/]+))?(/(?P<part>.+))?"
)
_SUFFIXES = (*layout.RECORD_SUFFIXES, *layout.TEXT_SUFFIXES, *layout.PACKED_SUFFIXES)

Kind = Literal["model", "dataset"]


def parsed_name(path: Path) -> re.Match[str] | None:
    """Returns the parts of OWNER/NAME[@REVISION][/PART], or None for a local path.

    A path need not exist to count as local, since it may be mistyped. It is enough that its first
    component exists or, without the prefix hf://, that NAME has the extension of a data file.
    """
    match = _NAME.fullmatch(path.as_posix())
    if match is None or ".." in path.parts or os.path.lexists(path.parts[0]):
        return None
    is_file_name = Path(match["repo"]).suffix[1:].lower() in _SUFFIXES
    if is_file_name and not match["scheme"]:
        return None
    return match


def pinned(path: Path) -> Path:
    """Returns the name of a Hub dataset with its current commit. A local path is returned unchanged."""
    match = parsed_name(path)
    if not match:
        return path
    commit = fetch("dataset", match["repo"], match["revision"], [layout.CARD]).name
    return Path(f"{match['scheme'] or ''}{match['repo']}@{commit}", match["part"] or "")


def is_pinned_as(stored: Path | str | None, given: Path | str | None) -> bool:
    """Whether `stored` names a commit of the dataset that `given` names without one.

    `given` may name a branch or a tag, which is ignored.
    """
    name, num_commits = re.subn(r"@[0-9a-f]{40}\b", "", str(stored))
    return bool(num_commits) and name == re.sub(r"@(?![0-9a-f]{40})[^/]+", "", str(given))


def locate(path: Path, train_split: str | None = None) -> Path:
    """Returns the local path of a dataset. For a Hub dataset, it downloads the uncached data files.

    With a `train_split`, which may be "" for the usual one, the files of unused splits are left out.

    Raises:
      ValueError: there is no such dataset, or it cannot be downloaded.
    """
    match = parsed_name(path)
    if not match:
        return path
    extras.require("huggingface_hub", "finetune", f"{path} does not exist, and a Hub dataset")
    repo = match["repo"]
    part = match["part"]
    folder = fetch("dataset", repo, match["revision"], [layout.CARD])
    if part:
        patterns = [part, f"{part}/*"]
    else:
        patterns = _data_patterns(layout.default_configuration(folder, repo), train_split)
    _announce_size(repo, folder.name, patterns)
    fetch("dataset", repo, folder.name, patterns)
    local = folder / (part or "")
    if not local.exists():
        raise ValueError(f"the dataset {repo} has no {part or 'data files'}")
    return local


def _data_patterns(configuration: layout.Configuration, train_split: str | None) -> list[str]:
    """Returns the patterns of the files to download. In the Hub's patterns, any * crosses folders.

    They are the card's patterns for the used splits, or else match data files by their extensions.
    If `train_split` is None, all splits count as used.
    """
    declared_splits = [split for split, _ in configuration.patterns]
    used_splits = (
        layout.roles(declared_splits, train_split)
        if declared_splits and train_split is not None
        else declared_splits
    )
    patterns = [
        pattern.removeprefix("./").replace("**/", "*")
        for split, pattern in configuration.patterns
        if split in used_splits
    ]
    if patterns:
        return patterns
    prefix = "" if train_split is None else configuration.folder
    return [f"{prefix}*.{suffix}" for suffix in _SUFFIXES]


def _announce_size(repo: str, revision: str | None, patterns: list[str]) -> None:
    """Says how much a download will fetch, if any of its files are not cached."""
    import huggingface_hub
    from huggingface_hub.utils.tqdm import disable_progress_bars

    with contextlib.suppress(Exception), disable_progress_bars():  # the download reports any error
        files = huggingface_hub.snapshot_download(
            repo, repo_type="dataset", revision=revision, allow_patterns=patterns, dry_run=True
        )
        sizes = [file.file_size or 0 for file in files if file.will_download]
        if sizes:
            progress.info(f"downloading {len(sizes):,} file(s) of {repo}: {decimal(sum(sizes))}")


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
    leaves_bars_on = is_set_by_user or (shows_progress and sys.stderr.isatty())
    try:
        with contextlib.nullcontext() if leaves_bars_on else disable_progress_bars():
            folder = snapshot_download(
                name, repo_type=kind, revision=revision, allow_patterns=list(patterns)
            )
    except Exception as error:  # the client passes on the errors of its HTTP and Xet libraries
        raise ValueError(f"{kind} {_explain_failure(error, name, revision)}") from error
    return Path(folder)


def _explain_failure(error: BaseException, name: str, revision: str | None) -> str:
    """Describes a failed download in one line."""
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
