"""Decoder-only transformers (Llama, Mistral, Qwen, SmolLM, Gemma 3) as one flax module.

Parameters have the names and the [out, in] layout of Hugging Face checkpoints. The layers are stacked
along a leading axis and scanned, so compile time does not grow with depth. Each weight is cast to the
compute type where it is used (see `cast`). LoRA adapters are a second collection, "lora".

A projection in 4 bits has "codes" and "scales" in place of its "weight". To *widen* it is to convert
it to floats. Some layers may keep that projection unquantised. Their weights are then stacked under
`UNQUANTISED`, and each layer also has a "row": its index in that stack, or -1 if it is quantised.

B is the batch size, and T the number of tokens in a sequence.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
from flax import traverse_util
from jax import Array, lax
from jax.ad_checkpoint import checkpoint_name
from jax.typing import DTypeLike
from jaxtyping import PyTree

from gossip_jax._base import axis
from gossip_jax._base.axis import is_on_cpu
from gossip_jax.finetune.models import attention, nf4, skipping_loop
from gossip_jax.finetune.models.architecture import Architecture, LayerType
from gossip_jax.runner.util import memory
from gossip_jax.schedules import traffic

Cache = tuple[Array, Array]
"""Keys and values of earlier positions, each [layers, B, length, key-value heads, head_dim]."""

UNQUANTISED = "unquantised"

_NORMAL = nn.initializers.normal(0.02)

# Even without `Llama.remat`, the forward pass stores only the matrix products and attention's result.
# The backward pass recomputes what is cheap: norms, activation functions, and converted weights.
_PRODUCT = "product"
_STORE_PRODUCTS = jax.checkpoint_policies.save_only_these_names(_PRODUCT, attention.RESULT)

BLOCK = 2**21
"""On CPUs, a larger output embedding is multiplied in blocks of about this many entries."""

# A worker is assumed to hold this many copies of the trained parameters, counting the gradients, the
# optimizer's moments and a protocol's buffers.
_STATE_COPIES = 8
# Stored activations may take this share of the remaining memory. The rest is for one layer's
# temporaries and the logits.
_ACTIVATION_SHARE = 0.5


class Places(NamedTuple):
    """The positions of the tokens that the model is called with.

    Attributes:
      start: the index of the first token in the cache, or None if nothing precedes it.
      packed: int [B, T], each token's position in its packed example, or None without packing.
    """

    start: Array | int | None
    packed: Array | None


class Llama(nn.Module):
    """Maps tokens to final hidden states; `logits` maps those to the vocabulary.

    Attributes:
      architecture: the shape of the model.
      dtype: the compute type, which activations and matrix products have. Norms, RoPE, softmax and
        logits are float32.
      lora_scale: multiplies the output of adapters: alpha / rank.
      remat: whether to recompute each layer in the backward pass instead of storing its matrix
        products, which `activation_bytes` counts.
    """

    architecture: Architecture
    dtype: DTypeLike = jnp.float32
    lora_scale: float = 1.0
    remat: bool = False

    @nn.compact
    def __call__(
        self,
        tokens: Array,
        cache: Cache | None = None,
        start: Array | int | None = None,
        segments: Array | None = None,
    ) -> tuple[Array, Cache | None]:
        """Runs the model.

        Args:
          tokens: int [B, T].
          cache: for decoding, from `empty_cache` or an earlier call.
          start: the position of the first token, if the cache holds earlier ones.
          segments: int [B, T], equal for the consecutive tokens of one packed example. Attention
            and positions then stay within an example. Not for use with a cache.

        Returns:
          Hidden states [B, T, hidden_size], and the updated cache.
        """
        architecture = self.architecture
        table = Embedding(architecture.vocab_size, architecture.hidden_size, name="embed_tokens")()
        if not architecture.tie_word_embeddings:
            # This call only declares the weight, which `output_embedding` reads.
            Embedding(architecture.vocab_size, architecture.hidden_size, name="lm_head")()
        packed_positions = None
        if segments is not None:
            # A token's position is its index, minus the index of the first token of its example.
            indices = jnp.arange(tokens.shape[1])[None]
            is_first = segments != jnp.roll(segments, 1, axis=1)
            packed_positions = indices - lax.cummax(jnp.where(is_first, indices, 0), axis=1)
        layer = Layer
        if not self.is_initializing():
            # The weights are widened within `remat`, so that the backward pass does not store them.
            unquantised = self.get_variable("params", UNQUANTISED)
            layer = nn.map_variables(
                Layer,
                "params",
                lambda variables: _widened(variables, unquantised, architecture, self.dtype),
            )
        layers = nn.scan(
            nn.remat(layer, prevent_cse=False, policy=None if self.remat else _STORE_PRODUCTS),
            variable_axes={"params": 0, "lora": 0},
            split_rngs={"params": True},
            in_axes=(0, 0, nn.broadcast),  # pyright: ignore[reportArgumentType]
            length=architecture.num_hidden_layers,
            check_constancy_invariants=False,  # the check would trace the layer twice
        )(architecture, self.lora_scale, name="layers")
        x = cast(table[tokens], self.dtype)
        if architecture.is_gemma:
            x *= math.sqrt(architecture.hidden_size)
        distinct = _distinct_layer_types(architecture)
        type_indices = jnp.array(
            [distinct.index(layer_type) for layer_type in architecture.layer_types]
        )
        x, cache = layers(x, cache, type_indices, Places(start, packed_positions))
        return RMSNorm(architecture, name="norm")(x), cache

    @nn.nowrap
    def output_embedding(self, weights: PyTree) -> Array:
        """The matrix [vocab_size, hidden_size] for `logits`.

        It has the compute type, unless a CPU converts its blocks one at a time (`_is_used_in_blocks`).
        """
        weight = weights["lm_head" if "lm_head" in weights else "embed_tokens"]["weight"]
        return weight if _is_used_in_blocks(weight) else cast(weight, self.dtype)

    @nn.nowrap
    def empty_cache(self, batch_size: int, length: int) -> Cache:
        """A key-value cache for `length` positions."""
        architecture = self.architecture
        shape = (
            architecture.num_hidden_layers,
            batch_size,
            length,
            architecture.num_key_value_heads,
            architecture.head_dim,
        )
        return jnp.zeros(shape, self.dtype), jnp.zeros(shape, self.dtype)


def cast(weight: Array, dtype: DTypeLike) -> Array:
    """Converts a weight, which is either a float array or the bits of a bfloat16 array as uint16.

    Weights are stored as such bits because XLA on CPU converts a whole bfloat16 stack to float32 before
    it slices out one layer, which triples the memory of frozen weights. It slices integers as they are.
    """
    if weight.dtype == jnp.uint16:
        weight = lax.bitcast_convert_type(weight, jnp.bfloat16)
    return jnp.asarray(weight, dtype)


def _widened(
    layer: PyTree, unquantised: PyTree, architecture: Architecture, dtype: DTypeLike
) -> PyTree:
    """The variables of one layer, with its 4-bit projections in the compute type."""
    flat: Any = traverse_util.flatten_dict(layer["params"])
    quantised = [path for path in flat if path[-1] == "codes"]
    for block, name, _ in quantised:
        codes = flat.pop((block, name, "codes"))
        scales = flat.pop((block, name, "scales"))
        if skipping_loop.is_partitioned():  # FSDP must gather the 4-bit codes, not the widened weight
            codes, scales = lax.with_sharding_constraint((codes, scales), jax.P())
        shape = weight_shapes(architecture)["layers"][block][name]["weight"].shape[1:]
        weight = nf4.widen(codes, scales, shape).astype(dtype)
        row = flat.pop((block, name, "row"), None)
        if row is not None:
            weight = jnp.where(row < 0, weight, cast(jnp.asarray(unquantised[name])[row], dtype))
        flat[block, name, "weight"] = weight
    return {"params": traverse_util.unflatten_dict(flat)}


def logits(hidden: Array, output_embedding: Array) -> Array:
    """Returns the logits of hidden states [..., hidden_size], as float32 [..., vocab_size]."""

    def product(rows: Array) -> Array:
        return jnp.einsum("...i,oi->...o", hidden, rows, preferred_element_type=jnp.float32)

    def fill(result: Array, first: Array | int, rows: Array) -> Array:
        return lax.dynamic_update_slice_in_dim(result, product(rows), first, axis=-1)

    if not _is_used_in_blocks(output_embedding):
        return product(output_embedding)
    empty = jnp.zeros((*hidden.shape[:-1], len(output_embedding)), jnp.float32)
    return _fold_blocks(fill, empty, output_embedding, hidden.dtype)


def hidden_gradient(d_logits: Array, output_embedding: Array) -> Array:
    """The backward pass of `logits`: from [N, vocab_size] to [N, hidden_size], in the compute type."""

    def add(total: Array, first: Array | int, rows: Array) -> Array:
        columns = lax.dynamic_slice_in_dim(d_logits, first, len(rows), axis=1)
        return total + jnp.matmul(columns, rows, preferred_element_type=jnp.float32)

    if not _is_used_in_blocks(output_embedding):
        return d_logits @ output_embedding
    zeros = jnp.zeros((len(d_logits), output_embedding.shape[1]), jnp.float32)
    return _fold_blocks(add, zeros, output_embedding, d_logits.dtype).astype(d_logits.dtype)


def _is_used_in_blocks(embedding: Array) -> bool:
    """Whether products with the output embedding take one block of its rows at a time.

    A product on a CPU may copy its whole matrix into a buffer, which XLA's memory estimate does not
    count. Blocks make that copy small, and also avoid a copy of the matrix in the compute type.
    """
    return embedding.size > BLOCK and is_on_cpu() and not skipping_loop.is_partitioned()


def _fold_blocks(
    body: Callable[[Array, Array | int, Array], Array], start: Array, embedding: Array, dtype: DTypeLike
) -> Array:
    """Applies `body(carry, first_row, rows)` to each block of an embedding, converted to `dtype`."""
    block_rows = max(BLOCK // embedding.shape[1], 1)
    num_blocks, remaining_rows = divmod(len(embedding), block_rows)

    def step(carry: Array, first: Array | int, length: int) -> Array:
        return body(carry, first, cast(lax.dynamic_slice_in_dim(embedding, first, length), dtype))

    result = lax.fori_loop(
        0, num_blocks, lambda index, carry: step(carry, index * block_rows, block_rows), start
    )
    return step(result, num_blocks * block_rows, remaining_rows) if remaining_rows else result


@functools.cache
def weight_shapes(architecture: Architecture) -> PyTree:
    """The "params" collection of a model, as `jax.ShapeDtypeStruct`s."""
    tokens = jax.ShapeDtypeStruct((1, 1), jnp.int32)
    return jax.eval_shape(lambda x: Llama(architecture).init(jax.random.key(0), x), tokens)["params"]


class Layer(nn.Module):
    """Pre-norm attention and a gated perceptron, each with a residual connection."""

    architecture: Architecture
    lora_scale: float

    @nn.compact
    def __call__(
        self, x: Array, cache: Cache | None, type_index: Array, places: Places
    ) -> tuple[Array, Cache | None]:
        """From [B, T, hidden_size] to the same shape. `type_index` indexes `_distinct_layer_types`."""
        architecture = self.architecture

        def norm(name: str, y: Array) -> Array:
            return RMSNorm(architecture, name=f"{name}_layernorm")(y)

        attend = Attention(architecture, self.lora_scale, name="self_attn")
        perceptron = Perceptron(architecture, self.lora_scale, name="mlp")
        attended, cache = attend(norm("input", x), cache, type_index, places)
        if architecture.is_gemma:
            x = x + norm("post_attention", attended)
            return x + norm("post_feedforward", perceptron(norm("pre_feedforward", x))), cache
        x = x + attended
        return x + perceptron(norm("post_attention", x)), cache


class Attention(nn.Module):
    """Causal grouped-query attention with rotary position embeddings."""

    architecture: Architecture
    lora_scale: float

    @nn.compact
    def __call__(
        self, x: Array, cache: Cache | None, type_index: Array, places: Places
    ) -> tuple[Array, Cache | None]:
        """From [B, T, hidden_size] to the same shape; `cache` holds only this layer's entries."""
        architecture = self.architecture

        def project(name: str, heads: int) -> Array:
            y = Linear(
                heads * architecture.head_dim, architecture.qkv_bias, self.lora_scale, name=name
            )(x)
            return y.reshape(*x.shape[:2], heads, architecture.head_dim)

        query = project("q_proj", architecture.num_attention_heads)
        key = project("k_proj", architecture.num_key_value_heads)
        value = project("v_proj", architecture.num_key_value_heads)
        if architecture.qk_norm:
            query = RMSNorm(architecture, name="q_norm")(query)
            key = RMSNorm(architecture, name="k_norm")(key)
        # All layers share one scanned body. Each type of layer gets a branch in it, because attention
        # can skip the keys outside a sliding window only if the window's size is static.
        branches = [
            functools.partial(_attend, layer_type, architecture.attention_scale)
            for layer_type in _distinct_layer_types(architecture)
        ]
        y, cache = lax.switch(type_index, branches, query, key, value, cache, places)
        output = Linear(
            architecture.hidden_size, architecture.output_bias, self.lora_scale, name="o_proj"
        )
        return output(y.reshape(*x.shape[:2], -1)), cache


