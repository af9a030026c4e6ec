"""Decides which files of a folder or archive hold data, and of which split.

Their names tell, or a dataset's card: the YAML at the top of README.md.
"""

import fnmatch
import glob
import re
from collections.abc import Callable, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import yaml

from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.flag_names import flag

TRAIN = "train"
VALIDATION = "validation"
TEST = "test"
ANY = "*"
"""In place of the split to train on, for data that only evaluates: it may have none, or several."""

RECORD_SUFFIXES = ("jsonl", "ndjson", "json", "csv", "tsv", "parquet", "pq", "arrow", "feather")
TEXT_SUFFIXES = ("txt", "text", "raw", "tokens")
PACKED_SUFFIXES = ("gz", "bz2", "xz", "lzma", "zst", "zstd", "zip", "tar", "tgz")

_NOTE_SUFFIXES = ("md", "rst", "tex", "html", "py")
_BINARY_SUFFIXES = ("bin", "npy", "npz", "pkl", "pt", "safetensors", "idx", "db", "sqlite")
_SPLIT_WORDS = {
    **dict.fromkeys(("train", "training"), TRAIN),
    **dict.fromkeys(("validation", "valid", "val", "dev"), VALIDATION),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), TEST),
}
_CARD = re.compile(
    r"(readme|licen[cs]e|copying)([-_.].*)?"
    r"|(notice|citation|changelog|authors|contributing|datasheet|(data(set)?|model)[-_]?card)(\.\w+)?"
    r"|(md5|sha\d+|check)sums?(\.txt)?|requirements\.txt|_success|_(common_)?metadata"
)
_METADATA = re.compile(  # of `datasets`, Kaggle, Croissant and Frictionless
    r"(dataset_(infos?|dict)|state|(dataset-)?metadata|croissant|datapackage|config|manifest)\.json"
    r"|metadata\.(jsonl|csv|parquet)|cache-\w+\.arrow"
)

CARD = "README.md"

_MAX_CARD_BYTES = 2**20
_MAX_DEPTH = 3  # of a configuration's folder below the card


def suffix(name: str) -> str:
    """The extension of a file in lower case, without those of compression: jsonl for a.jsonl.gz."""
    found = [one[1:].lower() for one in PurePosixPath(name).suffixes]
    return next((one for one in reversed(found) if one not in PACKED_SUFFIXES), "")


def is_named_as_text(name: str) -> bool:
    """Whether a file's extension says that it holds text or records."""
    return suffix(name) in (*RECORD_SUFFIXES, *TEXT_SUFFIXES, *_NOTE_SUFFIXES)


def splits(names: Sequence[str], chosen: str = "") -> dict[str, str]:
    """Returns the split of each file that holds data.

    Cards, licences and metadata are left out. So are a few scripts and notes beside files of records,
    and files of no split beside those that are named as training files.

    Args:
      names: paths relative to the folder or archive, with forward slashes.
      chosen: the word in the names of the files to train on; "" for the usual ones.

    Raises:
      ValueError: no file has that word.
    """
    names = [name for name in names if not _is_metadata(name)]
    if chosen not in ("", TRAIN, ANY):
        word = re.compile(rf"(?<![a-z0-9]){re.escape(chosen)}(?![a-z0-9])", re.IGNORECASE)
        own = [name for name in names if word.search(name) and _may_be_data(name)]
        if not own:
            raise ValueError(
                f"{flag('split', chosen)} is not in the name of any of {', '.join(names[:10])}"
            )
        others = {name: split for name, split in splits(names).items() if name not in own}
        return dict.fromkeys(own, TRAIN) | {name: one for name, one in others.items() if one != TRAIN}
    named = {name: split for name in names if _may_be_data(name) and (split := _named_split(name))}
    records = {name for name in names if suffix(name) in RECORD_SUFFIXES}
    train = {name for name, split in named.items() if split == TRAIN}
    is_mostly_named = 2 * len(named) > sum(map(_may_be_data, names))
    if train & records or (0 < len(train) < len(named) and is_mostly_named):
        return named
    # Without a training file, "the-test.txt" is more likely a story than a split.
    held_out = {
        name: split
        for name, split in named.items()
        if name in records or PurePosixPath(name).name.lower().partition(".")[0] in _SPLIT_WORDS
    }
    is_prose = not records or sum(suffix(name) in _NOTE_SUFFIXES for name in names) > len(records) + 3
    return {name: held_out.get(name, TRAIN) for name in names if is_prose or _may_be_data(name)}


