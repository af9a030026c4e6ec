"""Finds the files of a model: in a local folder, or by name on the Hugging Face Hub."""

import contextlib
import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import huggingface_hub
from huggingface_hub import constants, errors
from huggingface_hub.utils.tqdm import disable_progress_bars

from gossip_jax.runner.util.files import brief

CONFIG = "config.json"
ADAPTER_CONFIG = "adapter_config.json"
TOKENIZER_FILES = (
    "tokenizer.json",
    "tokenizer_config.json",
    "tokenizer.model*",
    "tekken.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "chat_template.json",
    "additional_chat_templates/*.jinja",
    "vocab.json",
    "merges.txt",
)
GENERATION_CONFIG = "generation_config.json"
LICENCE_FILES = ("LICEN[CS]E*", "NOTICE*", "USE_POLICY*")
WEIGHT_FILES = ("model*.safetensors", "model.safetensors.index.json")


def is_local(model: str) -> bool:
    """Whether `model` is a folder on this machine. A folder takes precedence over a Hub name."""
    return bool(model) and Path(model).expanduser().is_dir()


def absolute(model: str) -> str:
    """The absolute path of a folder, or a Hub name as it is."""
    return str(Path(model).expanduser().absolute()) if is_local(model) else model


def fetch(model: str, revision: str | None, patterns: Sequence[str]) -> Path:
    """Returns the folder of a model, after downloading the matching files that are not cached yet.

    Args:
      model: a local folder or a Hub name, such as `HuggingFaceTB/SmolLM2-135M-Instruct`.
      revision: a branch, tag or commit on the Hub. Default: the main branch.
      patterns: glob patterns of the files that are needed.

    Returns:
      The folder. For a Hub model, its name is the commit.

    Raises:
      ValueError: there is no such model, or it cannot be downloaded.
    """
    path = Path(model).expanduser()
    if is_local(model):
        return path
    if path.is_file():
        raise ValueError(f"model {model} is a file; give the folder that contains {CONFIG}")
    try:
        with _progress_on_terminal(CONFIG not in patterns):
            found = huggingface_hub.snapshot_download(
                model, revision=revision, allow_patterns=list(patterns)
            )
    except Exception as error:  # the client passes on the errors of its HTTP and Xet libraries
        raise ValueError(_explain(error, model, revision)) from error
    return Path(found)


def read_json(path: Path) -> dict[str, Any]:
    """Reads a JSON object of a model folder; raises ValueError if it is missing or damaged."""
    try:
        content = json.loads(path.read_bytes())
    except FileNotFoundError as error:
        raise ValueError(f"the model in {path.parent} has no {path.name}") from error
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path} is damaged: {error}") from error
    if not isinstance(content, dict):
        raise ValueError(f"{path} is damaged: it is not a JSON object")
    return content


@contextlib.contextmanager
def _progress_on_terminal(is_wanted: bool) -> Iterator[None]:
    if (is_wanted and sys.stderr.isatty()) or constants.HF_HUB_DISABLE_PROGRESS_BARS is not None:
        yield
    else:
        with disable_progress_bars():
            yield


def _explain(error: BaseException, model: str, revision: str | None) -> str:
    """One line for a failed download."""
    if isinstance(error, errors.LocalEntryNotFoundError) and error.__cause__ is not None:
        error = error.__cause__
    status = getattr(getattr(error, "response", None), "status_code", None)
    if isinstance(error, errors.HFValidationError):
        return f"model {model!r} is neither a folder nor a Hugging Face name such as OWNER/NAME"
    if isinstance(error, errors.GatedRepoError):
        return f"model {model} is gated: accept its licence on Hugging Face, then run `hf auth login`"
    if isinstance(error, errors.RevisionNotFoundError):
        return f"model {model} has no revision {revision!r}"
    if status in (401, 403, 404):
        return (
            f"model {model} is not a folder and was not found on Hugging Face (HTTP {status}); check "
            f"the name, or run `hf auth login` if it is private"
        )
    if isinstance(error, OSError) and error.filename is not None:
        return f"model {model} cannot be stored: {error.filename}: {error.strerror}"
    is_offline = isinstance(error, errors.OfflineModeIsEnabled)
    reason = "HF_HUB_OFFLINE is set" if is_offline else brief(error)
    return (
        f"model {model} is not in the cache and cannot be downloaded ({reason}); check the network "
        f"connection, or give a local folder"
    )
