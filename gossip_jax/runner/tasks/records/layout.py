"""Decides which files of a folder or archive hold data, and of which split.

The names of the files decide that, or the dataset's card, which is the YAML at the top of README.md.
A card may give its splits any names, such as train_sft. A split's *role* is what it is used for here:
`TRAIN`, `VALIDATION` or `TEST`.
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
"""Stands for the training split of data that is only evaluated, and may have none or several."""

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
_CARD_OR_LICENCE = re.compile(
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
_MAX_DEPTH = 3  # the most levels of enclosing folders in which a card is looked for


def suffix(name: str) -> str:
    """The extension of a file in lower case, without those of compression: jsonl for a.jsonl.gz."""
    for dotted in reversed(PurePosixPath(name).suffixes):
        extension = dotted[1:].lower()
        if extension not in PACKED_SUFFIXES:
            return extension
    return ""


def is_named_as_text(name: str) -> bool:
    """Whether a file's extension says that it holds text or records."""
    return suffix(name) in (*RECORD_SUFFIXES, *TEXT_SUFFIXES, *_NOTE_SUFFIXES)


def splits(names: Sequence[str], chosen: str = "") -> dict[str, str]:
    """Returns the split of each file that holds data.

    Cards, licences and metadata are left out. So are a few scripts and notes beside files of records,
    and files of no split beside those that are named as training files.

    Args:
      names: paths relative to the folder or archive, with forward slashes.
      chosen: the word in the names of the files to train on; "" or `ANY` for the usual ones.

    Raises:
      ValueError: no file has that word.
    """
    names = [name for name in names if not _is_metadata(name)]
    if chosen not in ("", TRAIN, ANY):
        return _splits_with_chosen(names, chosen)
    named: dict[str, str] = {}  # the split of each file whose name gives one
    for name in names:
        split = _named_split(name) if _may_be_data(name) else None
        if split:
            named[name] = split
    record_files = {name for name in names if suffix(name) in RECORD_SUFFIXES}
    train_files = {name for name, split in named.items() if split == TRAIN}
    is_mostly_named = 2 * len(named) > sum(_may_be_data(name) for name in names)
    # The names alone decide if a training file holds records, or if most files name their split and
    # there are both training and held-out files.
    if train_files & record_files or (0 < len(train_files) < len(named) and is_mostly_named):
        return named
    # Otherwise all files are for training, except held-out files of records and those named exactly as
    # a split, such as test.txt. "the-test.txt" is more likely a story than a split.
    held_out = {
        name: split
        for name, split in named.items()
        if name in record_files or PurePosixPath(name).name.lower().partition(".")[0] in _SPLIT_WORDS
    }
    num_notes = sum(suffix(name) in _NOTE_SUFFIXES for name in names)
    # Files such as notes and scripts are data only if there are no records, or the notes outnumber
    # the files of records by more than three.
    is_prose = not record_files or num_notes > len(record_files) + 3
    return {name: held_out.get(name, TRAIN) for name in names if is_prose or _may_be_data(name)}


def _splits_with_chosen(names: Sequence[str], chosen: str) -> dict[str, str]:
    """Returns the split of each data file, if the training files have `chosen` in their names."""
    word = re.compile(rf"(?<![a-z0-9]){re.escape(chosen)}(?![a-z0-9])", re.IGNORECASE)
    file_splits = {name: TRAIN for name in names if word.search(name) and _may_be_data(name)}
    if not file_splits:
        raise ValueError(
            f"{flag('split', chosen)} is not in the name of any of {', '.join(names[:10])}"
        )
    for name, split in splits(names).items():
        if name not in file_splits and split != TRAIN:
            file_splits[name] = split
    return file_splits


