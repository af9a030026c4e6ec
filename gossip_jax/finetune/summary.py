"""Describes what was read, so that the user can check it before training."""

import itertools
import os
from collections.abc import Iterator, Sequence

import numpy as np

from gossip_jax.finetune import packing, rendering, stopping
from gossip_jax.finetune.examples import Encoder, Example
from gossip_jax.finetune.splits import Text, Texts
from gossip_jax.runner.tasks.data import Dataset, number_of
from gossip_jax.runner.util.spelling import flag

_OPEN, _CLOSE = "⟦", "⟧"
_MAX_NAMES = 3
_MAX_SHOWN = 300  # characters of one counted or uncounted part
_PLAIN_TOKENS = 64
_REMEDIES = {
    rendering.THOUGHTS: ", or make each answer a chat's last, with <think>...</think> in its content",
    "text in system turns": ", or put that text into the user's turn",
}


def describe(texts: Texts, dataset: Dataset, encoder: Encoder) -> str:
    """Returns lines on the files, format, records and tokens, an example, and any warnings."""
    tokens, context = texts.train.tokens, encoder.context
    reading, total = tokens.reading, tokens.num_sequences(context)
    held_out = [name for text in texts.held_out for name in text.tokens.reading.files]
    unread = [*itertools.chain(*reading.other_splits.values(), reading.left_out)]
    sizes = f"{number_of(dataset.validation)} validation and {number_of(dataset.test)} test sequences"
    kept = f", {tokens.tally.kept:,} used" if tokens.is_packed else ""
    filled = f", {tokens.total / (total * (context + 1)):.0%} full" if tokens.is_packed else ""
    empty, scored = (
        reading.empty - reading.unwanted,
        number_of(dataset.validation) + number_of(dataset.test),
    )
    available = sum(
        {text.tokens.sha256: text.tokens.num_sequences(context) for text in texts.held_out}.values()
    )
    lines = {
        "files": _listed(reading.files),
        "left out": _listed([name for name in unread if name not in held_out]),
        "format": "; ".join(reading.formats[:_MAX_NAMES]),
        "date in the chat template": encoder.template.date if tokens.tally.chats else "",
        "records": f"{reading.records:,}" + f", {empty:,} empty" * bool(empty) + kept,
        "tokens": f"{tokens.total:,}, of which {tokens.counted / tokens.total:.1%} count in the loss",
        "sequences": f"{dataset.train.num_sequences:,} of {context:,} tokens to train on{filled}",
        "held out": f"{sizes}, from {_listed(held_out) or 'the same data'}",
        f"example ({_OPEN}what counts{_CLOSE})": "\n" + _example(texts.train, encoder),
    }
    warnings = [one for text in (texts.train, *texts.held_out) for one in _warnings(text, context)]
    if available > scored + 1:
        warnings.append(
            f"only {scored:,} of {available:,} held-out sequences are scored; give "
            f"{flag('eval_sequences', 'all')}"
        )
    if tokens.tally.chats and not stopping.tokens(encoder):
        warnings.append(
            "the chat template ends answers with no special token of this model, which will not learn "
            f"to stop; give a {flag('chat_template')} that writes {{{{ eos_token }}}} after each answer"
        )
    shown = [f"{name}: {value}".replace(": \n", ":\n", 1) for name, value in lines.items() if value]
    return _printable("\n".join(shown + [f"warning: {one}" for one in warnings]))


def _warnings(text: Text, context: int) -> Iterator[str]:
    tally = text.tokens.tally
    of_all = f"of the {text.tokens.reading.records:,} records of {text.name}"
    if tally.too_long:
        yield (
            f"{tally.too_long:,} {of_all} are longer than {flag('context', context)} and are left out; "
            f"the longest, {tally.longest_place}, has at least {tally.longest:,} tokens. "
            f"{flag('context', 'auto')} fits them, if the model does"
        )
    if tally.unanswered:
        yield f"{tally.unanswered:,} {of_all} have no answer and are left out"
    if unwanted := text.tokens.reading.unwanted:
        yield f"{unwanted:,} {of_all} are marked as unwanted and are left out"
    for kind, count in tally.lost.items():
        yield (
            f"{count:,} {of_all} have {kind}, which the chat template leaves out; give a "
            f"{flag('chat_template')} that keeps it{_REMEDIES.get(kind, '')}"
        )
    for key, count in text.tokens.reading.ignored.items():
        yield (
            f"{count:,} {of_all} have text in the field {key!r:.40}, which is not trained on; "
            f"{flag('text_field')} names the fields to use"
        )


def _example(text: Text, encoder: Encoder) -> str:
    first = text.tokens.sequences(np.array(0), encoder.context)
    if isinstance(first, packing.Packed):
        example = packing.first_example(first)
    else:
        example = Example(first[:_PLAIN_TOKENS], np.arange(len(first))[:_PLAIN_TOKENS] > 0)
    shown, done, end = "", "", 0
    for counts, group in itertools.groupby(example.counts.tolist()):
        end += len([*group])
        # Decoded from the start each time, since a token's text may depend on those before it.
        whole = encoder.tokenizer.decode(example.tokens[:end].tolist(), keep_special=True)
        part, done = whole[len(os.path.commonprefix([done, whole])) :], whole  # noqa: RUF071
        if len(part) > _MAX_SHOWN:
            part = f"{part[: _MAX_SHOWN // 2]} … {part[-_MAX_SHOWN // 2 :]}"
        shown += f"{_OPEN}{part}{_CLOSE}" if counts else part
    return "\n".join(f"  {line}" for line in shown.rstrip("\n").split("\n"))


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_NAMES:,} more" if len(names) > _MAX_NAMES else ""
    return ", ".join(names[:_MAX_NAMES]) + more


def _printable(text: str) -> str:
    """Escapes control characters, which a terminal would obey."""
    return "".join(one if one.isprintable() or one in "\n\t" else ascii(one)[1:-1] for one in text)
