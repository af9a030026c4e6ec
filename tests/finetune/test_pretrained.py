"""Opening a model: what is refused, and with which single line."""

import hashlib
import http.server
import json
import os
import socket
import threading

import numpy as np
import pytest
import safetensors.numpy
from huggingface_hub import constants

from gossip_jax.finetune import export
from gossip_jax.finetune.models import architecture, weights
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.runner.util import cache
from tests.support import tiny_llama

NORM = "model.norm.weight"


def refusal(model, revision=None):
    with pytest.raises(ValueError, match=r"\A.+\Z") as raised:  # noqa: PT012 - one line
        opened = Pretrained(str(model), revision)
        opened.checkpoint.load()
        opened.tokenizer.encode(tiny_llama.text(1))
    return str(raised.value)


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"model_type": "gpt2"}, 'model_type "gpt2"'),
        ({"architectures": ["LlamaForSequenceClassification"]}, "LlamaForSequenceClassification"),
        ({"hidden_act": "gelu"}, 'hidden_act "gelu"'),
        ({"attention_dropout": 0.1}, "attention_dropout"),
        ({"sliding_window": 16}, "sliding_window"),
        ({"use_sliding_window": True}, "use_sliding_window"),
        ({"model_type": "gemma3"}, 'model_type "gemma3" .*gemma3_text'),
        (tiny_llama.VARIANTS["gemma3"] | {"final_logit_softcapping": 30.0}, "final_logit_softcapping"),
        (tiny_llama.VARIANTS["gemma3"] | {"use_bidirectional_attention": True}, "bidirectional"),
        (tiny_llama.VARIANTS["gemma3"] | {"rope_parameters": {"factor": 2}}, "rope_parameters.factor"),
        ({"layer_types": ["full_attention", "sliding_attention"]}, "sliding_attention"),
        ({"auto_map": {"AutoModelForCausalLM": "own.Model"}}, "auto_map"),
        ({"rope_scaling": {"rope_type": "longrope"}}, "longrope"),
        ({"rope_scaling": {"type": "yarn", "factor": 2, "mscale": 0.7}}, "rope_scaling.mscale"),
        ({"rope_parameters": {"partial_rotary_factor": 0.5}}, "partial_rotary_factor"),
    ],
)
def test_an_unsupported_config_is_refused_by_name_with_a_pointer_to_task(change, named):
    with pytest.raises(ValueError, match=f"{named}.*--task"):
        architecture.parse(tiny_llama.LLAMA | change)


@pytest.mark.parametrize("value", ["8", -1, [], {"a": 1}, float("nan")])
def test_an_invalid_config_value_is_named(value):
    for name in tiny_llama.LLAMA.keys() - {"architectures", "bos_token_id", "eos_token_id"}:
        with pytest.raises(ValueError, match=name):
            architecture.parse(tiny_llama.LLAMA | {name: value})


@pytest.mark.parametrize("variant", ["qwen3_window", "mistral", "smollm3", "smollm3_window", "gemma3"])
def test_an_invalid_value_of_a_family_is_named(variant):
    own = tiny_llama.VARIANTS[variant]
    for name in own.keys() - {"architectures", "pad_token_id"}:
        for value in ("8", [7], -0.5):
            with pytest.raises(ValueError, match=name):
                architecture.parse(tiny_llama.LLAMA | own | {name: value})
    with pytest.raises(ValueError, match="num_hidden_layers must be at most"):
        architecture.parse(tiny_llama.LLAMA | own | {"num_hidden_layers": 2**30})


def test_an_adapter_beside_the_weights_is_not_ignored_silently(tmp_path):
    (tiny_llama.write(tmp_path) / "adapter_config.json").write_text("{}")
    with pytest.warns(UserWarning, match="--adapter"):
        Pretrained(str(tmp_path))


@pytest.mark.parametrize(
    ("file", "damage", "expected"),
    [
        ("model.safetensors", lambda data: data[:-100], "model.safetensors is damaged"),
        ("model.safetensors", lambda data: b"", "model.safetensors is damaged"),
        ("model.safetensors", lambda data: data[:-2] + b"\xff\xff", "NaN"),
        ("model.safetensors", lambda data: b"version https://git-lfs.github.com/spec/v1", "lfs pull"),
        ("model.safetensors", None, "neither model.safetensors nor"),
        ("config.json", lambda data: data[:-5], "config.json is damaged"),
        ("config.json", None, "no config.json"),
        ("tokenizer.json", lambda data: data[:-5], "tokenizer.json is damaged"),
        ("tokenizer.json", None, "no tokenizer.json"),
    ],
)
def test_a_damaged_or_missing_file_is_named(tmp_path, file, damage, expected):
    path = tiny_llama.write(tmp_path) / file
    if damage is None:
        path.unlink()
    else:
        path.write_bytes(damage(path.read_bytes()))
    assert expected in refusal(tmp_path)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({NORM: None}, f"{NORM} is missing"),
        ({NORM: np.ones(3, np.float32)}, "shape (3,), not (32,)"),
        ({NORM: np.ones(32, np.int8)}, "type I8"),
        ({"model.layers.0.self_attn.q_norm.weight": np.ones(8, np.float32)}, "q_norm"),
    ],
)
def test_weights_that_do_not_match_the_config_are_named(tmp_path, change, expected):
    tensors = tiny_llama.tensors(tiny_llama.LLAMA) | change
    kept = {name: value for name, value in tensors.items() if value is not None}
    safetensors.numpy.save_file(kept, tiny_llama.write(tmp_path) / "model.safetensors")
    assert expected in refusal(tmp_path)


