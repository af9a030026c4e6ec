"""Finds the files of a model: in a local folder, or by name on the Hugging Face Hub."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from gossip_jax.runner.tasks.records import hub as downloads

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
    """Returns the absolute path of a folder, or a Hub name as it is."""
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
    return downloads.fetch("model", model, revision, patterns, shows_progress=CONFIG not in patterns)


def read_json(path: Path, is_optional: bool = False) -> dict[str, Any]:
    """Reads a JSON object of a model folder; ValueError if it is damaged, or needed and missing."""
    try:
        content = json.loads(path.read_bytes())
    except FileNotFoundError as error:
        if is_optional:
            return {}
        raise ValueError(f"the model in {path.parent} has no {path.name}") from error
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path} is damaged: {error}") from error
    if not isinstance(content, dict):
        raise ValueError(f"{path} is damaged: it is not a JSON object")
    return content