def _distinct_layer_types(architecture: Architecture) -> list[LayerType]:
    return list(dict.fromkeys(architecture.layer_types))


def _attend(
    layer: LayerType,
    scale: float,
    query: Array,
    key: Array,
    value: Array,
    cache: Cache | None,
    places: Places,
) -> tuple[Array, Cache | None]:
    """Applies the RoPE and the attention of one type of layer, and updates the layer's cache."""
    start = 0 if places.start is None else places.start
    if layer.rope is not None:
        positions = places.packed
        if positions is None:
            positions = start + jnp.arange(query.shape[1])[None]
        angles = layer.rope.angles(positions, query.shape[-1])
        query = attention.rotate(query, *angles)
        key = attention.rotate(key, *angles)
    if cache is not None:
        cache = (
            lax.dynamic_update_slice_in_dim(cache[0], key, start, axis=1),
            lax.dynamic_update_slice_in_dim(cache[1], value, start, axis=1),
        )
        if places.start is not None:  # earlier tokens are in the cache, so the queries attend to it
            return attention.dense(query, *cache, scale, layer.window, start=start), cache
    return attention.attend(query, key, value, scale, layer.window, places.packed), cache


class Perceptron(nn.Module):
    """The gated perceptron: down(activation(gate(x)) * up(x))."""

    architecture: Architecture
    lora_scale: float

    @nn.compact
    def __call__(self, x: Array) -> Array:
        """From [B, T, hidden_size] to the same shape."""
        architecture = self.architecture
        linear = functools.partial(Linear, use_bias=architecture.mlp_bias, lora_scale=self.lora_scale)
        gate = linear(architecture.intermediate_size, name="gate_proj")(x)
        up = linear(architecture.intermediate_size, name="up_proj")(x)
        activation = nn.gelu if architecture.is_gemma else nn.silu
        return linear(architecture.hidden_size, name="down_proj")(activation(gate) * up)


