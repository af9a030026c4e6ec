import dataclasses
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax.finetune import generation, loss
from gossip_jax.finetune.data.packing import Packed
from gossip_jax.finetune.models import architecture, llama, skipping_loop
from gossip_jax.finetune.models.lora import Lora
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.finetune.settings import FinetuneConfig
from gossip_jax.finetune.task import Finetuning
from gossip_jax.runner.util import memory
from tests.support import tiny_llama


@pytest.fixture(scope="module")
def base(tiny_model):
    return Pretrained(str(tiny_model))


def chats(*shares):
    """Two sequences for each worker, in which about that share of the tokens count."""
    rng, shape = np.random.default_rng(0), (len(shares), 2, 24)
    segments = np.cumsum(rng.random(shape) < 0.1, axis=-1, dtype=np.int32)
    counts = rng.random(shape) < np.reshape(shares, (-1, 1, 1))
    return Packed(rng.integers(0, 320, shape, np.int32), segments, counts)


@pytest.mark.slow
@pytest.mark.parametrize("recomputes", [True, False])
def test_loss_and_gradient_equal_those_of_all_logits_for_each_worker(base, recomputes, monkeypatch):
    monkeypatch.setattr(loss, "CHUNK", 10)
    params = jax.tree.map(lambda leaf: llama.cast(leaf, jnp.float32), base.checkpoint.load())

    def plain(params, batch):
        model = llama.Llama(base.architecture)
        hidden, _ = model.apply(
            {"params": params}, batch.tokens[:, :-1], segments=batch.segments[:, :-1]
        )
        logits = llama.logits(hidden, model.output_embedding(params))
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch.tokens[:, 1:])
        return losses.sum(where=batch.counts[:, 1:]) / jnp.maximum(loss.num_counted(batch), 1)

    def lean(params, batch):  # 46 positions in 5 chunks: the last is padded
        model = llama.Llama(base.architecture, remat=recomputes)
        return loss.mean_loss(model, {"params": params}, batch)

    programs = [jax.jit(jax.vmap(jax.value_and_grad(one), (None, 0))) for one in (lean, plain)]
    for batches in (chats(0, 0.6, 0.2), chats(1, 0, 0.5), chats(0, 0, 0)):
        results = (program(params, batches) for program in programs)
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), *results)


@pytest.mark.slow
def test_logits_are_computed_once_and_only_for_counted_tokens(base, monkeypatch):
    computed, logits = [], llama.logits

    def counting(hidden, embedding):
        jax.debug.callback(lambda rows: computed.append(len(rows)), hidden)
        return logits(hidden, embedding)

    monkeypatch.setattr(llama, "logits", counting)
    monkeypatch.setattr(loss, "CHUNK", 1)
    batch, weights = jax.tree.map(lambda leaf: leaf[0], chats(0.3)), base.checkpoint.load()

    def mean_loss(adapters):
        variables = {"params": weights, "lora": adapters}
        return loss.mean_loss(llama.Llama(base.architecture), variables, batch)

    adapters = Lora(2, 4).init(base.architecture, jax.random.key(0))
    jax.block_until_ready(jax.jit(jax.grad(mean_loss))(adapters))
    jax.effects_barrier()
    assert sum(computed) == batch.counts[:, 1:].sum()


@pytest.mark.slow
@pytest.mark.parametrize("trains_all", [True, False])
def test_blocks_of_the_vocabulary_give_the_same_loss_and_gradient(base, trains_all, monkeypatch):
    frozen = base.checkpoint.load()
    task = Finetuning(base, FinetuneConfig(lora_rank=0 if trains_all else 2, remat=False))
    params = task.init(jax.random.key(0), frozen)

    def computed():
        program = jax.vmap(
            jax.value_and_grad(lambda one, batch: task.loss(one, batch, frozen)), (None, 0)
        )
        return jax.jit(program)(params, chats(0.6, 0.2))

    whole = computed()
    monkeypatch.setattr(llama, "BLOCK", 70 * base.architecture.hidden_size)  # the last block is shorter
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), computed(), whole)


