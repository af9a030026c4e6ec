"""A model's tokenizer, for documents of any length.

A long document is split into *pieces* of a few thousand characters, which are encoded separately.
"""

import functools
import hashlib
import itertools
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import tokenizers

from gossip_jax.finetune.models import hub
from gossip_jax.finetune.models.architecture import Architecture
from gossip_jax.runner.tasks.spec import Reader
from gossip_jax.runner.util.files import brief

_CONFIG = "tokenizer_config.json"
# The flags of an added token in tokenizer.json, with the value that an absent one gets.
_FLAGS = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized", "special"), False)
_PIECE = 8192  # characters encoded in one call
# This many of a text's last tokens are searched for the end-of-sequence token, since white space may
# follow that token.
_LAST_TOKENS = 8
_BATCH = 32  # pieces encoded in parallel
# These patterns are greedy, so they find the last single space between words, or the last line break.
_BETWEEN_WORDS = re.compile(r".*\w(?= \w)", re.DOTALL)
_BETWEEN_LINES = re.compile(r".*\S\n(?=\S)", re.DOTALL)
# A *lead* is put before a piece that continues a document, and its tokens are then dropped.
# SentencePiece tokenizers would otherwise take the piece for the start of a text and add a space.
_LEAD = "a"  # for a piece that starts with white space
_LINE_LEAD = "a\n"  # for any other piece, whose first word would merge with a letter
_SPARE_LEAD = "0"  # for a piece whose start merges with its usual lead


class _Piece(NamedTuple):
    """A part of a document that is encoded by itself."""

    text: str
    is_first: bool
    is_last: bool

    def lead(self, reader: int) -> str:
        """Returns the text that this version of `Reader` puts before the piece."""
        if self.is_first:
            return ""
        if reader <= Reader.PIECEWISE:
            return _LEAD if self.text.startswith(" ") else ""
        return _LEAD if self.text[0].isspace() else _LINE_LEAD


class Tokenizer:
    """Wraps tokenizer.json.

    Attributes:
      start: the tokens that the tokenizer puts before a text, such as Llama's BOS.
      end: a list with the end-of-sequence token; empty if the model has none.
      dtype: the smallest type that holds a token.
      checksum: identifies the mapping from documents to tokens.
      markers: the added tokens and `end`, which no ordinary text is spelt with.
      changes: by file, the entries that an export needs for transformers to give the same tokens.

    Raises:
      ValueError: tokenizer.json is missing, damaged, or has more tokens than the model.
    """

    def __init__(self, folder: Path, architecture: Architecture, is_literal: bool = False):
        """Reads the tokenizer in a model's folder.

        With `is_literal`, tokenizer.json is used without the changes that tokenizer_config.json asks
        for. Runs that began with `Reader.UNREPAIRED` or an earlier reader need this to resume.
        """
        path = folder / "tokenizer.json"
        if not path.exists():
            raise ValueError(
                f"the model in {folder} has no tokenizer.json; `save_pretrained` of a transformers "
                f"tokenizer writes one"
            )
        stored = hub.read_json(path)
        config = hub.read_json(folder / _CONFIG, is_optional=True)
        try:
            replaced = {} if is_literal else _as_configured(stored, config)
        except (KeyError, TypeError, AttributeError, ValueError) as error:
            raise ValueError(f"{path} or its {_CONFIG} is damaged: {brief(error)}") from error
        stored.update(replaced)
        self.changes: dict[str, dict[str, Any]] = {path.name: replaced}
        if _is_llama(config) and "Metaspace" not in str(stored.get("pre_tokenizer")):
            # The export names transformers' generic class, which uses tokenizer.json as it is. Llama's
            # class would replace the pre-tokenizer.
            self.changes[_CONFIG] = {"tokenizer_class": "PreTrainedTokenizerFast"}
        # Some files were saved with truncation or padding switched on.
        content = json.dumps(stored | {"truncation": None, "padding": None})
        try:
            self._tokenizer = tokenizers.Tokenizer.from_str(content)
        except Exception as error:  # tokenizers raises plain Exception
            raise ValueError(f"{path} is damaged: {brief(error)}") from error
        self._path = path
        self._vocab_size = architecture.vocab_size
        # The start tokens are those that precede a sample text only if special tokens are added.
        marked = self._tokenizer.encode(_LEAD).ids
        plain = self.encode(_LEAD)
        self.start: list[int] = marked[: marked.index(plain[0])] if plain else []
        # The tokenizer's end token takes precedence, since the config of a chat model lists several.
        eos = token_text(config.get("eos_token"))
        end = None if eos is None else self._tokenizer.token_to_id(eos)
        self.end: list[int] = list(architecture.eos_token_ids[:1]) if end is None else [end]
        self._added = self._tokenizer.get_added_tokens_decoder()
        self.markers = {*self._added, *self.end}
        self.dtype = np.dtype("<u2" if architecture.vocab_size <= 2**16 else "<u4")
        settings = repr((self.start, self.end, architecture.vocab_size))
        self.checksum = hashlib.sha256((content + settings).encode()).hexdigest()

    def encode(self, text: str) -> list[int]:
        """The tokens of a short text, without `start` and `end`."""
        return self._checked(self._tokenizer.encode(text, add_special_tokens=False).ids)

    def encode_all(self, texts: list[str]) -> list[list[int]]:
        """Returns the tokens of several short texts, without `start` and `end`, encoded in parallel."""
        encodings = self._tokenizer.encode_batch_fast(texts, add_special_tokens=False)
        return [self._checked(encoding.ids) for encoding in encodings]

    def decode(self, tokens: Sequence[int], keep_special: bool = False) -> str:
        """The text of tokens, by default without special tokens."""
        return self._tokenizer.decode(list(tokens), skip_special_tokens=not keep_special)

    def started(self, tokens: list[int]) -> list[int]:
        """Returns the tokens of a text with `start` in front, unless they begin with it already."""
        return tokens if _starts_with(tokens, self.start) else self.start + tokens

    def ending(self, text: str, tokens: list[int]) -> list[int]:
        """Returns what must follow a text's tokens: `end`, unless the text ends with it already."""
        for token in self.end:
            if token in tokens[-_LAST_TOKENS:]:
                spelling = self._tokenizer.id_to_token(token) or ""
                if text.rstrip().endswith(spelling):
                    return []
        return self.end

    @functools.cached_property
    def special(self) -> re.Pattern[str]:
        """Matches the text of any special token."""
        texts = {token.content for token in self._added.values() if token.special}
        for token in self.end:
            spelling = self._tokenizer.id_to_token(token)
            if spelling:
                texts.add(spelling)
        longest_first = sorted(texts, key=len, reverse=True)
        pattern = "|".join(re.escape(text) for text in longest_first)
        return re.compile(pattern or "(?!)")  # "(?!)" matches nothing

    def encode_documents(
        self, documents: Iterable[Iterable[str]], reader: int = Reader.WHOLE
    ) -> Iterator[np.ndarray]:
        """Yields the tokens of documents, each between `start` and `end`, in bounded memory.

        An array holds the tokens of up to `_BATCH` pieces, whichever documents they belong to.

        Args:
          documents: each as consecutive parts of its text, which may be split anywhere.
          reader: the version of `Reader`. `JSON_OR_TEXT` adds `start` and `end` even to a document
            that has them.
        """
        always_enclose = reader <= Reader.JSON_OR_TEXT
        pieces = itertools.chain.from_iterable(map(_pieces, documents))
        tokens_by_lead = {lead: self.encode(lead) for lead in ("", _LEAD, _LINE_LEAD)}
        for batch in itertools.batched(pieces, _BATCH, strict=False):
            texts = [piece.lead(reader) + piece.text for piece in batch]
            tokens = []
            for piece, encoded in zip(batch, self.encode_all(texts), strict=True):
                lead_tokens = tokens_by_lead[piece.lead(reader)]
                if _starts_with(encoded, lead_tokens) or reader <= Reader.PIECEWISE:
                    encoded = encoded[len(lead_tokens) :]
                else:
                    encoded = self._encode_after_spare_lead(piece.text)
                if piece.is_first:
                    encoded = self.start + encoded if always_enclose else self.started(encoded)
                tokens += encoded
                if piece.is_last:
                    tokens += self.end if always_enclose else self.ending(piece.text, encoded)
            yield np.array(self._checked(tokens), self.dtype)

    def _encode_after_spare_lead(self, text: str) -> list[int]:
        """Returns the tokens of a piece. If it merges with this lead too, it is encoded without one."""
        lead_tokens = self.encode(_SPARE_LEAD)
        tokens = self.encode(_SPARE_LEAD + text)
        return tokens[len(lead_tokens) :] if _starts_with(tokens, lead_tokens) else self.encode(text)

    def _checked(self, tokens: list[int]) -> list[int]:
        """Returns the tokens, or raises ValueError if one is outside the model's vocabulary."""
        largest = max(tokens, default=0)
        if largest >= self._vocab_size:
            raise ValueError(
                f"{self._path} does not match the model: it gives token {largest}, but vocab_size is "
                f"{self._vocab_size}"
            )
        return tokens


