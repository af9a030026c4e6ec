"""Divides a user's data into a training stream, a validation set and a test set.

Training batches are a pure function of the step, so that a checkpoint needs no data position.

A *text* is any tokenised data. It is either *plain* text, which is cut into sequences anywhere, or
examples (chats or completions), which are *packed* whole into sequences. The *context* is the number of
tokens that are predicted in a sequence, so a sequence has context + 1 tokens. A `Source` names a file
or folder, and says how to read it.
"""

import contextlib
import dataclasses
import hashlib
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from gossip_jax.finetune.data import stream_sizes
from gossip_jax.finetune.data.examples import Encoder
from gossip_jax.finetune.data.token_cache import HoldOut, Tokens, tokenise, version
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.records import hub
from gossip_jax.runner.tasks.records.layout import ANY, TEST, VALIDATION
from gossip_jax.runner.tasks.records.reader import EmptySplitError, Source, errors_named
from gossip_jax.runner.tasks.spec import Reader
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.flag_names import flag

ALL = 2**40
"""The `eval_sequences` that scores all held-out data."""

_LENGTH_STEP = 64  # tokens; the automatic context of examples is a multiple of this
_PLAIN_CONTEXTS = (1024, 512, 256, 128, 64, 32)  # the automatic contexts of plain text
_PLAIN_SEQUENCES = 200  # the largest of those contexts that gives this many sequences is chosen

_FEISTEL_ROUNDS = 6


class Text(NamedTuple):
    """Tokenised data, and its name for messages."""

    name: str
    tokens: Tokens


class Texts(NamedTuple):
    """The data of a run."""

    train: Text
    held_out: tuple[Text, ...] = ()  # one each for validation and test, one for both, or none


def read(
    source: Source,
    eval_file: Path | None,
    encoder: Encoder,
    hold_out: HoldOut,
    keeps_short: bool = False,
) -> Texts:
    """Tokenises the training data, and `eval_file` or else the data's own held-out splits.

    One of those splits that is too short to evaluate on is left out, unless `keeps_short`. If there is
    no held-out data, `hold_out` says how many examples are held out of the training data. A source with
    `is_literal`, as in runs of early releases, holds out none here.

    Raises:
      ValueError: the data is invalid, or the held-out data is the training data or of another kind.
      OSError: it cannot be read.
    """
    name = str(source.path)
    records_to_hold_out = None if source.is_literal else hold_out
    path = _locate(source)
    source = dataclasses.replace(source, path=path)
    if eval_file is None:
        held_out: tuple[Text, ...] = ()
        if path.is_dir() or tokenise(source, encoder, records_to_hold_out).reading.other_splits:
            held_out = _held_out_splits(name, source, encoder)
        if not keeps_short:
            held_out = tuple(text for text in held_out if _is_long_enough(text, encoder.context))
        train = Text(name, tokenise(source, encoder, None if held_out else records_to_hold_out))
    else:
        eval_source = dataclasses.replace(source, path=hub.locate(eval_file), train_split=ANY)
        source, eval_source = _without_shared_files(source, eval_source)
        train = Text(name, tokenise(source, encoder))
        held_out = _held_out_splits(str(eval_file), eval_source, encoder)
        if not held_out:
            held_out = (Text(str(eval_file), tokenise(eval_source, encoder)),)
    for text in held_out:
        if text.tokens.is_packed != train.tokens.is_packed:
            raise ValueError(
                f"only one of {train.name} and {text.name} is plain text; held-out data must be of "
                f"the same kind as the training data"
            )
    return Texts(train, held_out)


def suitable_context(
    source: Source, eval_file: Path | None, encoder: Encoder, hold_out: HoldOut
) -> int:
    """Returns a context that all examples fit, or that cuts plain text into enough sequences.

    It reads the data with `encoder`, which may have any context, and raises the errors of `read`. The
    result is cached.
    """

    def measure() -> int:
        train, held_out = read(source, eval_file, encoder, hold_out, keeps_short=True)
        if train.tokens.is_packed:
            longest = max(text.tokens.tally.longest for text in (train, *held_out))
            num_inputs = longest - 1  # the last token is only predicted
            return max(math.ceil(num_inputs / _LENGTH_STEP), 1) * _LENGTH_STEP
        for context in _PLAIN_CONTEXTS:
            has_enough = train.tokens.num_sequences(context) >= _PLAIN_SEQUENCES
            if has_enough and all(_is_long_enough(text, context) for text in held_out):
                return context
        return _PLAIN_CONTEXTS[-1]

    paths = [_locate(source)]
    if eval_file:
        paths.append(hub.locate(eval_file))
    name = hashlib.sha256(repr([path.resolve() for path in paths]).encode()).hexdigest()[:16]
    with errors_named():
        versions = [version(path) for path in paths]
        key = [repr(source), versions, encoder.tokenizer.checksum, encoder.identity]
    cached = cache.arrays(f"context-{name}", key, lambda: {"context": np.array([measure()])})
    return int(cached["context"][0])