@pytest.mark.slow
def test_no_program_on_a_cpu_multiplies_by_a_whole_large_embedding(base):
    shape = dataclasses.replace(base.architecture, vocab_size=2**20)
    model, tokens = llama.Llama(shape), np.zeros((1, 5), np.int32)
    weights = jax.tree.map(
        lambda one: jax.ShapeDtypeStruct(one.shape, jnp.uint16), llama.weight_shapes(shape)
    )
    adapters = Lora(2, 4).init(shape, jax.random.key(0))

    def mean_loss(adapters, weights):
        return loss.mean_loss(model, {"params": weights, "lora": adapters}, tokens)

    programs = [
        jax.jit(jax.grad(mean_loss)).lower(adapters, weights),
        generation.generate.lower(model, {"params": weights}, tokens[0], jax.random.key(0), 2),
    ]
    for program in programs:
        assert f"{shape.vocab_size}x{shape.hidden_size}xf32" not in program.as_text()


def test_a_sparse_loop_runs_what_any_replica_needs():
    def visits(is_needed):
        return skipping_loop.sparse_loop(4, lambda i, seen: seen.at[i].add(1), jnp.zeros(4), is_needed)

    needed = np.array([[[0, 1, 0, 0], [0, 0, 0, 0]], [[0, 0, 0, 0], [0, 1, 0, 1]]], bool)
    np.testing.assert_array_equal(jax.jit(jax.vmap(jax.vmap(visits)))(needed)[0, 0], [0, 1, 0, 1])


@pytest.mark.parametrize("features", [2, 7])
def test_the_gradients_of_a_linear_layer_are_those_of_a_matrix_product(features):
    rng = np.random.default_rng(0)
    x, weight, d_output = (
        rng.random(one, np.float32) for one in ((3, 5), (features, 5), (3, features))
    )
    d_x, d_weight = jax.jit(lambda: jax.vjp(llama.times_transpose, x, weight)[1](d_output))()
    np.testing.assert_allclose(d_x, d_output @ weight, rtol=1e-5)
    np.testing.assert_allclose(d_weight, d_output.T @ x, rtol=1e-5)


def stored_bytes(folder, setting):
    """What the backward pass of the task's loss keeps for 4 x 1,024 tokens."""
    task = Finetuning(Pretrained(str(folder)), FinetuneConfig(lora_rank=1, context=8, remat=setting))

    def backward(frozen, tokens):
        params = task.init(jax.random.key(0), frozen)
        return jax.vjp(lambda params: task.loss(params, tokens, frozen), params)[1]

    weights = llama.weight_shapes(task.base.architecture)
    kept = jax.eval_shape(backward, weights, np.zeros((4, 1025), np.int32))
    return sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(kept))


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["llama", "gemma3"])
def test_the_estimate_of_activations_is_what_the_backward_pass_keeps(tmp_path, variant):
    folder = tiny_llama.write(tmp_path, variant, num_hidden_layers=24, layer_types=None)
    estimate = llama.activation_bytes(architecture.read(folder), 4096, jnp.float32)
    assert stored_bytes(folder, False) == pytest.approx(estimate, rel=0.1)


@pytest.mark.slow
def test_layers_are_recomputed_only_if_memory_is_short_or_the_user_asks(tiny_model, monkeypatch):
    monkeypatch.setattr(memory, "host_limit", lambda: 10**12)
    stored, recomputed = stored_bytes(tiny_model, None), stored_bytes(tiny_model, True)
    assert recomputed < stored / 2
    monkeypatch.setattr(memory, "host_limit", lambda: stored)
    assert (stored_bytes(tiny_model, None), stored_bytes(tiny_model, False)) == (recomputed, stored)


@pytest.mark.parametrize(
    ("limit", "workers", "frozen", "expected"),
    [(1000, 2, 0, False), (1000, 8, 0, True), (1000, 2, 800, True), (0, 2, 0, True)],
)
def test_workers_and_weights_share_a_gpus_memory(monkeypatch, limit, workers, frozen, expected):
    device = types.SimpleNamespace(memory_stats=lambda: {"bytes_limit": limit})
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(jax, "local_devices", lambda: [device])
    weights = np.zeros(frozen, np.uint8)
    decide = jax.vmap(
        lambda: llama.needs_remat(100, {}, weights), axis_name="workers", axis_size=workers
    )
    assert decide()[0] == expected