def roles(declared: Sequence[str], chosen: str = "") -> dict[str, str]:
    """Returns those of a card's splits that serve for training, validation and test, with their use.

    Raises:
      ValueError: there is no split `chosen`; or that is "", and several could be trained on.
    """
    kinds = {name: _named_split(name) for name in declared}
    train = [name for name in kinds if name == (chosen or TRAIN)]
    for kind in (TRAIN, None) if chosen in ("", ANY) else ():
        train = train or [name for name in kinds if kinds[name] == kind]
    if len(train) != 1 and chosen != ANY:
        raise ValueError(
            f"name the split to train on with {flag('split')}; the dataset has {', '.join(kinds)}"
        )
    found = dict.fromkeys(train[:1], TRAIN)
    ending = "".join(train[:1]).removeprefix(TRAIN)
    for role in (VALIDATION, TEST):  # test_sft goes with train_sft
        others = [name for name in kinds if kinds[name] == role and name not in found]
        found |= dict.fromkeys([name for name in others if name == role + ending] or others[:1], role)
    return found


def declared_splits(
    names: Sequence[str], patterns: Sequence[tuple[str, str]], matches: Callable[[str, str], bool]
) -> dict[str, str]:
    """Like `splits`, for a dataset whose card gives (split, glob pattern) pairs."""
    found = {}
    for name in names:
        matched = [split for split, pattern in patterns if matches(name, pattern)]
        if matched and not _is_metadata(name):
            found[name] = {_named_split(split) for split in matched}
    if not any(TRAIN in kinds for kinds in found.values()):  # such as one split named "chats"
        found = {name: {kind or TRAIN for kind in kinds} for name, kinds in found.items()}
    return {name: split for name, kinds in found.items() if (split := _prevailing(kinds))}


def matches(name: str, pattern: str) -> bool:
    """Whether a path matches a glob pattern, in which only ** crosses folders, as in `datasets`."""
    parts = PurePosixPath(name).parts
    reached = {0}
    for piece in PurePosixPath(pattern).parts:
        if "**" in piece and reached:
            reached = set(range(min(reached), len(parts) + 1))
        if piece != "**":
            reached = {
                at + 1 for at in reached if at < len(parts) and fnmatch.fnmatchcase(parts[at], piece)
            }
    return len(parts) in reached


def matches_loosely(name: str, pattern: str) -> bool:
    """Like `matches`, but any * crosses folders, for `Reader.UNREPAIRED`."""
    pattern = pattern.removeprefix("./")
    return fnmatch.fnmatchcase(name, pattern) or fnmatch.fnmatchcase(name, pattern.replace("**/", ""))


def _is_metadata(name: str) -> bool:
    base = PurePosixPath(name).name.lower()
    kind = suffix(name)
    if kind in RECORD_SUFFIXES:
        return bool(_METADATA.fullmatch(base))
    return kind in _BINARY_SUFFIXES or bool(_CARD.fullmatch(base))


def _may_be_data(name: str) -> bool:
    return suffix(name) in ("", *RECORD_SUFFIXES, *TEXT_SUFFIXES)


def _named_split(name: str) -> str | None:
    """The split of a folder such as test/, or else of the last part of the path that names one."""
    parts = PurePosixPath(name).parts
    for part in (*(one for one in parts if one.lower() in _SPLIT_WORDS), *reversed(parts)):
        found = {_SPLIT_WORDS.get(word) for word in re.split(r"[^a-z]+", part.lower())}
        split = _prevailing(found)
        if split:
            return split
    return None


def _prevailing(found: set[str | None]) -> str | None:
    """The split of a file that belongs to several: what may be held out is not trained on."""
    return next((split for split in (TEST, VALIDATION, TRAIN) if split in found), None)


