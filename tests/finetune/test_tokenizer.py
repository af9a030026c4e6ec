import json

import numpy as np
import pytest

from gossip_jax.finetune.models import architecture
from gossip_jax.finetune.models.tokenizer import Tokenizer
from tests.support import tiny_llama


def wrapped(folder, content):
    (folder / "tokenizer.json").write_text(json.dumps(content))
    return Tokenizer(folder, architecture.parse(tiny_llama.LLAMA))


def encoded(tokenizer, documents):
    return np.concatenate(list(tokenizer.encode_documents(documents))).tolist()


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
