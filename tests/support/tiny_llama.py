"""A tiny random language model in the Hugging Face file format, written without the code under test."""

import json

import jax.numpy as jnp
import numpy as np
import safetensors.numpy

WORDS = "the a worker replica peer sends receives averages its model gradient slowly now then".split()  # noqa: SIM905
LLAMA = {
    "model_type": "llama",
    "architectures": ["LlamaForCausalLM"],
    "vocab_size": 320,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 128,
    "rms_norm_eps": 1e-5,
    "rope_theta": 100.0,
    "tie_word_embeddings": True,
    "bos_token_id": 0,
    "eos_token_id": 1,
}
_ORIGINAL = {"factor": 4.0, "original_max_position_embeddings": 32}
_GEMMA = {
    "model_type": "gemma3_text",
    "architectures": ["Gemma3ForCausalLM"],
    "num_hidden_layers": 3,
    "head_dim": 16,
    "query_pre_attn_scalar": 24,
    "sliding_window": 5,
}
_QWEN3 = {"model_type": "qwen3", "architectures": ["Qwen3ForCausalLM"], "head_dim": 16}
_MISTRAL = {"model_type": "mistral", "architectures": ["MistralForCausalLM"]}
_SMOLLM3 = {"model_type": "smollm3", "architectures": ["SmolLM3ForCausalLM"], "pad_token_id": None}
VARIANTS = {
    "llama": {},
    "qwen2": {
        "model_type": "qwen2",
        "architectures": ["Qwen2ForCausalLM"],
        "tie_word_embeddings": False,
        "sliding_window": 4,
        "use_sliding_window": False,
    },
    "biases": {"attention_bias": True, "mlp_bias": True, "head_dim": 16, "num_key_value_heads": 4},
    "linear": {"rope_scaling": {"type": "linear", "factor": 4.0}},
    "dynamic": {"rope_scaling": {"rope_type": "dynamic", "factor": 4.0}},
    "llama3": {
        "rope_scaling": {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0}
        | _ORIGINAL
    },
    "yarn": {"rope_parameters": {"rope_type": "yarn", "rope_theta": 50.0} | _ORIGINAL},
    "qwen3": _QWEN3,
    "qwen3_window": _QWEN3 | {"use_sliding_window": True, "sliding_window": 5, "max_window_layers": 1},
    "mistral": _MISTRAL | {"sliding_window": 5, "tie_word_embeddings": False},
    "mistral_no_window": _MISTRAL | {"sliding_window": None},
    "smollm3": _SMOLLM3 | {"no_rope_layers": [0, 1]},
    "smollm3_window": _SMOLLM3
    | {"no_rope_layer_interval": 2, "use_sliding_window": True, "sliding_window": 5},
    "gemma3": _GEMMA
    | {
        "sliding_window_pattern": 2,
        "rope_local_base_freq": 20.0,
        "rope_scaling": {"rope_type": "linear", "factor": 8.0},
    },
    "gemma3_by_layer_type": _GEMMA
    | {
        "layer_types": ["full_attention", "sliding_attention", "sliding_attention"],
        "rope_parameters": {
            "full_attention": {"rope_type": "linear", "factor": 2.0, "rope_theta": 300.0},
            "sliding_attention": {"rope_type": "default", "rope_theta": 30.0},
        },
    },
}


def text(num_lines, seed=0):
    rng = np.random.RandomState(seed)
    return "".join(" ".join(rng.choice(WORDS, 8)) + ".\n" for _ in range(num_lines))


