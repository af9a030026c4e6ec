"""Texts to learn from: where their bytes come from, and how they are cut into windows."""

import hashlib
import logging
import platform
import shlex
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.util.files import brief, reason

NUM_PARTS = 10
"""A text is divided into so many parts of equal length, which are the classes of its windows."""

_BLOCK = 32  # windows that follow each other, and are used together
_MULTIPLE = 240  # of training windows: so 1 to 6, 8, 10, 12, 15 or 16 workers can share them
_MOST_SCORED = 256  # windows of the validation and of the test set


class Windows(NamedTuple):
    """Pieces of a text, each with the part that it is of."""

    text: Any  # uint8 [n, context + 1]: the byte after each but the last is to be predicted
    part: Any  # int32 [n]


class Corpus(NamedTuple):
    """A text, and what it is."""

    name: str
    content: bytes


def standard_library() -> Corpus:
    """The source of the modules of the running Python's standard library, in the order of their names.

    Raises:
      ValueError: it is not there, as where Python came without its source.
      OSError: a file cannot be read.
    """
    where = Path(sysconfig.get_paths()["stdlib"])
    files = sorted(where.glob("*.py"))
    if not files:
        raise ValueError(f"there is no source of the standard library in {where}: name a --text-file")
    name = f"the standard library of Python {platform.python_version()}, {len(files)} files"
    return Corpus(name, b"".join(map(_read, files)))


def of_file(path: Path) -> Corpus:
    """The text of a file.

    Raises:
      OSError: it cannot be read.
    """
    return Corpus(path.name, _read(path))


def tiny_shakespeare(data_dir: Path | None) -> Corpus:
    """40,000 lines of Shakespeare's plays, as tensorflow-datasets prepares them.

    Raises:
      ValueError: they are not prepared there, or cannot be read.
    """
    name = "tiny_shakespeare"
    where = data_dir or data.usual_place(name)
    remedy = (
        f"Point --data-dir at a directory that holds it, or prepare it there: pip install tensorflow; "
        f"tfds build {name} --file_format=array_record --data_dir={shlex.quote(str(where))}"
    )
    # tensorflow-datasets logs, through absl, what it would rather have installed.
    logging.getLogger("absl").setLevel(logging.CRITICAL)
    import tensorflow_datasets as tfds

    try:
        builder: Any = tfds.builder(name, data_dir=where)
        if not builder.info.splits:
            raise ValueError("it is not prepared")
        splits = [builder.as_data_source(split=split) for split in ("train", "validation", "test")]
        return Corpus(name, b"".join(bytes(split[0]["text"]) for split in splits))
    except Exception as error:
        raise ValueError(
            f"the dataset {name} in {where} cannot be read: {brief(error)}. {remedy}"
        ) from error


def windows_of(corpus: Corpus, num_bytes: int, context: int) -> Dataset:
    """Cuts windows from a text, in blocks that are spread evenly over it.

    Of twenty blocks, one validates and one tests. The training windows come in an order drawn once.

    Args:
      corpus: the text.
      num_bytes: how many of its bytes to use; of a shorter text, all.
      context: bytes that each prediction may see.

    Raises:
      ValueError: the text is too short.
    """
    content = np.frombuffer(corpus.content, np.uint8)
    num_blocks = (len(content) - 1) // (context * _BLOCK)
    wanted = min(num_blocks, num_bytes // (context * _BLOCK))
    if wanted < 20:
        raise ValueError(
            f"{corpus.name} has {len(content):,} bytes, of which --text-bytes {num_bytes:,} may be "
            f"used: with --context {context}, at least {20 * context * _BLOCK + 1:,} are needed"
        )
    blocks = np.linspace(0, num_blocks - 1, wanted).astype(int)
    numbers = blocks[:, None] * _BLOCK + np.arange(_BLOCK)  # of windows: [blocks, _BLOCK]
    turn = np.arange(wanted) % 20
    train = np.random.default_rng(0).permutation(numbers[(turn != 5) & (turn != 15)].ravel())
    train = train[: len(train) // _MULTIPLE * _MULTIPLE]

    def cut(numbers: np.ndarray) -> Windows:
        text = content[numbers[:, None] * context + np.arange(context + 1)]
        part = numbers * NUM_PARTS // (num_blocks * _BLOCK)
        return Windows(text, part.astype(np.int32))

    validation, test = (_spread(numbers[turn == own].ravel()) for own in (5, 15))
    about = {
        "text": corpus.name,
        "bytes": len(corpus.content),
        "sha256": hashlib.sha256(corpus.content).hexdigest(),
    }
    return Dataset(cut(train), cut(test), len(validation), validation=cut(validation), about=about)


def _spread(numbers: np.ndarray) -> np.ndarray:
    """At most `_MOST_SCORED` of them."""
    return numbers[np.linspace(0, len(numbers) - 1, min(len(numbers), _MOST_SCORED)).astype(int)]


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise OSError(f"the text cannot be read: {reason(error)}") from error


def as_text(written: Sequence[int]) -> str:
    """Bytes as a terminal can show them: what is no text is a question mark."""
    text = bytes(written).decode("utf-8", errors="replace")
    return "".join(c if c.isprintable() or c in "\n\t" else "?" for c in text)
