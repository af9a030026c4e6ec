"""Finds the splits, classes and image files in a folder."""

import os
import re
import unicodedata
from pathlib import Path

from gossip_jax.runner.tasks import paths

_SPLITS = {
    "train": ("train", "training"),
    "validation": ("val", "valid", "validation"),
    "test": ("test", "testing"),
}
SPLIT_NAMES = _SPLITS | {
    "validation": (*_SPLITS["validation"], "dev", "eval", "evaluation"),
    "test": (*_SPLITS["test"], "holdout", "heldout"),
}
"""The names of each split, with those that are no sign of one within a longer name."""

_SUFFIXES = {
    *(".png", ".jpg", ".jpeg", ".jfif", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".avif"),
    *(".ppm", ".pgm", ".pbm", ".pnm"),
}
_UNSUPPORTED = {
    *(".heic", ".heif", ".jp2", ".j2k", ".jxl", ".tga", ".exr", ".hdr", ".dcm", ".dng", ".cr2"),
    *(".nef", ".arw", ".psd", ".svg"),
}


def split_named(name: str) -> str | None:
    """Returns the split of which this is a usual name, such as "validation" for dev."""
    word = re.sub(r"[^a-z0-9]", "", name.lower())
    return next((split for split, names in SPLIT_NAMES.items() if word in names), None)


def splits(folder: Path, is_partial: bool = False) -> dict[str, list[tuple[Path, str]]]:
    """Returns the image files of each split, with their classes.

    With `is_partial`, images that cannot be used are skipped, as by `Reader.PARTIAL`.

    Raises:
      ValueError: there are no classes, the splits are ambiguous, or an image has no place in them.
    """
    folder = _unwrapped(folder.resolve())
    roots = _split_folders(folder)
    if not roots or (len(roots) == 1 and not _subfolders(roots["train"])):
        roots = {"train": folder}  # a class may be called "train"
        if not is_partial:
            _check_classes(folder)
    elif not is_partial:
        roots = _with_other_folders(folder, roots)
    # Only a repeated name, as in test/test/CLASS, encloses: a split may have a single class.
    roots = {
        split: root / root.name if _subfolders(root) == [root / root.name] else root
        for split, root in roots.items()
    }
    found = {split: _labelled_files(root) for split, root in roots.items()}
    if not found["train"]:
        raise ValueError(
            f"{roots['train']} has no images in subfolders; it needs a subfolder for each class, such "
            f"as cat/1.png and dog/1.jpg"
        )
    for root in () if is_partial else roots.values():
        _check_images(root)
    return {split: files for split, files in found.items() if files}


def _unwrapped(folder: Path) -> Path:
    """Unpacking an archive often adds an enclosing folder."""
    while len(inner := _subfolders(folder)) == 1 and not inner[0].is_symlink():
        if not _subfolders(inner[0]):
            break
        folder = inner[0]
    return folder


def _split_folders(folder: Path) -> dict[str, Path]:
    """Finds folders such as train, or such as training_set if they have subfolders."""
    inner, found = _subfolders(folder), {}
    by_name = {path.name.lower(): path for path in inner}
    for split, names in _SPLITS.items():
        exact = [by_name[name] for name in names if name in by_name]
        similar = [path for path in inner if _split_named_in(path) == split and _subfolders(path)]
        if exact or similar:
            found[split] = exact[-1:] or similar
    # Alone among other classes, train_station/day and train_station/night are one class.
    if "train" not in found or (len(found) == 1 and by_name.keys().isdisjoint(_SPLITS["train"])):
        return {}
    for split, (first, *others) in found.items():
        if others:
            raise ValueError(f"{first} and {others[0]} could both be the {split} set; name one {split}")
    return {split: first for split, (first,) in found.items()}


def _with_other_folders(folder: Path, roots: dict[str, Path]) -> dict[str, Path]:
    """Adds splits such as holdout, and refuses any other folder of images."""
    roots = dict(roots)
    for path in _subfolders(folder):
        if path in roots.values() or not any(map(_is_image, paths.files(path))):
            continue
        if (split := split_named(path.name)) is None or split in roots:
            raise ValueError(
                f"{path} holds images beside {', '.join(one.name for one in roots.values())}; merge it "
                f"into train, val or test, or move it away"
            )
        roots[split] = path
    return {split: roots[split] for split in _SPLITS if split in roots}


def _split_named_in(path: Path) -> str | None:
    """Returns the split that a name such as seg_train, TestSet or val2017 refers to."""
    words = re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", path.name)
    stems = {re.sub(r"(set|data|dataset|images)$", "", word.lower()) for word in words}
    named = [split for split, names in _SPLITS.items() if stems.intersection(names)]
    return named[0] if len(named) == 1 else None


def _check_classes(folder: Path) -> None:
    """Refuses subfolders that are more likely to be splits than classes."""
    classes = _subfolders(folder)
    named = {_split_named_in(path) for path in classes}
    if len(named) > 1 and None not in named:
        raise ValueError(
            f"{', '.join(path.name for path in classes)} in {folder} are splits, not classes; it needs "
            f"train/CLASS/IMAGE, and optionally val/ and test/"
        )
    inner = [{path.name for path in _subfolders(one)} for one in classes]
    shared = sorted(inner[0] & inner[1]) if len(inner) > 1 else []
    if len(shared) > 1 and split_named(folder.name) != "train":
        raise ValueError(
            f"{classes[0].name} and {classes[1].name} in {folder} both hold {shared[0]} and "
            f"{shared[1]}, so either pair may be the classes; arrange it as train/CLASS, and "
            f"optionally val/CLASS and test/CLASS"
        )


def _check_images(root: Path) -> None:
    """Refuses images of a split that would be left out."""
    if loose := [path for path in paths.entries(root) if _is_image(path) and path.is_file()]:
        raise ValueError(
            f"{len(loose)} image(s) have no class, such as {loose[0]}; move them into a subfolder for "
            f"their class, or away"
        )
    for folder in _subfolders(root):
        files = list(paths.files(folder, frozenset([root.resolve()])))
        # A raw file or a drawing may lie beside the image that was made from it.
        converted = {file.with_suffix("") for file in files if _is_image(file)}
        for file in files:
            if file.suffix.lower() in _UNSUPPORTED and file.with_suffix("") not in converted:
                raise ValueError(f"{file}: {file.suffix} is not supported; convert it to JPEG or PNG")


def _subfolders(folder: Path) -> list[Path]:
    return [path for path in paths.entries(folder) if path.is_dir()]


def _labelled_files(root: Path) -> list[tuple[Path, str]]:
    found = []
    for folder in _subfolders(root):
        label = unicodedata.normalize("NFC", os.fsencode(folder.name).decode(errors="replace"))
        files = paths.files(folder, frozenset([root.resolve()]))
        found += [(file, label) for file in files if _is_image(file)]
    return found


def _is_image(path: Path) -> bool:
    return path.suffix.lower() in _SUFFIXES
