"""Comparisons with transformers, and with a real model from Hugging Face."""

import contextlib

import jax
import numpy as np
import pytest

from gossip_jax.finetune import export
from gossip_jax.finetune.models import hub, llama, lora, nf4, weights
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.finetune.settings import FinetuneConfig
from tests.finetune.test_export import random_adapters, with_head
from tests.finetune.test_llama import TOKENS, logits_of
from tests.finetune.test_nf4 import finetuning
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
def test_logits_of_tiny_models_and_their_exports_equal_those_of_transformers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # an adapter names its base without a path
    folders = [tiny_llama.write(tmp_path / name, name, shards=2) for name in tiny_llama.VARIANTS]
    folders.append(with_head(tmp_path / "own_head", lambda embedding: embedding[::-1]))
    actual = {folder: logits(Pretrained(str(folder)), TOKENS) for folder in folders}
    for name in ("qwen3", "mistral", "smollm3", "gemma3", "own_head"):
        base = Pretrained(str(tmp_path / name))
        settings = lora.configured(FinetuneConfig(lora_rank=2), base.architecture)
        adapters = random_adapters(settings, base)
        model = llama.Llama(base.architecture, lora_scale=settings.scale)
        adapted = logits_of(model, {"params": base.checkpoint.load(), "lora": adapters}, TOKENS)
        for write in (export.write_adapter, export.write_model):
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


def assert_as_in_peft(folder, tokens, tmp_path):
    """Compares the logits, and the gradients of an exported adapter, on a 4-bit base."""
    task = finetuning(folder, base_bits=4, lora_alpha=0.5)
    frozen, adapters = task.frozen(), random_adapters(task.lora, task.base)
    task.export(adapters, tmp_path)
    quantise = not task.base.architecture.is_quantised
    with contextlib.chdir(folder.parent):
        expected, gradients = transformers_oracle.ask(
            transformers_oracle.qlora, tmp_path, tokens, quantise
        )
    model = llama.Llama(task.base.architecture, lora_scale=task.lora.scale)
    found = logits_of(model, {"params": frozen, "lora": adapters}, tokens)
    np.testing.assert_allclose(found, expected, atol=1e-3)
    ours = weights.unstack(jax.device_get(jax.jit(jax.grad(task.loss))(adapters, tokens, frozen)))
    assert len(ours) == len(gradients)
    for name, gradient in ours.items():
        theirs = gradients[lora.tensor_name(name)]
        np.testing.assert_allclose(gradient, theirs, atol=1e-3 * abs(theirs).max(), err_msg=name)


@transformers_oracle.installed
@pytest.mark.parametrize(
    "options",
    [
        {"bnb_4bit_quant_storage": "bfloat16"},
        {"bnb_4bit_use_double_quant": True, "llm_int8_skip_modules": ["model.layers.1.mlp", "q_proj"]},
    ],
    ids=["stored as floats", "double, skipped, with the output layer"],
)
def test_a_model_that_bitsandbytes_saved_trains_as_in_peft(options, tmp_path):
    # Qwen's tokenizer adds a token, for which PEFT would enlarge a full embedding.
    original = tiny_llama.write(tmp_path / "original", "qwen2", num_hidden_layers=3, vocab_size=328)
    transformers_oracle.ask(transformers_oracle.save_in_nf4, original, tmp_path / "saved", options)
    assert_as_in_peft(tmp_path / "saved", TOKENS, tmp_path)


@transformers_oracle.installed
def test_peft_loads_an_adapter_as_advised_if_its_nf4_base_has_bfloat16_layers(tmp_path, capsys):
    original = tiny_llama.write(tmp_path / "original", "qwen2", vocab_size=328, hidden_size=64)
    options, saved = (
        {"llm_int8_skip_modules": ["lm_head", "model.layers.0.self_attn"]},
        tmp_path / "saved",
    )
    transformers_oracle.ask(transformers_oracle.save_in_nf4, original, saved, options, "bfloat16")
    task = finetuning(saved, lora_alpha=0.5)
    task.export(adapters := random_adapters(task.lora, task.base), tmp_path)
    assert "without a dtype" in capsys.readouterr().err
    model = llama.Llama(task.base.architecture, lora_scale=task.lora.scale)
    ours = logits_of(model, {"params": task.frozen(), "lora": adapters}, TOKENS)
    with contextlib.chdir(tmp_path):
        theirs = transformers_oracle.ask(transformers_oracle.logits_without_dtype, tmp_path, TOKENS)
    assert np.linalg.norm(ours - theirs) < 0.1 * np.linalg.norm(ours)  # theirs are in bfloat16


@transformers_oracle.installed
def test_smollm2_has_the_codes_of_bitsandbytes_and_trains_as_in_peft(smollm2, tmp_path):
    saved, options = tmp_path / "saved", {"bnb_4bit_use_double_quant": True}
    transformers_oracle.ask(transformers_oracle.save_in_nf4, smollm2.folder, saved, options)
    ours, theirs = smollm2.checkpoint.load(quantise=True), Pretrained(str(saved)).checkpoint.load()
    for block in ("self_attn", "mlp"):
        for name, module in ours["layers"][block].items():
            both = module["codes"], theirs["layers"][block][name]["codes"]
            for layer in np.flatnonzero(np.not_equal(*both).any(axis=1)):  # only ties may differ
                weight = smollm2.checkpoint.read(f"model.layers.{layer}.{block}.{name}.weight")
                each = [nf4.Quantised(codes[layer], module["scales"][layer]) for codes in both]
                errors = [abs(one.to_float32(weight.shape) - weight) for one in each]
                np.testing.assert_allclose(*errors, rtol=1e-5)
    tokens = np.array([smollm2.tokenizer.encode(tiny_llama.text(3))], np.int32)
    for folder in (smollm2.folder, saved):
        assert_as_in_peft(folder, tokens, tmp_path)
