"""A base model in 4 bits: quantised while loading, or saved so by bitsandbytes."""

import json
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import safetensors.numpy

from gossip_jax.finetune.models import nf4
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.finetune.settings import FinetuneConfig
from gossip_jax.finetune.task import Finetuning
from tests.finetune.test_export import random_adapters
from tests.finetune.test_llama import TOKENS
from tests.support import tiny_llama

NF4 = {"quant_method": "bitsandbytes", "load_in_4bit": True, "bnb_4bit_quant_type": "nf4"}
UP = "model.layers.1.mlp.up_proj.weight"


def state(**fields):
    return np.frombuffer(json.dumps({"shape": [48, 32], "blocksize": 64} | fields).encode(), np.uint8)


def partly_quantised(folder, changes=()):
    """A model of which only `UP` is in 4 bits."""
    tensors = tiny_llama.tensors(tiny_llama.LLAMA)
    codes, scales = nf4.quantise(tensors[UP])
    parts = {"": codes[:, None], ".absmax": scales, ".quant_map": nf4.LEVELS, nf4.STATE: state()}
    tensors |= {UP + suffix: one for suffix, one in (parts | dict(changes)).items() if one is not None}
    tiny_llama.write(folder, quantization_config=NF4)
    safetensors.numpy.save_file(tensors, folder / "model.safetensors")
    return folder


def finetuning(folder, **settings):
    return Finetuning(Pretrained(str(folder)), FinetuneConfig(context=16, **settings))


@pytest.mark.parametrize("shape", [(4, 64), (7, 33), (300, 250)])
def test_each_entry_takes_the_nearest_level_of_its_block(shape, rng):
    weight = rng.standard_t(3, shape).astype(jnp.bfloat16)
    weight.ravel()[:64] = 0
    flat = weight.ravel().astype(np.float64)
    scales = np.maximum.reduceat(abs(flat), range(0, flat.size, 64)).repeat(64)[: flat.size]
    least = abs(flat[:, None] - scales[:, None] * nf4.LEVELS).min(axis=1)
    quantised = nf4.quantise(weight)
    found = quantised.to_float32(shape)
    np.testing.assert_allclose(abs(found.ravel() - flat), least, atol=1e-5)
    np.testing.assert_array_equal(jax.jit(nf4.widen, static_argnums=2)(*quantised, shape), found)


@pytest.mark.slow
@pytest.mark.parametrize("is_saved", [False, True])
def test_a_merged_export_has_the_loss_that_was_trained(is_saved, tiny_model, tmp_path, capsys):
    task = finetuning(partly_quantised(tmp_path / "model") if is_saved else tiny_model, base_bits=4)
    adapters = random_adapters(task.lora, task.base)
    task.export(adapters, tmp_path, merge=True)
    assert re.match("warning: .*4-bit weights.*--merge-into", capsys.readouterr().err)
    trained = jax.jit(task.loss)(adapters, TOKENS, task.frozen())
    wide = jax.jit(task.loss)(adapters, TOKENS, finetuning(tiny_model).frozen())
    merged = finetuning(tmp_path, lora_rank=0)
    assert jax.jit(merged.loss)(merged.frozen(), TOKENS, None) == pytest.approx(
        float(trained), abs=1e-5
    )
    assert abs(trained - wide) > 1e-4


def merged(task, adapters, folder, **how):
    folder.mkdir()
    task.export(adapters, folder, **how)
    return Pretrained(str(folder)).checkpoint


def test_a_small_change_survives_quantising_if_it_is_merged_into_the_original(tmp_path, capsys):
    task = finetuning(tiny_llama.write(tmp_path / "model", intermediate_size=4096), base_bits=4)
    adapters = jax.tree.map(lambda leaf: leaf / 8, random_adapters(task.lora, task.base))
    up = adapters["layers"]["mlp"]["up_proj"]
    change, before = task.lora.scale * up["lora_B"][1] @ up["lora_A"][1], task.base.checkpoint

    def kept(after):
        return np.vdot(after.read(UP, True) - before.read(UP, True), change) / np.vdot(change, change)

    into_original = merged(task, adapters, tmp_path / "original", merge_into="original")
    assert not capsys.readouterr().err
    np.testing.assert_allclose(into_original.read(UP), before.read(UP).astype("f") + change, atol=1e-6)
    assert kept(into_original) == pytest.approx(1, abs=0.1)
    assert kept(merged(task, adapters, tmp_path / "trained", merge=True)) < 0.2


