"""`gossip-jax finetune`, from a text to the exported model."""

import functools
import json
import math

import jax
import numpy as np
import pytest
import safetensors.numpy
import scipy.special

from gossip_jax.cli import export, finetune
from gossip_jax.runner import load_model, resume
from gossip_jax.runner.tasks.pretrained import llama, loss
from gossip_jax.runner.tasks.pretrained.model import Pretrained
from tests.support import tiny_llama, transformers_oracle

SMALL = ["--context", 16, "--eval-sequences", 2, "--learning-rate", 0.01, "--warmup", 0]
LORA = [*SMALL, "--lora-rank", 2, "--protocol", "diloco", "--period", 3, "--eval-every", 2]


@pytest.fixture
def command(called, monkeypatch, tmp_path):
    """Runs the command in a folder that has a model and a text."""
    monkeypatch.chdir(tmp_path)
    tiny_llama.write(tmp_path / "model")
    (tmp_path / "text.txt").write_text(tiny_llama.text(100))
    with jax.numpy_dtype_promotion("standard"):  # Adam and bfloat16 attention need it
        yield functools.partial(called, finetune.main)


@pytest.fixture
def trained(command, tmp_path):
    def train(out, *flags, model="model"):
        code, printed, error = command(model, "--text-file", "text.txt", "--out", out, *flags)
        assert code == 0, error
        return tmp_path / out, printed

    return train


@pytest.fixture
def exported(called):
    def write(run, name, *flags):
        code, _, error = called(export.main, run, "--out", run / name, *flags)
        assert code == 0, error
        return run / name

    return write


def scores_of(run):
    return json.loads((run / "result.json").read_text())["result"]


def held_out_of(run):
    return resume.stored_config(run).load().test


def loss_of(folder, tokens):
    base = Pretrained(str(folder))
    losses = jax.jit(functools.partial(loss.sequence_losses, llama.Llama(base.architecture)))
    return float(losses({"params": base.checkpoint.load()}, tokens).mean())


@pytest.mark.slow
def test_lora_lowers_the_held_out_loss_which_the_merged_export_reproduces(trained, exported):
    run, printed = trained("run", *LORA, "--steps", 6, "--prompt", "the [peer]", "--sample-tokens", 3)
    scores, tokens = scores_of(run), held_out_of(run)
    before, after = scores["aggregate_initial_loss"], scores["aggregate_loss"]
    assert after < before - 0.1
    assert loss_of("model", tokens) == pytest.approx(before, abs=1e-4)
    assert loss_of(exported(run, "merged", "--merge"), tokens) == pytest.approx(after, abs=1e-4)

    adapter_bytes = sum(leaf.nbytes for leaf in jax.tree.leaves(load_model(run, frozen=False)))
    assert scores["bytes_sent_per_worker"] == 2 * adapter_bytes
    assert f"{adapter_bytes / 1000:.1f} kB a synchronisation" in printed
    assert printed.index("memory: ") < printed.index("step 2/6")
    assert f"perplexity: {math.exp(before):.2f} before, {math.exp(after):.2f} after" in printed
    assert "\nthe [peer]" in printed


@pytest.mark.slow
def test_resuming_in_the_middle_of_a_period_is_bit_exact(trained, command, monkeypatch):
    whole, _ = trained("whole", *LORA, "--steps", 6, "--sample-tokens", 0)
    part, _ = trained("part", *LORA, "--steps", 4, "--sample-tokens", 0)
    monkeypatch.chdir(whole)
    code, _, error = command("--resume", part, "--steps", 8, "--lora-rank", 4)
    assert code == 2
    assert "--lora-rank is 4, but 2" in error
    code, _, error = command("--resume", part, "--steps", 6)
    assert code == 0, error
    for worker in (0, 1):
        expected, actual = (load_model(run, worker=worker, frozen=False) for run in (whole, part))
        np.testing.assert_equal(actual, expected)


@pytest.mark.slow
def test_full_fine_tuning_in_bfloat16_with_fsdp_and_accumulation_exports_its_model(trained, exported):
    sharded = ["--devices-per-worker", 2, "--accumulate", 2, "--dtype", "bfloat16"]
    run, _ = trained(
        "run", *SMALL, *sharded, "--lora-rank", 0, "--protocol", "all_reduce", "--steps", 3
    )
    before, after = (scores_of(run)[f"aggregate_{name}"] for name in ("initial_loss", "loss"))
    assert after < before - 0.1
    assert loss_of(exported(run, "whole"), held_out_of(run)) == pytest.approx(after, abs=1e-4)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["model"], "--text-file FILE"),
        (["model", "--text-file", "absent.txt"], "absent.txt does not exist"),
        (["./no/such/model", "--text-file", "text.txt"], "neither a folder nor"),
        (["damaged", "--text-file", "text.txt", *SMALL], "model.safetensors is damaged"),
        (["model", "--text-file", "short.txt", "--context", 64], "shorter than one batch"),
        (
            ["model", "--text-file", "text.txt", *SMALL, "--batch-size", 999 * 2],
            "shorter than one batch",
        ),
        (["model", "--text-file", "text.txt", "--context", 129], "max_position_embeddings, 128"),
        (["model", "--text-file", "text.txt", "--lora-rank", -1], "--lora-rank must be"),
        (["model", "--text-file", "text.txt", *SMALL, "--lora-targets", "q"], "q_proj"),
        (["model", "--text-file", "text.txt", *SMALL, "--steps", 0], "--steps"),
    ],
)
def test_bad_input_gives_one_line_and_no_run_directory(command, tmp_path, arguments, expected):
    (tmp_path / "short.txt").write_text(tiny_llama.text(1))
    weights = tiny_llama.write(tmp_path / "damaged") / "model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-100])
    code, _, error = command(*arguments, "--out", "run")
    assert code == 2
    assert expected in error
    assert error.count("\n") == 1
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
@transformers_oracle.installed
def test_transformers_and_peft_give_the_held_out_loss_of_the_exports(trained, exported):
    run, _ = trained("run", *LORA, "--steps", 6, "--sample-tokens", 0)
    tokens, folders = held_out_of(run), [exported(run, "adapter"), exported(run, "merged", "--merge")]
    for logits in transformers_oracle.logits(folders, tokens[:, :-1]):
        chosen = np.take_along_axis(scipy.special.log_softmax(logits, -1), tokens[:, 1:, None], -1)
        assert -chosen.mean() == pytest.approx(scores_of(run)["aggregate_loss"], abs=1e-4)


@pytest.mark.slow
def test_pretrained_weights_are_loaded_and_exported_in_their_own_dtype(trained, exported):
    run, _ = trained("run", *LORA, "--steps", 2, "--sample-tokens", 0)
    expected = safetensors.numpy.load_file("model/model.safetensors")["model.norm.weight"]
    in_file = safetensors.numpy.load_file(exported(run, "model.safetensors"))["frozen.norm.weight"]
    for found in (load_model(run)["frozen"]["norm"]["weight"], in_file):
        assert found.dtype == expected.dtype == jax.numpy.bfloat16
        assert found.tobytes() == expected.tobytes()