class Linear(nn.Module):
    """x Wᵀ + b, plus lora_scale · x Aᵀ Bᵀ if the "lora" collection has an adapter for it."""

    features: int
    use_bias: bool
    lora_scale: float

    @nn.compact
    def __call__(self, x: Array) -> Array:
        """From [B, T, in] to [B, T, features], in the type of `x`."""
        rows = x.reshape(-1, x.shape[-1])
        weight = self.param("weight", _NORMAL, (self.features, x.shape[-1]))
        y = times_transpose(rows, cast(weight, x.dtype))
        if self.use_bias:
            y += cast(self.param("bias", nn.initializers.zeros, (self.features,)), x.dtype)[None]
        if self.has_variable("lora", "lora_A"):
            down = cast(self.get_variable("lora", "lora_A"), x.dtype)
            up = cast(self.get_variable("lora", "lora_B"), x.dtype)
            low_rank = checkpoint_name(self.lora_scale * times_transpose(rows, down), _PRODUCT)
            y += times_transpose(low_rank, up)
        return checkpoint_name(y, _PRODUCT).reshape(*x.shape[:-1], -1)


class RMSNorm(nn.Module):
    """Root-mean-square normalisation, computed in float32."""

    architecture: Architecture

    @nn.compact
    def __call__(self, x: Array) -> Array:
        """Normalises the last axis."""
        architecture = self.architecture
        weight = cast(self.param("weight", nn.initializers.ones, x.shape[-1:]), jnp.float32)
        y = x.astype(jnp.float32)
        # No gradient flows through a zero vector. An untrained token may have a zero embedding, and at
        # the start of a sequence its hidden state stays zero in all layers. Each norm would multiply
        # its gradient by 1 / sqrt(eps), until it overflows.
        is_zero = jnp.mean(y**2, axis=-1, keepdims=True) < 1e-6 * architecture.rms_norm_eps
        y = jnp.where(is_zero, lax.stop_gradient(y), y)
        y *= lax.rsqrt(jnp.mean(y**2, axis=-1, keepdims=True) + architecture.rms_norm_eps)
        gain = 1 + weight if architecture.is_gemma else weight
        return (y * lax.broadcast_to_rank(gain, x.ndim)).astype(x.dtype)


