"""Refuses data of which a passage or a turn would be left out, unless `--drop` names that part.

A *part* is lost in one of two ways: the chat template leaves it out, as it may with reasoning or system
turns, or it is a field of the records that is not trained on. Such a field is refused only if it holds
a *passage*, which is more text than metadata such as a label or a title.
"""

import re
from collections.abc import Iterator

from gossip_jax.finetune.data import examples
from gossip_jax.finetune.data.splits import Text, Texts
from gossip_jax.finetune.settings import DROP_ALL
from gossip_jax.runner.tasks.records import turns
from gossip_jax.runner.util.flag_names import flag

_DESCRIPTIONS = {examples.THOUGHTS: "reasoning", examples.TOOLS: "tools or tool calls"}
_REMEDIES = {
    examples.THOUGHTS: ", or make each answer a chat's last, with <think>...</think> in its content",
    "system": ", or put that text into the user's turn",
}


def require_named(texts: Texts, drop: str) -> None:
    """Raises ValueError if the data loses a part that is not in `drop`, the value of `--drop`.

    `drop` is a list of names with commas between them, or "all", which allows every loss.
    """
    droppable = [name.strip() for name in drop.split(",") if name.strip()]
    problems: dict[str, str] = {}
    for text in reversed((texts.train, *texts.held_out)):  # the training data's message wins
        for name, problem in _losses(text):
            if name not in droppable:
                problems[name] = problem
    if problems and drop != DROP_ALL:
        are_plain = all(re.fullmatch(r"[\w.-]{1,40}", name) for name in problems)
        value = ",".join([*droppable, *problems]) if are_plain else DROP_ALL
        raise ValueError(
            f"{'. '.join(problems.values())}. To train without it, give {flag('drop', value)}"
        )


def warnings(text: Text) -> Iterator[str]:
    """Yields a line for each part of the records that is left out, including metadata with words."""
    for name, count in text.tokens.tally.lost.items():
        yield _template_message(text, name, count)
    for name, count in text.tokens.reading.unused.words.items():
        yield _field_message(text, name, count)


def _losses(text: Text) -> Iterator[tuple[str, str]]:
    """Yields the name of each passage or turn that is left out, and a message with the remedy."""
    for name, count in text.tokens.tally.lost.items():
        remedy = f"give a {flag('chat_template')} that keeps it{_REMEDIES.get(name, '')}"
        yield name, f"{_template_message(text, name, count)}; {remedy}"
    for name, count in text.tokens.reading.unused.passages().items():
        fields = "user=FIELD,assistant=FIELD,input=FIELD" if text.tokens.is_packed else "FIELD,FIELD"
        remedy = f"name the fields to use, as in {flag('text_field', fields)}"
        yield name, f"{_field_message(text, name, count)}; {remedy}"


def _template_message(text: Text, name: str, count: int) -> str:
    """Says that the chat template leaves the part `name` out of `count` records."""
    if name in _DESCRIPTIONS:
        description = _DESCRIPTIONS[name]
    elif turns.is_role(name):
        description = f"text in {name} turns"
    else:
        description = f"text in a turn's key {name!r:.40}"
    return f"{_record_counts(text, count)} have {description}, which the chat template leaves out"


def _field_message(text: Text, name: str, count: int) -> str:
    """Says that `count` records have text in the unused field `name`."""
    return f"{_record_counts(text, count)} have text in the field {name!r:.40}, which is not trained on"


def _record_counts(text: Text, count: int) -> str:
    return f"{count:,} of the {text.tokens.reading.records:,} records of {text.name}"