def test_a_missing_shard_is_named(tmp_path):
    (tiny_llama.write(tmp_path, shards=2) / "model-00002-of-00002.safetensors").unlink()
    assert "model-00002-of-00002.safetensors is missing" in refusal(tmp_path)


def test_a_tokenizer_with_more_tokens_than_the_model_is_refused(tmp_path):
    assert "vocab_size is 200" in refusal(tiny_llama.write(tmp_path, vocab_size=200))


def test_changed_weights_are_detected_by_the_revision_and_by_the_hub_cache(tmp_path):
    file = tiny_llama.write(tmp_path) / "model.safetensors"
    revision, data = Pretrained(str(tmp_path)).revision, file.read_bytes()
    Pretrained(str(tmp_path), revision).checkpoint.load()
    file.write_bytes(data[:-2] + b"\0\0")
    assert revision[:16] in refusal(tmp_path, revision)

    (tmp_path / "blobs").mkdir()
    file.symlink_to(file.rename(tmp_path / "blobs" / hashlib.sha256(data).hexdigest()))
    assert "checksum" in refusal(tmp_path)


@pytest.mark.parametrize("name", ["config.json", "tokenizer.json", "tokenizer_config.json"])
def test_an_edit_beside_the_weights_is_detected_but_not_by_a_run_of_0_8(name, tmp_path):
    revision = Pretrained(str(tiny_llama.write(tmp_path))).revision
    (tmp_path / name).write_text(
        json.dumps(json.loads((tmp_path / name).read_text()) | {"rope_theta": 5})
    )
    assert "config or the tokenizer" in refusal(tmp_path, revision)
    assert Pretrained(str(tmp_path), revision[:16]).revision == revision[:16]


def test_weights_are_hashed_again_only_after_a_change(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "_place", tmp_path / "cache")
    file = tiny_llama.write(tmp_path / "model") / "model.safetensors"
    revision = Pretrained(str(file.parent)).revision
    with monkeypatch.context() as patch:
        patch.setattr(weights.Checkpoint, "_checksum", None)
        assert Pretrained(str(file.parent)).revision == revision
    file.write_bytes(file.read_bytes()[:-2] + b"\0\0")
    os.utime(file, (0, 0))
    assert Pretrained(str(file.parent)).revision != revision


@pytest.mark.parametrize("dtype", [np.float16, np.float32])
def test_sharded_weights_read_back_as_written(tmp_path, dtype, monkeypatch):
    base = Pretrained(str(tiny_llama.write(tmp_path / "base")))
    tensors = tiny_llama.tensors(tiny_llama.LLAMA, dtype)
    safetensors.numpy.save_file(tensors, base.folder / "model.safetensors")
    monkeypatch.setattr(export, "SHARD_BYTES", 20_000)
    export.write_model(base, None, base.checkpoint.load(), tmp_path, "auto")
    assert len(set(json.loads((tmp_path / weights.INDEX).read_text())["weight_map"].values())) > 2
    np.testing.assert_equal(weights.unstack(Pretrained(str(tmp_path)).checkpoint.load()), tensors)


@pytest.fixture
def hub_at(monkeypatch, tmp_path):
    """Points the Hub client at a loopback port, with an empty cache."""

    def point(port):
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{port}")
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)

    return point


def test_a_wrong_name_is_reported_as_not_found(hub_at):
    class NotFound(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_error(404)

    with http.server.HTTPServer(("127.0.0.1", 0), NotFound) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        hub_at(server.server_port)
        message = refusal("owner/no-such-model")
        server.shutdown()
    assert "owner/no-such-model is not a folder and was not found" in message
    assert "neither a folder nor" in refusal("/no/such/folder")


def test_no_network_is_reported_as_such(hub_at):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # reserved, and refuses connections
        hub_at(closed.getsockname()[1])
        assert "check the network" in refusal("owner/model")
