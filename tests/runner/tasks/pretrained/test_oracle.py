"""Comparisons with transformers, and with a real model from Hugging Face."""

import numpy as np
import pytest

from gossip_jax.runner.tasks.pretrained import export, hub, llama, lora
from gossip_jax.runner.tasks.pretrained.model import Pretrained
from gossip_jax.runner.tasks.pretrained.settings import FinetuneConfig
from tests.runner.tasks.pretrained.test_export import random_adapters, with_head
from tests.runner.tasks.pretrained.test_llama import TOKENS, logits_of
from tests.support import tiny_llama, transformers_oracle

pytestmark = pytest.mark.slow

SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"


@pytest.fixture(scope="module")
def smollm2():
    try:
        hub.fetch(SMOLLM2, None, [hub.CONFIG, *hub.TOKENIZER_FILES, *hub.WEIGHT_FILES])
    except ValueError as error:
        pytest.skip(f"needs SmolLM2: {error}")
    return Pretrained(SMOLLM2)


def logits(base, tokens):
    return logits_of(llama.Llama(base.architecture), {"params": base.checkpoint.load()}, tokens)


def test_smollm2_completes_a_sentence(smollm2):
    tokens = np.array([smollm2.tokenizer.encode("The capital of France is")])
    assert smollm2.tokenizer.decode([int(logits(smollm2, tokens)[0, -1].argmax())]) == " Paris"


@transformers_oracle.installed
def test_logits_of_tiny_models_and_their_exports_equal_those_of_transformers(tmp_path):
    folders = [tiny_llama.write(tmp_path / name, name, shards=2) for name in tiny_llama.VARIANTS]
    folders.append(with_head(tmp_path / "own_head", lambda embedding: embedding[::-1]))
    actual = {folder: logits(Pretrained(str(folder)), TOKENS) for folder in folders}
    for name in ("qwen3", "mistral", "smollm3", "gemma3", "own_head"):
        base = Pretrained(str(tmp_path / name))
        settings = lora.configured(FinetuneConfig(lora_rank=2), base.architecture)
        adapters = random_adapters(settings, base)
        model = llama.Llama(base.architecture, lora_scale=settings.scale)
        adapted = logits_of(model, {"params": base.checkpoint.load(), "lora": adapters}, TOKENS)
        for write in (export.write_adapter, export.write_merged):
            folder = tmp_path / f"{name}-{write.__name__}"
            folder.mkdir()
            write(base, settings, adapters, folder)
            actual[folder] = adapted
    for folder, found in actual.items():
        expected = transformers_oracle.ask(transformers_oracle.logits, folder, TOKENS)
        np.testing.assert_allclose(found, expected, atol=1e-4, err_msg=folder.name)


@transformers_oracle.installed
def test_logits_of_smollm2_equal_those_of_transformers(smollm2):
    tokens = np.array([smollm2.tokenizer.encode(tiny_llama.text(6))])
    expected = transformers_oracle.ask(transformers_oracle.logits, smollm2.folder, tokens)
    np.testing.assert_allclose(logits(smollm2, tokens), expected, atol=1e-3)