class Configuration(NamedTuple):
    """One of the datasets that a card describes."""

    folder: str = ""  # relative to the card, with a final slash
    patterns: Sequence[tuple[str, str]] = ()  # (split, glob pattern relative to the card)
    is_default: bool = False

    def holds(self, name: str) -> bool:
        """Whether a file, relative to the card, belongs to it."""
        patterns = [pattern for _, pattern in self.patterns] or [f"{glob.escape(self.folder)}**"]
        return any(matches(name, pattern) for pattern in patterns)

    def splits(self, names: Sequence[str], train: str) -> dict[str, str]:
        """Returns the use of each of its files among `names`. Raises like `roles`."""
        names = list(filter(self.holds, names))
        if not self.patterns:
            within = splits([name.removeprefix(self.folder) for name in names], train)
            return {self.folder + name: role for name, role in within.items()}
        uses = roles([split for split, _ in self.patterns], train)
        used = [(uses[split], pattern) for split, pattern in self.patterns if split in uses]
        return declared_splits(names, used, matches)


def default_configuration(folder: Path, dataset: str) -> Configuration:
    """Returns the default configuration of the card in a folder; without one, that of all files.

    Raises:
      ValueError: the card is damaged, or has several configurations and no default.
    """
    return _chosen(_read_card(folder), dataset)


def card_splits(folder: Path, names: Sequence[str], train: str) -> dict[str, str]:
    """Returns the use of each data file of a dataset, or of one of its folders.

    Args:
      folder: where the files are.
      names: their paths, relative to it.
      train: the split to train on; "" for the usual one.
    """
    own = _read_card(folder)
    if own:
        return _chosen(own, str(folder)).splits(names, train)
    for root in folder.absolute().parents[:_MAX_DEPTH]:
        prefix = f"{folder.absolute().relative_to(root).as_posix()}/"
        paths = [prefix + name for name in names]
        here = [one for one in _read_card(root) if one.patterns and any(map(one.holds, paths))]
        if here:
            found = _chosen(here, str(folder)).splits(paths, train)
            if TRAIN in found.values():  # else the user has named the folder of another split
                return {path.removeprefix(prefix): role for path, role in found.items()}
    return splits(names, train)


def _chosen(configurations: list[Configuration], dataset: str) -> Configuration:
    found = [one for one in configurations if one.is_default][:1] or configurations
    if len(found) > 1:
        places = ", ".join(one.patterns[0][1] if one.patterns else one.folder for one in found[:10])
        raise ValueError(
            f"{dataset} has {len(found)} configurations ({places}); give the folder or file of "
            f"one, as in {dataset}/FOLDER"
        )
    return found[0] if found else Configuration()


def _read_card(folder: Path) -> list[Configuration]:
    path = folder / CARD
    if not path.is_file():
        return []
    with path.open(encoding="utf-8-sig", errors="replace") as file:
        text = file.read(_MAX_CARD_BYTES)
    header = text.partition("\n---")[0]
    if not text.startswith("---\n") or "\nconfigs:" not in header:
        return []
    try:
        return [_configuration(one) for one in yaml.safe_load(header)["configs"] or []]
    except (yaml.YAMLError, RecursionError, TypeError, KeyError, AttributeError) as error:
        raise ValueError(f"{path} is damaged: its configs cannot be read ({brief(error)})") from error


def _configuration(config: dict[str, object]) -> Configuration:
    prefix = f"{Path(str(config.get('data_dir') or '')).as_posix()}/".removeprefix("./")
    pairs = []
    for entry in _as_list(config.get("data_files", [])):
        split, paths = (entry["split"], entry["path"]) if isinstance(entry, dict) else (TRAIN, entry)
        if not isinstance(split, str) or not all(isinstance(path, str) for path in _as_list(paths)):
            raise TypeError("a split and its paths must be text")
        pairs += [(split, f"{prefix}{path}") for path in _as_list(paths)]
    return Configuration(
        prefix, pairs, bool(config.get("default")) or config["config_name"] == "default"
    )


def _as_list(value: object) -> list[object]:
    return value if isinstance(value, list) else [value]