def token_text(entry: object) -> str | None:
    """The text of a special token in a tokenizer's config, which gives it bare or with its flags."""
    text = entry.get("content") if isinstance(entry, dict) else entry
    return text if isinstance(text, str) else None


def _starts_with(tokens: list[int], prefix: list[int]) -> bool:
    return tokens[: len(prefix)] == prefix


def _is_llama(config: dict[str, Any]) -> bool:
    return str(config.get("tokenizer_class")).startswith("LlamaTokenizer")


def _as_configured(stored: dict[str, Any], config: dict[str, Any]) -> dict[str, Any]:
    """Returns the entries of tokenizer.json that transformers replaces, given tokenizer_config.json."""
    added = {token["id"]: token for token in stored.get("added_tokens", [])}
    for key, token in (config.get("added_tokens_decoder") or {}).items():
        token_id = int(key)
        added[token_id] = _FLAGS | added.get(token_id, {}) | token | {"id": token_id}
    entries: dict[str, Any] = {"added_tokens": [added[token_id] for token_id in sorted(added)]}
    # transformers replaces the way in which Llama's tokenizer marks spaces with "▁".
    if _is_llama(config) and "▁" in f"{stored.get('normalizer')}{stored.get('pre_tokenizer')}":
        if config.get("add_prefix_space") is False:
            scheme = "never"
        elif config.get("legacy"):
            scheme = "always"
        else:
            scheme = "first"
        spaces = {"type": "Metaspace", "replacement": "▁", "prepend_scheme": scheme, "split": False}
        entries["normalizer"] = None
        entries["pre_tokenizer"] = spaces
    return {key: value for key, value in entries.items() if value != stored.get(key)}


def _pieces(parts: Iterable[str]) -> Iterator[_Piece]:
    """Splits a document, if possible between words, where no token spans the split."""
    text = ""
    is_first = True
    for part in parts:
        text += part
        start = 0
        while len(text) - start > _PIECE:
            limit = start + _PIECE
            match = _BETWEEN_WORDS.match(text, start, limit) or _BETWEEN_LINES.match(text, start, limit)
            end = match.end() if match else limit
            yield _Piece(text[start:end], is_first, is_last=False)
            start = end
            is_first = False
        text = text[start:]
    if text:
        yield _Piece(text, is_first, is_last=True)
