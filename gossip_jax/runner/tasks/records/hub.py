"""Finds a dataset: on this machine, or by name on the Hugging Face Hub."""

import contextlib
import os
import re
from pathlib import Path

from rich.filesize import decimal

from gossip_jax.runner.tasks import downloads
from gossip_jax.runner.tasks.records import card, layout
from gossip_jax.runner.util import extras
from gossip_jax.runner.util.messages import progress

_NAME = re.compile(
    r"(?P<scheme>hf:/+datasets/)?(?P<repo>\w[\w.-]*/\w[\w.-]*)(@(?P<revision>[^/]+))?(/(?P<part>.+))?"
)
_SUFFIXES = (*layout.RECORD_SUFFIXES, *layout.TEXT_SUFFIXES, *layout.PACKED_SUFFIXES)


def is_name(path: Path) -> bool:
    """Whether a path is OWNER/NAME[@REVISION][/PART], and not a mistyped local path."""
    found = _NAME.fullmatch(path.as_posix())
    if found is None or ".." in path.parts or os.path.lexists(path.parts[0]):
        return False
    return bool(found["scheme"]) or Path(found["repo"]).suffix[1:].lower() not in _SUFFIXES


def pinned(path: Path) -> Path:
    """Returns the name of a Hub dataset with its present commit, and a local path as it is."""
    found = _NAME.fullmatch(path.as_posix())
    if found is None or not is_name(path):
        return path
    commit = downloads.fetch("dataset", found["repo"], found["revision"], [card.NAME]).name
    return Path(f"{found['scheme'] or ''}{found['repo']}@{commit}", found["part"] or "")


def is_pinned_as(stored: Path | str | None, given: Path | str | None) -> bool:
    """Whether `stored` names a commit of the dataset that `given` names without one."""
    name, commits = re.subn(r"@[0-9a-f]{40}\b", "", str(stored))
    return bool(commits) and name == re.sub(r"@(?![0-9a-f]{40})[^/]+", "", str(given))


def locate(path: Path, train_split: str | None = None) -> Path:
    """Returns a local path as it is. Of a Hub dataset, it downloads the data files that are not cached.

    With a `train_split`, which may be "" for the usual one, those of unused splits are left out.

    Raises:
      ValueError: there is no such dataset, or it cannot be downloaded.
    """
    found = _NAME.fullmatch(path.as_posix())
    if found is None or not is_name(path):
        return path
    extras.require("huggingface_hub", "finetune", f"{path} does not exist, and a Hub dataset")
    repo, part = found["repo"], found["part"]
    folder = downloads.fetch("dataset", repo, found["revision"], [card.NAME])
    if part:
        patterns = [part, f"{part}/*"]
    else:
        within, declared, _ = card.default(folder, repo)
        used = [split for split, _ in declared]
        used = layout.roles(used, train_split) if used and train_split is not None else used
        patterns = [
            one.removeprefix("./").replace("**/", "*") for split, one in declared if split in used
        ]
        within = "" if train_split is None else within
        patterns = patterns or [f"{within}*.{suffix}" for suffix in _SUFFIXES]
    _announce_size(repo, folder.name, patterns)
    downloads.fetch("dataset", repo, folder.name, patterns)
    if not (local := folder / (part or "")).exists():
        raise ValueError(f"the dataset {repo} has no {part or 'data files'}")
    return local


def _announce_size(repo: str, revision: str | None, patterns: list[str]) -> None:
    import huggingface_hub
    from huggingface_hub.utils.tqdm import disable_progress_bars

    with contextlib.suppress(Exception), disable_progress_bars():  # the download reports any error
        files = huggingface_hub.snapshot_download(
            repo, repo_type="dataset", revision=revision, allow_patterns=patterns, dry_run=True
        )
        if sizes := [file.file_size or 0 for file in files if file.will_download]:
            progress.info(f"downloading {len(sizes):,} file(s) of {repo}: {decimal(sum(sizes))}")
