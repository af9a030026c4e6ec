import json

import numpy as np
import pytest

from gossip_jax.finetune.models import architecture
from gossip_jax.finetune.models.tokenizer import Tokenizer
from gossip_jax.runner.tasks.spec import Reader
from tests.support import tiny_llama

LLAMA_CLASS = {"tokenizer_class": "LlamaTokenizer"}
CONFIGS = {
    "byte-level": {},
    "normalizer": {},
    "first": LLAMA_CLASS,
    "always": LLAMA_CLASS | {"legacy": True},
    "never": LLAMA_CLASS | {"add_prefix_space": False},
}


def wrapped(folder, content):
    (folder / "tokenizer.json").write_text(json.dumps(content))
    return Tokenizer(folder, architecture.parse(tiny_llama.LLAMA))


def encoded(tokenizer, documents, reader=Reader.WHOLE):
    return np.concatenate(list(tokenizer.encode_documents(documents, reader))).tolist()


@pytest.fixture(params=CONFIGS)
def any_tokenizer(request, tmp_path):
    """A byte-level tokenizer, and a SentencePiece one with each way to mark the start of a text."""
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(CONFIGS[request.param]))
    return wrapped(tmp_path, tiny_llama.tokenizer(sentencepiece=request.param != "byte-level"))


@pytest.mark.parametrize("sentencepiece", [False, True])
@pytest.mark.parametrize("part", [777, 10**6])
def test_streamed_documents_get_the_tokens_of_whole_ones(tmp_path, sentencepiece, part):
    tokenizer = wrapped(tmp_path, tiny_llama.tokenizer(sentencepiece))
    texts = [tiny_llama.text(600), "", tiny_llama.text(1)]
    documents = [[text[at : at + part] for at in range(0, len(text), part)] for text in texts]
    expected = [token for text in texts if text for token in [0, *tokenizer.encode(text), 1]]
    assert encoded(tokenizer, documents) == expected


def test_text_without_spaces_survives_a_tokenizer_saved_with_truncation(tmp_path):
    truncation = {"direction": "Right", "max_length": 16, "strategy": "LongestFirst", "stride": 0}
    tokenizer = wrapped(tmp_path, tiny_llama.tokenizer() | {"truncation": truncation})
    text = "模型" * 9000
    assert tokenizer.decode(encoded(tokenizer, [[text]])) == text


@pytest.mark.parametrize("line", ["worker\n", "the.\n", "<s>peer\n"])
def test_a_document_that_is_cut_at_line_breaks_gets_the_tokens_of_the_whole(any_tokenizer, line):
    text = "a" + line * 4000
    assert encoded(any_tokenizer, [[text]]) == [0, *any_tokenizer.encode(text), 1]


@pytest.mark.parametrize("after_cut", ["peer", " peer", "  peer", "\npeer", "\n\n", ".", "模型"])
def test_a_document_that_is_cut_at_the_limit_decodes_like_the_whole(any_tokenizer, after_cut):
    text = "-" * 8192 + after_cut
    whole = any_tokenizer.encode(text)
    assert any_tokenizer.decode(encoded(any_tokenizer, [[text]])) == any_tokenizer.decode(whole)


def test_a_token_that_spans_a_line_break_loses_no_text_at_a_cut(tmp_path):
    content = tiny_llama.tokenizer(sentencepiece=True) | {"decoder": {"type": "Fuse"}}
    model = content["model"]
    model["vocab"]["\nw"] = model["vocab"].pop("".join(model["merges"].pop()))
    model["merges"].append(("\n", "w"))
    tokenizer = wrapped(tmp_path, content)
    text = "worker\n" * 4000
    assert tokenizer.decode(encoded(tokenizer, [[text]])) == tokenizer.decode(tokenizer.encode(text))


@pytest.mark.parametrize(
    "pieces", [("-" * 8192, "peer"), ("-" * 8192, "\npeer"), ("-" * 8000 + "\n", "peer" * 99)]
)
def test_an_earlier_reader_encodes_each_piece_as_a_text_of_its_own(any_tokenizer, pieces):
    first, second = any_tokenizer.encode_all(list(pieces))
    assert encoded(any_tokenizer, [pieces], Reader.PIECEWISE) == [0, *first, *second, 1]