def tensors(config, dtype=jnp.bfloat16):
    rng = np.random.RandomState(0)  # its stream is the same in every numpy
    hidden, inner = config["hidden_size"], config["intermediate_size"]
    head_dim = config.get("head_dim", hidden // config["num_attention_heads"])
    query, key = head_dim * config["num_attention_heads"], head_dim * config["num_key_value_heads"]
    attention_bias, mlp_bias = config.get("attention_bias"), config.get("mlp_bias")
    qkv_bias = attention_bias or config["model_type"] == "qwen2"
    linears = {
        "self_attn.q_proj": (query, hidden, qkv_bias),
        "self_attn.k_proj": (key, hidden, qkv_bias),
        "self_attn.v_proj": (key, hidden, qkv_bias),
        "self_attn.o_proj": (hidden, query, attention_bias),
        "mlp.gate_proj": (inner, hidden, mlp_bias),
        "mlp.up_proj": (inner, hidden, mlp_bias),
        "mlp.down_proj": (hidden, inner, mlp_bias),
    }
    norms = {"input_layernorm": hidden, "post_attention_layernorm": hidden}
    is_gemma = config["model_type"] == "gemma3_text"
    if is_gemma or config["model_type"] == "qwen3":
        norms |= {"self_attn.q_norm": head_dim, "self_attn.k_norm": head_dim}
    if is_gemma:
        norms |= {"pre_feedforward_layernorm": hidden, "post_feedforward_layernorm": hidden}
    gain = 0 if is_gemma else 1
    made = {"model.embed_tokens.weight": rng.normal(0, 0.2, (config["vocab_size"], hidden))}
    if not config["tie_word_embeddings"]:
        made["lm_head.weight"] = rng.normal(0, 0.2, (config["vocab_size"], hidden))
    made["model.norm.weight"] = rng.normal(gain, 0.2, hidden)
    for layer in range(config["num_hidden_layers"]):
        for name, size in norms.items():
            made[f"model.layers.{layer}.{name}.weight"] = rng.normal(gain, 0.2, size)
        for name, (fan_out, fan_in, has_bias) in linears.items():
            made[f"model.layers.{layer}.{name}.weight"] = rng.normal(0, 0.2, (fan_out, fan_in))
            if has_bias:
                made[f"model.layers.{layer}.{name}.bias"] = rng.normal(0, 0.2, fan_out)
    return {name: value.astype(dtype) for name, value in made.items()}


def tokenizer(sentencepiece=False):
    """The content of tokenizer.json: byte-level BPE as in Llama 3, or BPE on "▁" as in Llama 2."""
    space = "▁" if sentencepiece else "Ġ"
    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]
    alphabet = [*map(chr, [*printable, *range(256, 324)]), "▁", "\n"]
    pairs = [(space + word[:n], word[n]) for word in WORDS for n in range(len(word))]
    merges = list(dict.fromkeys(pairs))[:60]
    tokens = ["<s>", "</s>", *alphabet, *map("".join, merges)]
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True}
    marks = [
        {"type": "Prepend", "prepend": "▁"},
        {"type": "Replace", "pattern": {"String": " "}, "content": "▁"},
    ]
    single = [{"SpecialToken": {"id": "<s>", "type_id": 0}}, {"Sequence": {"id": "A", "type_id": 0}}]
    return {
        "version": "1.0",
        "added_tokens": [{"id": n, "content": tokens[n], "special": True} | flags for n in (0, 1)],
        "normalizer": {"type": "Sequence", "normalizers": marks} if sentencepiece else None,
        "pre_tokenizer": None if sentencepiece else byte_level,
        "decoder": None if sentencepiece else byte_level,
        "post_processor": {
            "type": "TemplateProcessing",
            "single": single,
            "pair": [*single, {"Sequence": {"id": "B", "type_id": 0}}],
            "special_tokens": {"<s>": {"id": "<s>", "ids": [0], "tokens": ["<s>"]}},
        },
        "model": {
            "type": "BPE",
            "vocab": {token: n for n, token in enumerate(tokens)},
            "merges": merges,
        },
    }


def write(folder, variant="llama", shards=1, dtype=jnp.bfloat16, **changes):
    folder.mkdir(parents=True, exist_ok=True)
    config = LLAMA | VARIANTS[variant] | changes
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer()))
    special = {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": "<s>", "eos_token": "</s>"}
    (folder / "tokenizer_config.json").write_text(json.dumps(special))
    made, files = tensors(config, dtype), {}
    for shard in range(shards):
        file = (
            "model.safetensors" if shards == 1 else f"model-{shard + 1:05}-of-{shards:05}.safetensors"
        )
        names = list(made)[shard::shards]
        safetensors.numpy.save_file(
            {name: made[name] for name in names}, folder / file, {"format": "pt"}
        )
        files |= dict.fromkeys(names, file)
    if shards > 1:
        index = {"metadata": {}, "weight_map": files}
        (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    return folder