def test_a_base_that_is_stored_in_4_bits_is_merged_into_a_named_model(tiny_model, tmp_path, capsys):
    task = finetuning(partly_quantised(tmp_path / "model"))
    adapters = random_adapters(task.lora, task.base)
    found = merged(task, adapters, tmp_path / "found", merge_into=str(tiny_model))
    right = merged(finetuning(tiny_model), adapters, tmp_path / "right", merge=True)
    assert (found.checksum, capsys.readouterr().err) == (right.checksum, "")
    merged(task, adapters, tmp_path / "twice", merge_into=str(tmp_path / "right"))
    assert "does not seem to be quantised from" in capsys.readouterr().err
    deeper = tiny_llama.write(tmp_path / "deeper", num_hidden_layers=5)
    for model, expected in (("original", "is stored in 4 bits"), (str(deeper), "other shapes")):
        with pytest.raises(ValueError, match=expected):
            task.export(adapters, tmp_path, merge_into=model)


def test_the_weights_and_not_the_config_say_whether_a_model_is_quantised(tiny_model, tmp_path):
    folder = tiny_llama.write(tmp_path, quantization_config=NF4)
    for settings in ({"base_bits": 4}, {"lora_rank": 0}):
        found, right = (finetuning(one, **settings).frozen() for one in (folder, tiny_model))
        np.testing.assert_equal(found, right)


@pytest.mark.slow
@pytest.mark.parametrize("remat", [False, True])
def test_the_gradient_holds_no_widened_stack_of_layers(remat, tmp_path):
    folder = tiny_llama.write(tmp_path, num_hidden_layers=24, hidden_size=128, intermediate_size=512)
    task = finetuning(folder, base_bits=4, remat=remat, lora_rank=1)
    frozen, adapters = task.frozen(), random_adapters(task.lora, task.base)
    held = sum(leaf.nbytes for leaf in jax.tree.leaves(frozen))
    assert (
        held == task.base.checkpoint.num_bytes(quantise=True) < 0.3 * task.base.checkpoint.num_bytes()
    )
    compiled = jax.jit(jax.grad(task.loss)).lower(adapters, TOKENS[:1, :3], frozen).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < 24 * 128 * 512 * 4 / 2


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({".absmax": None}, "absmax is missing"),
        ({".absmax": np.ones(23, "f4")}, "absmax has shape"),
        ({".absmax": np.ones(24, "u1")}, "absmax has type"),
        ({".absmax": np.full(24, np.nan, "f4")}, "NaN"),
        ({".quant_map": np.ones(16, "f4")}, "not that of NF4"),
        ({"": np.ones(5, "u1")}, "5 bytes"),
        ({nf4.STATE: state()[:-1]}, "quant_state is invalid"),
        ({nf4.STATE: state(blocksize=32)}, "blocksize 32"),
        ({nf4.STATE: state(shape=[32, 48])}, "has shape"),
    ],
)
def test_a_damaged_weight_is_named(changes, expected, tmp_path):
    with pytest.raises(ValueError, match=f"{UP}.*{expected}"):
        finetuning(partly_quantised(tmp_path, changes)).frozen()


@pytest.mark.parametrize(
    ("config", "name"),
    [
        ({"quant_method": "gptq", "bits": 4}, "gptq"),
        ({"bits": 4}, "quantization_config: an unnamed format"),
        (NF4 | {"bnb_4bit_quant_type": "fp4"}, "bitsandbytes fp4"),
        (NF4 | {"load_in_4bit": False, "load_in_8bit": True}, "bitsandbytes int8"),
    ],
)
def test_other_formats_are_refused_by_name(config, name, tmp_path):
    with pytest.raises(ValueError, match=f"{name} is not supported"):
        finetuning(tiny_llama.write(tmp_path, quantization_config=config))


def test_weights_in_4_bits_cannot_be_trained(tiny_model, tmp_path):
    with pytest.raises(ValueError, match=r"--lora-rank 0.*--base-bits"):
        finetuning(tiny_model, base_bits=4, lora_rank=0)
    with pytest.raises(ValueError, match=r"--lora-rank 0.*unquantised model"):
        finetuning(partly_quantised(tmp_path), lora_rank=0)
