"""Reads which files a dataset consists of from its card, the YAML at the top of README.md."""

from pathlib import Path

import yaml

from gossip_jax.runner.tasks.records import layout
from gossip_jax.runner.util.files import brief

NAME = "README.md"

_MAX_BYTES = 2**20


def data_files(folder: Path, dataset: str) -> list[tuple[str, str]]:
    """Returns (split, glob pattern) pairs of the default configuration; none if the card has none.

    Args:
      folder: where the card is, if there is one.
      dataset: the name for messages.

    Raises:
      ValueError: the card is damaged, or has several configurations and no default.
    """
    path = folder / NAME
    if not path.is_file():
        return []
    with path.open(encoding="utf-8-sig", errors="replace") as file:
        text = file.read(_MAX_BYTES)
    header = text.partition("\n---")[0]
    if not text.startswith("---\n") or "\nconfigs:" not in header:
        return []
    try:
        configs = yaml.safe_load(header)["configs"] or []
        defaults = [one for one in configs if one.get("default") or one["config_name"] == "default"]
        patterns = [_patterns(config) for config in defaults[:1] or configs]
    except (yaml.YAMLError, RecursionError, TypeError, KeyError, AttributeError) as error:
        raise ValueError(f"{path} is damaged: its configs cannot be read ({brief(error)})") from error
    if len(patterns) > 1:
        places = ", ".join(one[0][1] for one in patterns[:10] if one)
        raise ValueError(
            f"{dataset} has {len(patterns)} configurations ({places}); give the folder or file of "
            f"one, as in {dataset}/FOLDER"
        )
    return patterns[0] if patterns else []


def _patterns(config: dict[str, object]) -> list[tuple[str, str]]:
    prefix = f"{config['data_dir']}/" if config.get("data_dir") else ""
    pairs = []
    for entry in _as_list(config.get("data_files", [])):
        split, paths = (
            (entry["split"], entry["path"]) if isinstance(entry, dict) else (layout.TRAIN, entry)
        )
        if not isinstance(split, str) or not all(isinstance(path, str) for path in _as_list(paths)):
            raise TypeError("a split and its paths must be text")
        pairs += [(split, f"{prefix}{path}") for path in _as_list(paths)]
    return pairs


def _as_list(value: object) -> list[object]:
    return value if isinstance(value, list) else [value]
