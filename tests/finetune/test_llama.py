import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax.finetune import generation, loss
from gossip_jax.finetune.models import architecture, attention, llama
from gossip_jax.finetune.models.lora import Lora
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.runner.util import numerics
from tests.support import tiny_llama

TOKENS = (np.arange(48, dtype=np.int32).reshape(2, 24) * 37 + 5) % 320

# logits[1, -1, :4] for TOKENS, computed by transformers 5.27.1; test_oracle.py compares all logits.
RECORDED = {
    "qwen2": [-0.6703, 1.8396, 0.1852, 0.189],
    "llama3": [-1.6458, -0.5491, -0.6424, 1.1974],
    "llama": [1.2073, 1.0544, -0.9969, -0.6805],
    "biases": [0.5429, -1.2802, -0.129, 0.7077],
    "linear": [-2.2006, 0.7126, -0.5011, -1.5295],
    "yarn": [0.5724, -0.602, 1.1877, -0.4963],
}


@jax.jit(static_argnums=0)
def logits_of(model, variables, tokens):
    return llama.logits(model.apply(variables, tokens)[0], model.output_embedding(variables["params"]))


@pytest.fixture(scope="module")
def base(tiny_model):
    return Pretrained(str(tiny_model))


@pytest.mark.slow
@pytest.mark.parametrize("variant", RECORDED)
def test_logits_equal_those_recorded_from_transformers(tmp_path, variant):
    base = Pretrained(str(tiny_llama.write(tmp_path, variant, shards=3)))
    logits = logits_of(llama.Llama(base.architecture), {"params": base.checkpoint.load()}, TOKENS)
    np.testing.assert_allclose(logits[1, -1, :4], RECORDED[variant], atol=2e-4)


@pytest.mark.slow
def test_bfloat16_compute_gives_float32_gradients_close_to_those_of_float32(base):
    weights, adapters = base.checkpoint.load(), Lora(4, 8).init(base.architecture, jax.random.key(0))

    def gradient(dtype):
        def mean_loss(adapters):
            variables = {"params": weights, "lora": adapters}
            return loss.mean_loss(llama.Llama(base.architecture, dtype), variables, TOKENS)

        leaves = jax.tree.leaves(jax.jit(jax.grad(mean_loss))(adapters))
        return np.concatenate([np.ravel(leaf) for leaf in leaves])

    with jax.numpy_dtype_promotion("standard"):  # jax.nn.dot_product_attention needs it for bfloat16
        narrow, wide = gradient(jnp.bfloat16), gradient(jnp.float32)
    assert narrow.dtype == np.float32
    assert 0 < np.linalg.norm(narrow - wide) < 0.1 * np.linalg.norm(wide)


@pytest.mark.slow
def test_frozen_bfloat16_weights_are_widened_one_layer_at_a_time(tmp_path):
    base = Pretrained(str(tiny_llama.write(tmp_path, num_hidden_layers=32)))
    weights = base.checkpoint.load()
    compiled = jax.jit(llama.Llama(base.architecture).apply).lower({"params": weights}, TOKENS[:1, :2])
    stored = sum(leaf.nbytes for leaf in jax.tree.leaves(weights))
    assert compiled.compile().memory_analysis().temp_size_in_bytes < stored / 2


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["llama", "gemma3"])
def test_greedy_decoding_with_a_cache_picks_the_most_likely_tokens(tmp_path, variant):
    base = Pretrained(str(tiny_llama.write(tmp_path, variant, tie_word_embeddings=False)))
    model, variables = llama.Llama(base.architecture), {"params": base.checkpoint.load()}
    new = generation.generate(model, variables, TOKENS[0, :5], jax.random.key(0), length=8, top_k=1)
    logits = logits_of(model, variables, np.concatenate([TOKENS[0, :5], new])[None])
    np.testing.assert_array_equal(new, logits[0, 4:-1].argmax(axis=-1))


def test_a_packed_example_gives_what_it_gives_alone(base):
    model, variables = llama.Llama(base.architecture), {"params": base.checkpoint.load()}
    tokens = np.stack([TOKENS[0], np.roll(TOKENS[0], -7)])
    segments = np.array([[1] * 7 + [2] * 10 + [1] * 7, [5] * 24])
    hidden, _ = jax.jit(model.apply)(variables, tokens, segments=segments)
    np.testing.assert_allclose(hidden[0, 7:17], hidden[1, :10], atol=1e-5)


@pytest.mark.slow
def test_blockwise_attention_changes_neither_loss_nor_gradient(tmp_path, monkeypatch):
    base = Pretrained(str(tiny_llama.write(tmp_path, "gemma3")))
    params = jax.tree.map(lambda leaf: llama.cast(leaf, jnp.float32), base.checkpoint.load())
    model = llama.Llama(base.architecture, remat=True)

    def results():
        def mean_loss(params):
            return loss.mean_loss(model, {"params": params}, TOKENS)

        return jax.jit(jax.value_and_grad(mean_loss))(params)

    expected = results()
    monkeypatch.setattr(attention, "BLOCK", 4)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), results(), expected)


@pytest.mark.slow
@pytest.mark.parametrize(("remat", "is_packed"), [(True, True), (False, False)])
def test_the_memory_of_a_gradient_is_linear_in_the_context(remat, is_packed):
    model = llama.Llama(architecture.parse(tiny_llama.LLAMA), remat=remat)

    def total(params, tokens):
        return model.apply({"params": params}, tokens, segments=tokens if is_packed else None)[0].sum()

    def temporary(context):
        arguments = (
            llama.weight_shapes(model.architecture),
            jax.ShapeDtypeStruct((1, context), jnp.int32),
        )
        return jax.jit(jax.grad(total)).lower(*arguments).compile().memory_analysis().temp_size_in_bytes

    assert temporary(32_768) <= 2.2 * temporary(16_384)


@pytest.mark.slow
def test_a_zero_embedding_at_the_start_gives_finite_gradients(tmp_path):
    base = Pretrained(str(tiny_llama.write(tmp_path, num_hidden_layers=32)))
    params = jax.tree.map(lambda leaf: llama.cast(leaf, jnp.float32), base.checkpoint.load())
    params["embed_tokens"]["weight"] = params["embed_tokens"]["weight"].at[TOKENS[0, 0]].set(0)
    model = llama.Llama(base.architecture)
    gradient = jax.grad(lambda params: logits_of(model, {"params": params}, TOKENS[:1, :4]).sum())
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(jax.jit(gradient)(params)))


@pytest.mark.parametrize(
    ("backend", "capabilities", "expected"),
    [
        ("cpu", [None], "float32"),
        ("tpu", [None], "bfloat16"),
        ("gpu", ["7.5"], "float32"),
        ("gpu", ["8.0", "7.0"], "float32"),
        ("gpu", ["8.0", "12.0"], "bfloat16"),
        ("gpu", ["gfx90a"], "bfloat16"),
    ],
)
def test_the_default_type_follows_the_compute_capability(monkeypatch, backend, capabilities, expected):
    devices = [
        types.SimpleNamespace(compute_capability=one) if one else object() for one in capabilities
    ]
    monkeypatch.setattr(jax, "default_backend", lambda: backend)
    monkeypatch.setattr(jax, "local_devices", lambda: devices)
    assert numerics.compute_type("auto") == expected
    assert numerics.compute_type("bfloat16") == "bfloat16"