def roles(declared: Sequence[str], chosen: str = "") -> dict[str, str]:
    """Returns the role (training, validation or test) of each of a card's splits that gets one.

    Args:
      declared: the names of the card's splits.
      chosen: the split to train on. With "", that is "train", or else a split such as train_sft, or
        else one whose name suggests no role. `ANY` is like "", but accepts none or several of them.

    Raises:
      ValueError: there is no split `chosen`; or that is "", and several could be trained on.
    """
    usual_roles = {name: _named_split(name) for name in declared}

    def names_of(role: str | None) -> list[str]:
        """Returns the splits whose names suggest this role; for None, those that suggest no role."""
        return [name for name in usual_roles if usual_roles[name] == role]

    candidates = [name for name in usual_roles if name == (chosen or TRAIN)]
    if not candidates and chosen in ("", ANY):
        candidates = names_of(TRAIN) or names_of(None)
    if len(candidates) != 1 and chosen != ANY:
        raise ValueError(
            f"name the split to train on with {flag('split')}; the dataset has {', '.join(usual_roles)}"
        )
    assigned: dict[str, str] = {}
    ending = ""
    if candidates:
        assigned[candidates[0]] = TRAIN
        ending = candidates[0].removeprefix(TRAIN)
    for role in (VALIDATION, TEST):
        names = [name for name in names_of(role) if name not in assigned]
        if role + ending in names:  # test_sft goes with train_sft
            assigned[role + ending] = role
        elif names:
            assigned[names[0]] = role
    return assigned


def declared_splits(
    names: Sequence[str], patterns: Sequence[tuple[str, str]], matches: Callable[[str, str], bool]
) -> dict[str, str]:
    """Returns the role of each data file, from the (split, glob pattern) pairs of a dataset's card.

    `matches(name, pattern)` says whether a file matches a pattern. Files without a role are left out.
    """
    candidates: dict[str, set[str | None]] = {}  # None stands for a split with an unusual name
    for name in names:
        matched = [split for split, pattern in patterns if matches(name, pattern)]
        if matched and not _is_metadata(name):
            candidates[name] = {_named_split(split) for split in matched}
    has_train = any(TRAIN in possible for possible in candidates.values())
    file_splits = {}
    for name, possible in candidates.items():
        if not has_train and None in possible:  # a split such as "chats" is then the training set
            possible.add(TRAIN)
        split = _prevailing_split(possible)
        if split:
            file_splits[name] = split
    return file_splits


def matches(name: str, pattern: str) -> bool:
    """Whether a path matches a glob pattern, in which only ** crosses folders, as in `datasets`."""
    parts = PurePosixPath(name).parts
    matched_lengths = {0}  # the numbers of leading parts that the pattern so far can match
    for piece in PurePosixPath(pattern).parts:
        # ** skips any number of parts. A piece such as **.json must then also match the next part.
        if "**" in piece and matched_lengths:
            matched_lengths = set(range(min(matched_lengths), len(parts) + 1))
        if piece != "**":
            matched_lengths = {
                length + 1
                for length in matched_lengths
                if length < len(parts) and fnmatch.fnmatchcase(parts[length], piece)
            }
    return len(parts) in matched_lengths


def matches_loosely(name: str, pattern: str) -> bool:
    """Whether a path matches a pattern in which any * crosses folders, as for `Reader.UNREPAIRED`."""
    pattern = pattern.removeprefix("./")
    return fnmatch.fnmatchcase(name, pattern) or fnmatch.fnmatchcase(name, pattern.replace("**/", ""))


def _is_metadata(name: str) -> bool:
    """Whether a file's name marks it as a card, a licence, a tool's metadata or a binary file."""
    base = PurePosixPath(name).name.lower()
    extension = suffix(name)
    if extension in RECORD_SUFFIXES:
        return bool(_METADATA.fullmatch(base))
    return extension in _BINARY_SUFFIXES or bool(_CARD_OR_LICENCE.fullmatch(base))


def _may_be_data(name: str) -> bool:
    return suffix(name) in ("", *RECORD_SUFFIXES, *TEXT_SUFFIXES)


def _named_split(name: str) -> str | None:
    """Returns the role that a path, or the name of a card's split, suggests; None if it suggests none.

    The first part that is exactly a word such as "test" decides, or else the last that contains one.
    """
    parts = PurePosixPath(name).parts
    exact_parts = [part for part in parts if part.lower() in _SPLIT_WORDS]
    for part in (*exact_parts, *reversed(parts)):
        words = re.split(r"[^a-z]+", part.lower())
        split = _prevailing_split({_SPLIT_WORDS.get(word) for word in words})
        if split:
            return split
    return None