def _locate(source: Source) -> Path:
    """Returns the local path of the training data, which may be a dataset on the Hub."""
    return hub.locate(source.path, None if source.is_literal else source.train_split)


def require_fit(texts: Texts, context: int, context_name: str) -> None:
    """Raises ValueError if a record is longer than a context that the user has not chosen.

    `context_name` says in the message where that context comes from.
    """
    for text in (texts.train, *texts.held_out):
        tally = text.tokens.tally
        if tally.too_long:
            raise ValueError(
                f"{tally.too_long:,} record(s) of {text.name} exceed {context_name}, {context:,} "
                f"tokens; the longest, {tally.longest_place}, has at least {tally.longest:,}. Shorten "
                f"them, or give {flag('context', context)} to leave them out"
            )


def split(texts: Texts, context: int, eval_sequences: int, reader: int = Reader.WHOLE) -> Dataset:
    """Returns the dataset. Its examples are int32 [context + 1] for plain text, and else `Packed`.

    Without held-out data, a part of the training data is held out, from all over it. That is at most a
    tenth, unless the data is so short that validation and test need more.

    Args:
      texts: the data.
      context: the tokens that are predicted in a sequence.
      eval_sequences: the largest size of the validation set, and of the test set.
      reader: the version of `Reader` with which the run began, so that an older run resumes with the
        same sets. Up to `PARTIAL`, the two sets may overlap. Up to `UNREPAIRED`, they are the end of
        plain text, or random packed sequences.

    Raises:
      ValueError: a text is too short, or the held-out data is a copy of the training data.
    """
    train = texts.train
    tokens = train.tokens
    may_share = reader <= Reader.PARTIAL
    digests = " ".join(text.tokens.sha256 for text in (train, *texts.held_out))
    about = {"file": Path(train.name).name, "tokens": tokens.total, "sha256": digests}
    held_out = texts.held_out
    if not may_share:
        distinct = {text.tokens.sha256: text for text in held_out}
        if tokens.sha256 in distinct:
            raise ValueError(
                f"{distinct[tokens.sha256].name} is a copy of the training data; leave it out to have "
                f"a part of the data held out"
            )
        held_out = tuple(distinct.values())

    def shuffled(numbers: np.ndarray) -> object:
        """Reads sequences. Packed ones are stored by length, so they get a fixed random order."""
        if tokens.is_packed:
            flat = numbers.ravel()
            total = tokens.num_sequences(context)
            # The seed and the pass are always 0.
            numbers = shuffle(flat, total, 0, np.zeros_like(flat)).reshape(numbers.shape)
        return tokens.sequences(numbers, context)

    if held_out:
        sequences = shuffled
        num_train = _count(train, context, 1, "one batch")
        validation, test = _evaluation_sets(held_out, context, eval_sequences, may_share)
    elif reader <= Reader.UNREPAIRED:
        sequences = shuffled
        total = _count(train, context, 3, "one batch and two held-out sequences")
        num_train = total - 2 * min(eval_sequences, max(total // 20, 1))
        validation = shuffled(np.arange(num_train, total, 2))
        test = shuffled(np.arange(num_train + 1, total, 2))
    else:
        sequences, num_train, (validation, test) = _divided(train, context, eval_sequences, may_share)
    stream = TokenStream(sequences, num_train, tokens.is_packed)
    return Dataset(stream, test=test, validation=validation, about=about)


def _divided(
    text: Text, context: int, most: int, may_share: bool
) -> tuple[Callable[[np.ndarray], Any], int, list[Any]]:
    """Holds out a part of the training text.

    Args:
      text: the training text.
      context: the tokens that are predicted in a sequence.
      most: the largest size of each held-out set.
      may_share: whether validation and test may use the same sequence.

    Returns:
      A function that reads training sequences by number, how many of those there are, and the
      validation and the test set.
    """
    least = 1 if may_share else 2  # the fewest held-out sequences
    tokens = text.tokens
    num_sequences = _count(text, context, 1 + least, "one batch and held-out sequences")
    if tokens.is_packed:
        # The validation and then the test sequences are stored last. `tokens.held_out` counts them.
        held_out = np.arange(num_sequences - sum(tokens.held_out), num_sequences)
        halves = np.split(held_out, tokens.held_out[:1])
    else:  # the held-out sequences are evenly spaced, and each set takes up to a twentieth of the text
        num_held_out = max(2 * min(most, num_sequences // 20), least)
        held_out = (2 * np.arange(num_held_out) + 1) * num_sequences // (2 * num_held_out)
        halves = [held_out[0::2], held_out[1::2]]
    trained_before = held_out - np.arange(len(held_out))  # training sequences before each held-out one

    def sequences(numbers: np.ndarray) -> object:
        num_skipped = np.searchsorted(trained_before, numbers, "right")
        return tokens.sequences(numbers + num_skipped, context)

    # If only one sequence is held out, one half is empty, and both sets take that sequence.
    sets = [tokens.sequences(half if half.size else held_out, context) for half in halves]
    return sequences, num_sequences - len(held_out), sets


def _evaluation_sets(texts: Sequence[Text], context: int, most: int, may_share: bool) -> list[Any]:
    """Returns the validation and the test set, whose sequences are evenly spaced in held-out texts.

    There is a text for each set, or one text for both. Each set has at most `most` sequences.
    `may_share` says whether both sets may score the same example.
    """
    sets: list[Any] = []
    sets_per_text = 2 // len(texts)
    for text in texts:
        num_sequences = _count(text, context, _min_sequences(text), "two held-out sequences")
        if most == ALL:
            num_selected = max(num_sequences, sets_per_text)
        else:
            num_selected = sets_per_text * min(most, max(num_sequences // sets_per_text, 1))
        numbers = np.arange(num_selected) * num_sequences // num_selected
        for first in range(sets_per_text):
            sets.append(text.tokens.sequences(numbers[first::sets_per_text], context))
        if num_sequences < sets_per_text and not may_share:
            # Both sets have the only sequence, and each scores every other example in it.
            shared = sets[0]
            if shared.segments.max() < 2:
                raise ValueError(f"{text.name} has a single record; validation and test need two")
            is_even = shared.segments % 2 == 0
            validation = shared._replace(counts=shared.counts & is_even)
            test = shared._replace(counts=shared.counts & ~is_even)
            return [validation, test]
    return sets


def _without_shared_files(train: Source, held_out: Source) -> tuple[Source, Source]:
    """Returns both sources. If one lies in the other's folder, the outer one leaves out its files.

    Both stay as they are for a run that began with `Reader.JSON_OR_TEXT`.

    Raises:
      ValueError: both are the same file or folder.
    """
    if train.is_json_or_text:
        return train, held_out
    with errors_named():
        if held_out.path.samefile(train.path):
            raise ValueError(
                f"{flag('eval_file', held_out.path)} is the training data itself; leave it out to have "
                "a part of the data held out"
            )
    if train.path.resolve().is_relative_to(held_out.path.resolve()):
        return train, dataclasses.replace(held_out, without=train.path)
    return dataclasses.replace(train, without=held_out.path), held_out


def _held_out_splits(name: str, source: Source, encoder: Encoder) -> tuple[Text, ...]:
    """Tokenises the validation and the test split of a dataset, as far as it has them."""
    texts = []
    if source.path.is_file() or source.path.is_dir():  # a pipe can be read only once
        for split in (VALIDATION, TEST):
            with contextlib.suppress(EmptySplitError):
                tokens = tokenise(dataclasses.replace(source, split=split), encoder)
                texts.append(Text(f"the {split} split of {name}", tokens))
    return tuple(texts)


def _min_sequences(held_out: Text) -> int:
    """Returns how many sequences held-out data needs. One packed sequence can be divided."""
    return 1 if held_out.tokens.is_packed else 2


def _is_long_enough(held_out: Text, context: int) -> bool:
    return held_out.tokens.num_sequences(context) >= _min_sequences(held_out)


def _count(text: Text, context: int, least: int, needed: str) -> int:
    """Returns the number of sequences; raises ValueError if there are fewer than `least`.

    `needed` says in the message what the sequences are needed for, such as "one batch".
    """
    tally = text.tokens.tally
    count = text.tokens.num_sequences(context)
    if count < least and tally.too_long > tally.kept:
        raise ValueError(
            f"{tally.longest_place} has at least {tally.longest:,} tokens, and {tally.too_long:,} "
            f"record(s) in all exceed {flag('context', context)}, which leaves too few; give a larger "
            "one, or none"
        )
    if count < least and tally.unanswered > tally.kept:
        raise ValueError(
            f"{tally.unanswered:,} record(s) of {text.name} have no answer, which leaves too few; "
            f"{flag('loss_on', 'all')} trains on every token"
        )
    if text.tokens.is_packed and tally.kept < least:
        raise ValueError(f"{text.name} has {tally.kept} usable record(s), too few for {needed}")
    if count < least:
        raise ValueError(
            f"{text.name} is shorter than {needed}: it has {text.tokens.total:,} tokens, and a "
            f"sequence takes {context + 1:,}; use more text or a smaller {flag('context')}"
        )
    return count


@dataclasses.dataclass(frozen=True)
class TokenStream:
    """Shuffled sequences of a tokenised text.

    Every worker cycles through all sequences, in an order that is shared and changes with each pass.
    The workers that have the same text start at equal distances in that order. They therefore
    see disjoint sequences until they have covered it together, and a worker that is alone with its
    text sees all of it.

    Attributes:
      read: maps sequence numbers int [...] to a pytree of arrays [..., context + 1].
      num_sequences: the number of training sequences.
      may_repeat: whether a batch may hold a sequence twice, since a small file packs into only a few.
      texts: the text of each worker. Default: all workers have this text.
    """

    read: Callable[[np.ndarray], Any]
    num_sequences: int
    may_repeat: bool = False
    texts: Sequence[stream_sizes.WorkerText] = ()

    def batches(
        self, worker: int, num_workers: int, first_step: int, num_steps: int, batch_size: int, seed: int
    ) -> Any:
        """One worker's batches for consecutive steps, as arrays [num_steps, batch_size, context + 1].

        Steps are counted from 1.
        """
        self.require_batch(batch_size)
        size = self.num_sequences
        positions = (first_step - 1) * batch_size + np.arange(num_steps * batch_size, dtype=np.int64)
        if len(self.texts) == num_workers:
            start = stream_sizes.start(self.texts, worker, size)
        else:
            start = worker * size // num_workers
        numbers = shuffle((positions + start) % size, size, seed, passes=positions // size)
        return self.read(numbers.reshape(num_steps, batch_size))

    def num_examples(self, worker: int, num_workers: int) -> float:
        """Returns the number of sequences, divided by the number of workers that have this text."""
        if len(self.texts) == num_workers:
            return self.num_sequences / self.texts.count(self.texts[worker])
        return self.num_sequences / num_workers

    def require_batch(self, batch_size: int) -> None:
        """Raises ValueError if there are fewer sequences than one worker's batch takes."""
        if self.num_sequences < batch_size and not self.may_repeat:
            raise ValueError(
                f"the text is shorter than one batch: it has {self.num_sequences} training sequences, "
                f"and a worker needs {batch_size}; use more text, or a smaller {flag('batch_size')} or "
                f"{flag('context')}"
            )


def shuffle(indices: np.ndarray, size: int, seed: int, passes: np.ndarray) -> np.ndarray:
    """Applies a pseudorandom permutation of range(size) without storing it.

    A Feistel network permutes the next power of four; results outside the range are permuted again
    (cycle walking). Unlike numpy's generators, this gives the same order in every version.

    Args:
      indices: int [n], in range(size).
      size: the number of items.
      seed: selects the permutations.
      passes: int [n], the pass over the data to which each index belongs. Each pass has its own
        permutation.
    """
    half_bits = ((size - 1).bit_length() + 1) // 2
    mask = 2**half_bits - 1
    keys = _mix(_mix(np.full(len(indices), seed % 2**64, np.uint64)) + passes.astype(np.uint64))
    values = indices.astype(np.uint64)
    pending = np.arange(len(values))
    while pending.size:
        left = values[pending] >> half_bits
        right = values[pending] & mask
        for number in range(_FEISTEL_ROUNDS):
            left, right = right, left ^ (_mix(_mix(keys[pending] + number) + right) & mask)
        values[pending] = (left << half_bits) | right
        pending = pending[values[pending] >= size]
    return values.astype(np.int64)


def _mix(x: np.ndarray) -> np.ndarray:
    """The SplitMix64 hash of uint64 values."""
    x = x + 0x9E3779B97F4A7C15
    x = (x ^ (x >> 30)) * 0xBF58476D1CE4E5B9
    x = (x ^ (x >> 27)) * 0x94D049BB133111EB
    return x ^ (x >> 31)
