"""What goes into a model folder and comes out again: templates, heads, types and adapters."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import safetensors.numpy

from gossip_jax.finetune import export
from gossip_jax.finetune.models import llama, lora, weights
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.finetune.settings import LORA_TARGETS, FinetuneConfig
from gossip_jax.finetune.task import Finetuning
from tests.support import tiny_llama

LORA = lora.Lora(2, 6.0, ("v_proj", "down_proj"))


def with_head(folder, from_embedding):
    """A model whose config says that it is tied, and whose file has an output layer."""
    tensors = tiny_llama.tensors(tiny_llama.LLAMA)
    tensors["lm_head.weight"] = from_embedding(tensors["model.embed_tokens.weight"]).copy()
    safetensors.numpy.save_file(tensors, tiny_llama.write(folder) / "model.safetensors")
    return folder


def random_adapters(settings, base):
    rng = np.random.default_rng(0)
    shapes = jax.eval_shape(lambda: settings.init(base.architecture, jax.random.key(0)))
    return jax.tree.map(lambda leaf: rng.normal(0, 0.1, leaf.shape).astype(np.float32), shapes)


def written(write, base, folder, *dtype):
    folder.mkdir()
    write(base, LORA, random_adapters(LORA, base), folder, *dtype)
    return folder


@pytest.fixture(scope="module")
def base(tiny_model):
    return Pretrained(str(tiny_model))


@pytest.fixture
def adapter(base, tmp_path):
    return written(export.write_adapter, base, tmp_path / "adapter")


def change(path, **fields):
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))


@pytest.mark.parametrize("merge", [False, True])
def test_an_export_names_no_folder_of_this_machine_and_no_prompt(merge, tmp_path):
    (tmp_path / "client").mkdir()
    model = tiny_llama.write(tmp_path / "client" / "llama")
    change(model / "config.json", _name_or_path=str(model))
    change(model / "tokenizer_config.json", name_or_path=str(model), vocab_file=f"{model}/vocab.json")
    task = Finetuning(Pretrained(str(model)), FinetuneConfig(prompt="for the client", lora_rank=2))
    (out := tmp_path / "out").mkdir()
    task.export(random_adapters(task.lora, task.base), out, merge)
    assert not [file.name for file in out.iterdir() if b"client" in file.read_bytes()]
    assert (
        merge
        or json.loads((out / "adapter_config.json").read_text())["base_model_name_or_path"] == "llama"
    )


def test_an_export_keeps_every_chat_template_and_a_whole_model_its_licence(tmp_path):
    model = tiny_llama.write(tmp_path / "model")
    (model / "additional_chat_templates").mkdir()
    templates = ["chat_template.jinja", "chat_template.json", "additional_chat_templates/tools.jinja"]
    for name in [*templates, "LICENSE.txt"]:
        (model / name).write_text(name)
    for write, names in (
        (export.write_adapter, templates),
        (export.write_model, [*templates, "LICENSE.txt"]),
    ):
        folder = written(write, Pretrained(str(model)), tmp_path / write.__name__)
        assert [(folder / name).read_text() for name in names] == names


@pytest.mark.parametrize("is_copy", [True, False])
def test_a_stored_head_under_a_tied_config_is_used_and_exported_unless_it_is_a_copy(tmp_path, is_copy):
    base = Pretrained(str(with_head(tmp_path / "model", lambda rows: rows if is_copy else rows[::-1])))
    folder = written(export.write_model, base, tmp_path / "merged")
    stored = safetensors.numpy.load_file(base.folder / "model.safetensors")["lm_head.weight"]
    for model in (base, Pretrained(str(folder))):
        params = model.checkpoint.load()
        assert ("lm_head" not in params) == is_copy
        used = llama.Llama(model.architecture).output_embedding(params)
        np.testing.assert_array_equal(used, stored.astype(np.float32))
    assert json.loads((folder / "config.json").read_text())["tie_word_embeddings"] == is_copy


@pytest.mark.parametrize(("dtype", "expected"), [("auto", "bfloat16"), ("float16", "float16")])
def test_a_merged_model_is_float32_or_that_rounded_once(base, tmp_path, dtype, expected):
    folders = [
        written(export.write_model, base, tmp_path / str(len(one)), *one) for one in ([], [dtype])
    ]
    wide, narrow = (safetensors.numpy.load_file(folder / "model.safetensors") for folder in folders)
    for name, tensor in wide.items():
        assert (tensor.dtype, narrow[name].dtype.name) == (np.float32, expected)
        assert narrow[name].tobytes() == tensor.astype(jnp.dtype(expected)).tobytes()
    assert json.loads((folders[1] / "config.json").read_text())["dtype"] == expected


@pytest.mark.parametrize(("factor", "warns"), [(1, False), (0.02, True)])
def test_a_type_that_rounds_the_tuning_away_is_warned_of(factor, warns, base, tmp_path, capsys):
    adapters = jax.tree.map(lambda leaf: factor * leaf, random_adapters(LORA, base))
    export.write_model(base, LORA, adapters, tmp_path, "auto")
    assert ("rounding to bfloat16 kept only" in capsys.readouterr().err) == warns


def test_a_tensor_is_read_in_pieces(base, monkeypatch):
    monkeypatch.setattr(weights, "_PIECE_BYTES", 450)
    for name, tensor in safetensors.numpy.load_file(base.folder / "model.safetensors").items():
        assert base.checkpoint.read(name).tobytes() == tensor.tobytes()


def test_a_weight_beyond_the_range_of_the_type_is_refused(base, tmp_path):
    with pytest.raises(ValueError, match=r"model\.norm\.weight .* range of float16"):
        export.write_model(base, None, {"norm": {"weight": np.array([1e5])}}, tmp_path, "float16")


def test_all_linear_means_every_projection(base):
    settings = lora.configured(FinetuneConfig(lora_targets="all-linear"), base.architecture)
    assert settings.targets == LORA_TARGETS


def test_training_starts_from_an_adapter_with_its_settings(base, adapter, monkeypatch):
    monkeypatch.chdir(adapter.parent)
    pinned = lora.pinned(FinetuneConfig(adapter="adapter"))
    assert (pinned.adapter, pinned.lora_rank, pinned.lora_alpha) == (str(adapter), 2, 6.0)
    for config in (pinned, FinetuneConfig(adapter="adapter")):
        settings = lora.configured(config, base.architecture)
        assert settings == LORA
        start = jax.device_get(settings.init(base.architecture, jax.random.key(1)))
        np.testing.assert_equal(start, random_adapters(LORA, base))


def test_a_rank_stabilised_adapter_keeps_its_scale(base, adapter):
    change(adapter / "adapter_config.json", use_rslora=True)
    settings = lora.configured(FinetuneConfig(adapter=str(adapter)), base.architecture)
    assert settings.scale == pytest.approx(6 / 2**0.5)


@pytest.mark.parametrize(
    ("fields", "flags", "expected"),
    [
        ({"use_dora": True}, {}, "use_dora true is not supported"),
        ({"alpha_pattern": {"v_proj": 1}}, {}, "alpha_pattern"),
        ({"init_lora_weights": "pissa"}, {}, "pissa"),
        ({"peft_type": "IA3"}, {}, "IA3"),
        ({"r": "2"}, {}, "r and lora_alpha must be positive"),
        ({"r": 3}, {}, "does not fit the model: .* has shape"),
        ({}, {"lora_rank": 0}, "has --lora-rank 2"),
        ({}, {"lora_alpha": 4.0}, "has --lora-alpha 6"),
        ({}, {"lora_targets": "q_proj"}, "has --lora-targets v_proj,down_proj"),
    ],
)
def test_an_adapter_that_would_be_computed_differently_is_refused(
    base, adapter, fields, flags, expected
):
    change(adapter / "adapter_config.json", **fields)
    with pytest.raises(ValueError, match=expected):
        lora.configured(FinetuneConfig(adapter=str(adapter), **flags), base.architecture)


def test_no_tensor_of_an_adapter_is_dropped(base, adapter):
    file, config = adapter / "adapter_model.safetensors", FinetuneConfig(adapter=str(adapter))
    head = {"base_model.model.lm_head.weight": np.ones((320, 32), np.float32)}
    safetensors.numpy.save_file(safetensors.numpy.load_file(file) | head, file)
    with pytest.raises(ValueError, match=r"lm_head\.weight is not part of LoRA"):
        lora.configured(config, base.architecture)
    file.unlink()
    with pytest.raises(ValueError, match=r"has no adapter_model\.safetensors"):
        lora.configured(config, base.architecture)