def _prevailing_split(candidates: set[str | None]) -> str | None:
    """Returns the split of a file that belongs to several, or None if it belongs to none.

    Test and validation prevail, so that no file that may be held out is trained on.
    """
    for split in (TEST, VALIDATION, TRAIN):
        if split in candidates:
            return split
    return None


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
        """Returns the role of each of its files among `names`. It raises the errors of `roles`."""
        names = [name for name in names if self.holds(name)]
        if not self.patterns:
            roles_in_folder = splits([name.removeprefix(self.folder) for name in names], train)
            return {self.folder + name: role for name, role in roles_in_folder.items()}
        split_roles = roles([split for split, _ in self.patterns], train)
        role_patterns = [
            (split_roles[split], pattern) for split, pattern in self.patterns if split in split_roles
        ]
        return declared_splits(names, role_patterns, matches)


def default_configuration(folder: Path, dataset: str) -> Configuration:
    """Returns the default configuration of the card in a folder; without one, that of all files.

    Raises:
      ValueError: the card is damaged, or has several configurations and no default.
    """
    return _default_among(_read_card(folder), dataset)


def card_splits(folder: Path, names: Sequence[str], train: str) -> dict[str, str]:
    """Returns the role of each data file of a dataset, or of one of its folders.

    Args:
      folder: where the files are.
      names: their paths, relative to it.
      train: the split to train on; "" for the usual one.
    """
    configurations = _read_card(folder)
    if configurations:
        return _default_among(configurations, str(folder)).splits(names, train)
    for root in folder.absolute().parents[:_MAX_DEPTH]:  # the card may be in an enclosing folder
        prefix = f"{folder.absolute().relative_to(root).as_posix()}/"
        paths = [prefix + name for name in names]
        matching = [
            configuration
            for configuration in _read_card(root)
            if configuration.patterns and any(configuration.holds(path) for path in paths)
        ]
        if matching:
            file_splits = _default_among(matching, str(folder)).splits(paths, train)
            # Without training files, the user has named the folder of another split.
            if TRAIN in file_splits.values():
                return {path.removeprefix(prefix): role for path, role in file_splits.items()}
    return splits(names, train)


def _default_among(configurations: list[Configuration], dataset: str) -> Configuration:
    """Returns the default configuration, or the only one; if there is none, that of all files.

    Raises:
      ValueError: there are several, and none is the default.
    """
    for configuration in configurations:
        if configuration.is_default:
            return configuration
    if len(configurations) > 1:
        places = ", ".join(
            configuration.patterns[0][1] if configuration.patterns else configuration.folder
            for configuration in configurations[:10]
        )
        raise ValueError(
            f"{dataset} has {len(configurations)} configurations ({places}); give the folder or file "
            f"of one, as in {dataset}/FOLDER"
        )
    return configurations[0] if configurations else Configuration()


def _read_card(folder: Path) -> list[Configuration]:
    """Returns the configurations of the card in a folder; none if it has no card with `configs`."""
    path = folder / CARD
    if not path.is_file():
        return []
    with path.open(encoding="utf-8-sig", errors="replace") as file:
        text = file.read(_MAX_CARD_BYTES)
    header = text.partition("\n---")[0]
    if not text.startswith("---\n") or "\nconfigs:" not in header:
        return []
    try:
        return [_configuration(config) for config in yaml.safe_load(header)["configs"] or []]
    except (yaml.YAMLError, RecursionError, TypeError, KeyError, AttributeError) as error:
        raise ValueError(f"{path} is damaged: its configs cannot be read ({brief(error)})") from error


def _configuration(config: dict[str, object]) -> Configuration:
    """Converts one entry of a card's `configs`."""
    data_dir = Path(str(config.get("data_dir") or ""))
    prefix = f"{data_dir.as_posix()}/".removeprefix("./")
    pairs = []
    for entry in _as_list(config.get("data_files", [])):
        split, paths = (entry["split"], entry["path"]) if isinstance(entry, dict) else (TRAIN, entry)
        if not isinstance(split, str) or not all(isinstance(path, str) for path in _as_list(paths)):
            raise TypeError("a split and its paths must be text")
        pairs += [(split, f"{prefix}{path}") for path in _as_list(paths)]
    is_default = bool(config.get("default")) or config["config_name"] == "default"
    return Configuration(prefix, pairs, is_default)


def _as_list(value: object) -> list[object]:
    return value if isinstance(value, list) else [value]