class Embedding(nn.Module):
    """A table with one row per token."""

    vocab_size: int
    features: int

    @nn.compact
    def __call__(self) -> Array:
        """Returns the table, [vocab_size, features]."""
        return jnp.asarray(self.param("weight", _NORMAL, (self.vocab_size, self.features)))


def activation_bytes(architecture: Architecture, tokens: int, dtype: DTypeLike) -> int:
    """Returns what all layers store without rematerialisation: their inputs and matrix products."""
    heads = architecture.num_attention_heads + architecture.num_key_value_heads
    attention_features = 2 * heads * architecture.head_dim  # queries and results; keys and values
    # The layer's input and the result of `o_proj`. Gemma's last norm also needs that of `down_proj`.
    hidden_features = (3 if architecture.is_gemma else 2) * architecture.hidden_size
    features = attention_features + hidden_features + 2 * architecture.intermediate_size
    return architecture.num_hidden_layers * tokens * features * jnp.dtype(dtype).itemsize


def needs_remat(activations: int, params: PyTree, frozen: PyTree) -> bool:
    """Whether storing the activations might exhaust the memory. Call it within the step.

    It reads the memory's size and not its present use, so a machine always decides the same.

    Args:
      activations: the bytes that one worker would store, from `activation_bytes`.
      params: one worker's trained parameters.
      frozen: the frozen weights, which the workers of a device share.
    """
    try:
        workers = axis.bound("workers")
    except ValueError:  # asynchronous workers are threads, usually one for each device
        workers = axis.Axis(
            devices=None, replicas=None, num_devices=jax.local_device_count(), num_replicas=1
        )
    # `num_workers` counts the workers that share one memory: the host's, or a device's.
    if jax.default_backend() == "cpu":  # the other processes may be on this host too
        limit_bytes = memory.host_limit()
        num_workers = workers.size
        frozen_copies = jax.process_count()
    else:
        statistics = [device.memory_stats() or {} for device in jax.local_devices()]
        limit_bytes = min(entry.get("bytes_limit", 0) for entry in statistics)
        num_workers = workers.num_replicas
        frozen_copies = 1
    frozen_bytes = frozen_copies * traffic.num_bytes(frozen)
    state_bytes = num_workers * _STATE_COPIES * traffic.num_bytes(params)
    held_bytes = frozen_bytes + state_bytes
    return num_workers * activations > _ACTIVATION_SHARE * (limit_bytes - held_bytes)


