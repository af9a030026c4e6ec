"""Tells passages from metadata, in the fields of records that a format does not use.

A *passage* is text that an example may depend on, such as the context of a question. *Metadata*, such
as a title or an identifier, can be left out without harm.
"""

import dataclasses
import heapq
import re
from collections.abc import Iterable, Mapping, Sequence

from gossip_jax.runner.tasks.records import formats, turns

# This finds two words, or four characters of a script such as Chinese, which has no spaces.
_WORDS = re.compile(r"[^\W\d]\S? \w|[^\x00-\u2e7f]{4}")
# This matches at least four words with a final punctuation mark, or any text with a full-width one.
_SENTENCE = re.compile(r"(\S+ ){3}.*[.?!]|.*[。？！]")  # noqa: RUF001
_PROSE_CHARACTERS = 60  # a text of this length counts as prose, even if it is no sentence
_PASSAGE_CHARACTERS = 300  # longer than any title, and than the wording of a prompt template
_MAX_FIELDS = 100  # the most fields that are counted, since the keys of records may all differ

_CHOICES = ("choices", "options")  # fields that are counted even if they hold single words
_PASSAGES = (*formats.PART_FIELDS, "passage", "passages", "paragraph", "contexts", "documents")
_METADATA = re.compile(
    r"(.*[_ ])?(title|headline|name|authors?|category|categories|topic|subject|tags|keywords"
    r"|licen[cs]e|meta|metadata|version|agent)"
)


@dataclasses.dataclass
class Unused:
    """Counts, for each unused field, the records in which it holds text. It holds only JSON values.

    Attributes:
      words: the records in which the field holds a text of several words that does not repeat the used
        fields. A field that is named like a label counts only where `prose` or `certain` counts it too.
      prose: the records among `words` in which the words are a sentence, or are long.
      certain: the records among `words` in which the field is certainly a passage, because it is too
        long for metadata or has the name of a passage.
    """

    words: dict[str, int] = dataclasses.field(default_factory=dict)
    prose: dict[str, int] = dataclasses.field(default_factory=dict)
    certain: dict[str, int] = dataclasses.field(default_factory=dict)

    def add(self, fields: Mapping[str, object], used: Iterable[object] = ()) -> None:
        """Counts the unused fields of one record. `used` are the values of its other fields."""
        used_texts = [text.strip() for text in turns.texts(list(used)) if not turns.is_role(text)]
        for key, value in fields.items():
            name = key.lower()
            texts = (text.strip() for text in turns.texts(turns.parsed(value)))
            texts_with_words = (text for text in texts if name in _CHOICES or _WORDS.search(text))
            new_texts = [text for text in texts_with_words if not _repeats(text, used_texts)]
            if not new_texts:
                continue
            is_long = any(len(text) >= _PASSAGE_CHARACTERS for text in new_texts)
            is_certain = name in (*_CHOICES, *_PASSAGES) or is_long
            has_prose = any(is_prose(key, text) for text in new_texts)
            if is_certain or has_prose or not formats.LABEL_FIELD.fullmatch(key):
                _count(self.words, key)
            if has_prose:
                _count(self.prose, key)
            if is_certain:
                _count(self.certain, key)

    def passages(self) -> dict[str, int]:
        """Returns the number of records with words, for each field that holds more than metadata.

        Such a field is `certain` in any record, or is `prose` in most of its records with words.
        """
        mostly_prose = {
            key: count for key, count in self.prose.items() if 2 * count > self.words.get(key, 0)
        }
        # A field is missing from `words` if that had reached `_MAX_FIELDS` before the field appeared.
        return {key: self.words.get(key, count) for key, count in (mostly_prose | self.certain).items()}


def is_prose(key: str, text: str) -> bool:
    """Whether `text`, from the field named `key`, is more than an identifier, a label or a title."""
    if not _WORDS.search(text):
        return False
    if _METADATA.fullmatch(key.lower()):
        return len(text) >= _PASSAGE_CHARACTERS
    return len(text) >= _PROSE_CHARACTERS or bool(_SENTENCE.fullmatch(text))


def _repeats(text: str, used_texts: Sequence[str]) -> bool:
    """Whether a text is part of a used one, or is the used texts in a prompt template."""
    if any(text in used for used in used_texts):
        return True
    # A filled template contains the two longest used texts, such as a question and its answer, and
    # is not much longer than all of them.
    longest = heapq.nlargest(2, (used for used in used_texts if used), key=len)
    is_short = len(text) < 2 * sum(map(len, used_texts)) + _PASSAGE_CHARACTERS
    return len(longest) == 2 and is_short and all(used in text for used in longest)


def _count(counts: dict[str, int], key: str) -> None:
    """Counts one more record for a field, unless the field is new and the limit is reached."""
    if key in counts or len(counts) < _MAX_FIELDS:
        counts[key] = counts.get(key, 0) + 1
