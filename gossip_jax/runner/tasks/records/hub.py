"""Finds a dataset: on this machine, or by name on the Hugging Face Hub."""

import contextlib
import os
import re
from pathlib import Path

from gossip_jax.runner.tasks.records import card, layout
from gossip_jax.runner.util import extras
from gossip_jax.runner.util.files import brief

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


def locate(path: Path) -> Path:
    """Returns a local path as it is. Of a Hub dataset, it downloads the data files that are not cached.

    Raises:
      ValueError: there is no such dataset, or it cannot be downloaded.
    """
    found = _NAME.fullmatch(path.as_posix())
    if found is None or not is_name(path):
        return path
    extras.require("huggingface_hub", "finetune", f"{path} does not exist, and a Hub dataset")
    repo, part = found["repo"], found["part"]
    folder = _download(repo, found["revision"], [card.NAME])
    if part:
        patterns = [part, f"{part}/*"]
    else:
        patterns = [
            pattern.removeprefix("./").replace("**/", "*")
            for _, pattern in card.data_files(folder, repo)
        ]
    _download(repo, folder.name, patterns or [f"*.{suffix}" for suffix in _SUFFIXES])
    if not (local := folder / (part or "")).exists():
        raise ValueError(f"the dataset {repo} has no {part or 'data files'}")
    return local


def _download(repo: str, revision: str | None, patterns: list[str]) -> Path:
    import huggingface_hub
    from huggingface_hub import errors
    from huggingface_hub.utils.tqdm import disable_progress_bars

    quiet = not os.isatty(2) and huggingface_hub.constants.HF_HUB_DISABLE_PROGRESS_BARS is None
    try:
        with disable_progress_bars() if quiet else contextlib.nullcontext():
            found = huggingface_hub.snapshot_download(
                repo, repo_type="dataset", revision=revision, allow_patterns=patterns
            )
    except errors.GatedRepoError as error:
        raise ValueError(
            f"the dataset {repo} is gated: accept its terms on Hugging Face, then run `hf auth login`"
        ) from error
    except errors.RevisionNotFoundError as error:
        raise ValueError(f"the dataset {repo} has no revision {revision!r}") from error
    except errors.RepositoryNotFoundError as error:
        raise ValueError(
            f"{repo} does not exist, here or as a dataset on Hugging Face; check the name, or run "
            f"`hf auth login` if it is private"
        ) from error
    except Exception as error:  # the client passes on the errors of its HTTP and Xet libraries
        raise ValueError(
            f"{repo} does not exist here, and cannot be downloaded as a dataset from Hugging Face: "
            f"{brief(error.__cause__ or error)}"
        ) from error
    return Path(found)