def times_transpose(x: Array, weight: Array) -> Array:
    """Returns `x @ weight.T` for x [N, in] and weight [out, in], with a faster gradient on CPU."""
    # `weight_shapes` traces a single token, and that must not call `is_on_cpu`, which initialises JAX's
    # backend: a supervisor process needs the shapes, but must leave the devices to its trainer.
    if len(x) > 1 and is_on_cpu():
        return _product_on_cpu(x, weight)
    return _product(x, weight)


def _product(x: Array, weight: Array) -> Array:
    return jnp.einsum("ni,oi->no", x, weight)


def _product_backward(inputs: tuple[Array, Array], d_output: Array) -> tuple[Array, Array]:
    # The weight's gradient sums over the rows of two matrices, so one must be transposed. The barriers
    # make that the narrower one, which for an adapter has only `rank` columns. Without a barrier, XLA
    # would fold a transpose back into the product, so each transpose has one.
    x, weight = inputs
    if x.shape[1] < d_output.shape[1]:
        d_weight = lax.optimization_barrier(lax.optimization_barrier(x.T) @ d_output).T
    else:
        d_weight = lax.optimization_barrier(d_output.T) @ x
    return d_output @ weight, d_weight


_product_on_cpu = jax.custom_vjp(_product)
_product_on_cpu.defvjp(lambda *inputs: (_product(*inputs), inputs), _product_backward)
