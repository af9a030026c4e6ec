"""Comparisons with transformers, and with a real model from Hugging Face."""

import numpy as np
import pytest

from gossip_jax.runner.tasks.pretrained import hub, llama
from gossip_jax.runner.tasks.pretrained.model import Pretrained
from tests.runner.tasks.pretrained.test_llama import TOKENS, logits_of
from tests.support import tiny_llama, transformers_oracle

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def smollm2():
    try:
        base = Pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
        base.download(*hub.TOKENIZER_FILES, *hub.WEIGHT_FILES)
    except ValueError as error:
        if "not supported" in str(error):
            raise
        pytest.skip(f"needs SmolLM2: {error}")
    return base


def logits(base, tokens):
    return logits_of(llama.Llama(base.architecture), {"params": base.checkpoint.load()}, tokens)


def test_smollm2_completes_a_sentence(smollm2):
    tokens = np.array([smollm2.tokenizer.encode("The capital of France is")])
    assert smollm2.tokenizer.decode([int(logits(smollm2, tokens)[0, -1].argmax())]) == " Paris"


@transformers_oracle.installed
def test_logits_of_tiny_models_equal_those_of_transformers(tmp_path):
    folders = [tiny_llama.write(tmp_path / name, name, shards=2) for name in tiny_llama.VARIANTS]
    for folder, expected in zip(folders, transformers_oracle.logits(folders, TOKENS), strict=True):
        actual = logits(Pretrained(str(folder)), TOKENS)
        np.testing.assert_allclose(actual, expected, atol=1e-4, err_msg=folder.name)


@transformers_oracle.installed
def test_logits_of_smollm2_equal_those_of_transformers(smollm2):
    tokens = np.array([smollm2.tokenizer.encode(tiny_llama.text(6))])
    (expected,) = transformers_oracle.logits([smollm2.folder], tokens)
    np.testing.assert_allclose(logits(smollm2, tokens), expected, atol=1e-3)
