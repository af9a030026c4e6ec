"""`gossip-jax finetune`, from a text to the exported model."""

import dataclasses
import functools
import json
import math
import os
import re

import jax
import numpy as np
import pytest
import safetensors.numpy
import scipy.special

from gossip_jax.cli import export, finetune
from gossip_jax.cluster import rendezvous
from gossip_jax.cluster.messages import Inventory, Report
from gossip_jax.finetune import generation, loss
from gossip_jax.finetune.data import stream_sizes, token_cache
from gossip_jax.finetune.models import llama, weights
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.runner import load_model
from gossip_jax.runner.config import portable, resolve
from gossip_jax.runner.config.stored import to_stored
from gossip_jax.runner.run import resume
from gossip_jax.runner.storage.migrations.settings import BEFORE_0_9_0
from gossip_jax.runner.trainer.devices import capacity
from gossip_jax.runner.trainer.update.optimizer import local_optimizer
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.address import free_port
from tests.finetune.test_nf4 import NF4
from tests.support import chats, tiny_llama, transformers_oracle

SMALL = ["--context", 16, "--eval-sequences", 2, "--learning-rate", 0.01, "--warmup", 0]
LORA = [*SMALL, "--lora-rank", 2, "--protocol", "diloco", "--period", 3, "--eval-every", 2]
TEMPLATE = ["--chat-template", "template.jinja"]
CHATS = ["model", "--text-file", "chats.jsonl", "--context", 64, "--eval-sequences", 2, *TEMPLATE]


@pytest.fixture
def command(called, monkeypatch, tmp_path):
    """Runs the command in a folder that has a model and a text."""
    monkeypatch.chdir(tmp_path)
    tiny_llama.write(tmp_path / "model")
    (tmp_path / "text.txt").write_text(tiny_llama.text(100))
    (tmp_path / "template.jinja").write_text(chats.TEMPLATES["bracketed"])
    chats.write_lines(tmp_path / "chats.jsonl", chats.questions(60))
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


def long_chat(words):
    return {"messages": chats.turns("peer?", "sends " * words)}


def scores_of(run):
    return json.loads((run / "result.json").read_text())["result"]


def held_out_of(run):
    return resume.stored_config(run).load().test


def loss_of(folder, tokens):
    base = Pretrained(str(folder))
    losses = jax.jit(functools.partial(loss.mean_loss, llama.Llama(base.architecture)))
    return float(losses({"params": base.checkpoint.load()}, tokens).mean())


@pytest.mark.slow
def test_lora_lowers_the_loss_which_the_export_and_a_run_that_is_resumed_in_a_period_reproduce(
    trained, exported, command, monkeypatch
):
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

    # The pretrained weights are loaded and exported in their own dtype.
    expected = safetensors.numpy.load_file("model/model.safetensors")["model.norm.weight"]
    in_file = safetensors.numpy.load_file(exported(run, "model.safetensors"))["frozen.norm.weight"]
    for found in (load_model(run)["frozen"]["norm"]["weight"], in_file):
        assert found.dtype == expected.dtype == jax.numpy.bfloat16
        assert found.tobytes() == expected.tobytes()

    part, _ = trained("part", *LORA, "--steps", 4, "--sample-tokens", 0)
    monkeypatch.chdir(run)
    code, _, error = command("--resume", part, "--steps", 8, "--lora-rank", 4)
    assert code == 2
    assert "--lora-rank is 4, but 2" in error
    code, _, error = command("--resume", part, "--steps", 6)
    assert code == 0, error
    for worker in (0, 1):
        expected, actual = (load_model(one, worker=worker, frozen=False) for one in (run, part))
        np.testing.assert_equal(actual, expected)


@pytest.mark.slow
def test_a_branch_continues_the_adapters_the_order_and_the_date_of_its_source(command, tmp_path):
    dated = "{{ strftime_now('%d') }}" + chats.TEMPLATES["bracketed"]
    (tmp_path / "template.jinja").write_text(dated)
    flags = [*CHATS, "--lora-rank", 2, "--protocol", "all_reduce", "--workers", 2, "--warmup", 0]
    flags += ["--schedule", "constant", "--eval-every", 2]
    first = ["--chat-date", "2020-02-02", "--steps", 4, "--keep-every", 2, "--out", "whole"]
    for own in (first, ["--init-from", "whole@2", "--steps", 2, "--out", "branch"]):
        code, printed, error = command(*flags, *own)
        assert code == 0, error
    assert "2020-02-02" in printed
    assert "continues in the source's order" in printed
    found, expected = (load_model(tmp_path / name, frozen=False) for name in ("branch", "whole"))
    jax.tree.map(np.testing.assert_array_equal, found, expected)


@pytest.mark.slow
def test_full_fine_tuning_in_bfloat16_with_fsdp_and_accumulation_exports_its_model(trained, exported):
    sharded = ["--devices-per-worker", 2, "--accumulate", 2, "--dtype", "bfloat16"]
    run, _ = trained(
        "run", *SMALL, *sharded, "--lora-rank", 0, "--protocol", "all_reduce", "--steps", 3
    )
    before, after = (scores_of(run)[f"aggregate_{name}"] for name in ("initial_loss", "loss"))
    assert after < before - 0.1
    assert loss_of(exported(run, "whole"), held_out_of(run)) == pytest.approx(after, abs=1e-4)


@pytest.mark.slow_but_one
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
        (["model", "--text-file", "text.txt", *SMALL, "--epochs", 0], "--epochs must be"),
        (["model", "--text-file", "text.txt", "--epochs", 1, "--steps", 1], "not both"),
        (
            ["model", "--text-file", "text.txt", *SMALL, "--eval-file", "text.txt"],
            "training data itself",
        ),
        (
            [
                "model",
                "--text-file",
                "text.txt",
                "--context",
                64,
                "--eval-file",
                "chats.jsonl",
                *TEMPLATE,
            ],
            "same kind",
        ),
        (["model", "--text-file", "chats.jsonl", *SMALL], "line 1: the model has no chat template"),
        (["model", "--text-file", "chats.jsonl", *SMALL, "--chat-template", "absent"], "No such file"),
        (["model", "--text-file", "chats.jsonl", "--context", 4, *TEMPLATE], "exceed --context 4"),
        (["model", "--text-file", "long.jsonl", *TEMPLATE], "give --context 128 to leave them out"),
    ],
)
def test_bad_input_gives_one_line_and_no_run_directory(command, tmp_path, arguments, expected):
    (tmp_path / "short.txt").write_text(tiny_llama.text(1))
    chats.write_lines(tmp_path / "long.jsonl", [*chats.questions(60), long_chat(200)])
    file = tiny_llama.write(tmp_path / "damaged") / "model.safetensors"
    file.write_bytes(file.read_bytes()[:-100])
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
    for folder in folders:
        logits = transformers_oracle.ask(transformers_oracle.logits, folder, tokens[:, :-1])
        chosen = np.take_along_axis(scipy.special.log_softmax(logits, -1), tokens[:, 1:, None], -1)
        assert -chosen.mean() == pytest.approx(scores_of(run)["aggregate_loss"], abs=1e-4)


def test_a_dry_run_shows_what_was_read_and_needs_no_weights(command, tmp_path):
    (tmp_path / "model" / "model.safetensors").unlink()
    odd = [chats.turns("a", "long " * 99), chats.turns("a"), []]
    records = [{"messages": chats.turns("the \x1b[2J", "peer")}] * 60 + [
        {"messages": one} for one in odd
    ]
    chats.write_lines(
        tmp_path / "chats.jsonl", [*records, records[0] | {"tools": chats.TOOLS, "id": 1}]
    )
    code, _, error = command(*CHATS, "--dry-run")
    assert (code, "have tools" in error, "--drop tools" in error) == (2, True, True)
    code, printed, error = command(*CHATS, "--out", "run", "--dry-run", "--drop", "tools")
    assert (code, error) == (0, "")
    for expected in (
        "files: chats.jsonl\nformat: chat, from 'messages', 'tools', ignoring 'id'",
        "records: 64, 1 empty, 61 used",
        "<s>[Q] the \\x1b[2J [/Q]⟦ peer </s>⟧",
        "longer than --context 64 and are left out; the longest, chats.jsonl, line 61",
        "1 of the 64 records of chats.jsonl have no answer",
        "1 of the 64 records of chats.jsonl have tools",
    ):
        assert expected in printed
    assert not (tmp_path / "run").exists()


@pytest.fixture
def configured(command, monkeypatch):
    """Returns the settings with which the command would train, and what it printed."""

    def configure(*arguments):
        given = []
        monkeypatch.setattr(finetune.train, "run", lambda config, processes, **_: given.append(config))
        code, printed, error = command(*arguments)
        assert code == 0, error
        return given[0], printed

    return configure


@pytest.mark.slow
def test_epochs_are_passes_of_all_workers_together(configured):
    config, printed = configured(*CHATS, "--epochs", 2.5, "--batch-size", 4)
    num_sequences = resolve(config).load().train.num_sequences
    assert config.training.steps == math.ceil(2.5 * num_sequences / 4)
    assert re.search(
        rf"sequences: {num_sequences} .*steps: {config.training.steps} ", printed, re.DOTALL
    )


ONE_PASS = ["model", "--text-file", "text.txt", *SMALL, "--epochs", 1, "--eval-every", 1]
ONE_PASS += ["--batch-size", 4, "--workers", 4]
SECOND_OF_TWO = ["--coordinator", "localhost:1", "--num-processes", 2, "--process-id", 1]


def passes_in(printed):
    return float(re.findall(r"([\d.]+) passes", printed)[-1])


def store(config, run, **provenance):
    run.mkdir()
    (run / "config.json").write_text(json.dumps(to_stored(resolve(config)) | provenance))


@pytest.mark.slow
@pytest.mark.parametrize(("other", "factor"), [(None, 1), ("other", 1), ("other", 3), ("other", 0.5)])
def test_an_epoch_covers_each_machines_text_also_for_one_that_rejoins_or_resumes(
    other, factor, configured, monkeypatch, tmp_path
):
    def ask(_, own):
        text = other or own.value.text.name, int(factor * own.value.text.sequences)
        return Inventory([Report(0, "data", (text, 0, "fixed"), "first")], None)

    monkeypatch.setattr(rendezvous, "_ask", ask)
    config, printed = configured(*ONE_PASS, *SECOND_OF_TWO)
    stream, steps, workers = (
        resolve(config).load().train,
        config["steps"],
        [2, 3] if other else range(4),
    )
    size, numbers = stream.num_sequences, dataclasses.replace(stream, read=lambda numbers: numbers)
    read = np.ravel([numbers.batches(worker, 4, 1, steps, 1, 0) for worker in workers])
    assert steps == math.ceil(max(factor, 1) * size / len(workers))
    assert {*read} == {*range(size)}
    assert passes_in(printed) == round(len(read) / size, 2)

    monkeypatch.setattr(
        rendezvous, "_ask", lambda *_: Inventory([], portable(resolve(config).settings()))
    )
    assert configured(*ONE_PASS, *SECOND_OF_TWO)[0] == config
    store(config, tmp_path / "run")
    for epochs in (1, 4):
        resumed, _ = configured("--resume", "run", "--epochs", epochs)
        assert resumed["steps"] == math.ceil(epochs * max(factor, 1) * size / len(workers))


DEFAULTS = ["model", "--text-file", "chats.jsonl", *TEMPLATE]


def test_by_default_every_record_is_used_in_about_three_passes(configured, tmp_path, monkeypatch):
    chats.write_lines(tmp_path / "chats.jsonl", [*chats.questions(300), long_chat(90)])
    config, printed = configured(*DEFAULTS)
    assert "records: 301, 301 used" in printed
    assert "warning" not in printed
    assert 2.5 < passes_in(printed) < 3.5
    assert config["steps"] % config["eval_every"] == 0  # so that it can be extended
    assert config["warmup"] == config["steps"] // 10
    monkeypatch.delattr(token_cache, "_write")
    assert configured(*DEFAULTS)[0] == config


def test_an_end_token_that_cannot_be_learnt_is_refused_unless_the_user_chose_it(
    command, tmp_path, monkeypatch
):
    monkeypatch.setattr(generation, "indistinct", lambda checkpoint, tokens: tokens)
    code, printed, _ = command(*DEFAULTS, "--dry-run")
    assert (code, "warning: answers end with '</s>'" in printed) == (0, True)
    (tmp_path / "template.jinja").rename(tmp_path / "model" / "chat_template.jinja")
    code, _, error = command("model", "--text-file", "chats.jsonl", "--dry-run")
    assert (code, "error: answers end with '</s>'" in error) == (2, True)


def as_in_0_8_0(config):
    later = ("reader", "worker_texts", "base_bits")
    kept = [*(one for one in config["task_args"] if not one.startswith(later)), "reader=4"]
    return config.replace(
        **BEFORE_0_9_0, task_args=tuple(re.sub(r"^(revision=\w+)-\w+", r"\1", one) for one in kept)
    )


@pytest.mark.slow
@pytest.mark.parametrize("is_stored", [True, False])
def test_the_same_command_continues_or_joins_a_run_with_the_defaults_of_its_release(
    is_stored, configured, tmp_path, monkeypatch
):
    earlier = ["--context", 32, "--steps", 1000, "--eval-sequences", 16]
    begun = as_in_0_8_0(configured(*DEFAULTS, *earlier)[0])
    store(begun, tmp_path / "run")
    monkeypatch.setattr(
        rendezvous, "_ask", lambda *_: Inventory([], portable(resolve(begun).settings()))
    )
    config, _ = configured(
        *DEFAULTS, *["--out", "run", "--if-exists", "resume"] if is_stored else SECOND_OF_TWO
    )
    names = ("task", "task_args", "steps", "eval_every", "warmup")
    assert portable(resolve(config).select(names)) == portable(resolve(begun).select(names))
    assert resolve(config).load().about == resolve(begun).load().about
    assert resume.located(resolve(config), config)["shuffle_intervals"] == is_stored


@pytest.mark.slow
def test_a_machine_whose_records_exceed_the_context_of_a_run_cannot_join_it_unasked(
    configured, command, monkeypatch
):
    begun = configured(*DEFAULTS, "--context", 21)[0]
    monkeypatch.setattr(
        rendezvous, "_ask", lambda *_: Inventory([], portable(resolve(begun).settings()))
    )
    code, _, error = command(*DEFAULTS, *SECOND_OF_TWO)
    assert (code, "give --context 21 to leave them out" in error) == (2, True)


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ([(64, "least"), (128, "least")], 128),
        ([(1024, "most"), (32, "most")], 32),
        ([(128, "least"), (96, "fixed")], 96),
    ],
)
def test_the_common_context_suits_every_text_unless_a_user_gave_one(reports, expected):
    assert (
        stream_sizes._common_context(
            stream_sizes.TextInContext(stream_sizes.WorkerText("", 1), *one) for one in reports
        )
        == expected
    )


@pytest.mark.slow
def test_two_machines_with_their_own_records_and_remat_agree_on_a_run_and_export_it(
    command, fork, tmp_path
):
    chats.write_lines(tmp_path / "long.jsonl", [*chats.questions(30, 100), long_chat(90)])
    flags = [tmp_path / "model", "--chat-template", tmp_path / "template.jinja", "--lora-rank", 2]
    flags += ["--sample-tokens", 0, "--out", tmp_path / "run", "--peer-timeout", 300]
    flags += ["--coordinator", f"localhost:{free_port()}", "--num-processes", 2]
    flags += ["--export", tmp_path / "adapter"]
    processes = [
        fork(
            finetune.main,
            [*map(str, flags), f"--text-file={tmp_path / name}", f"--process-id={number}", remat],
        )
        for number, name, remat in [(0, "chats.jsonl", "--remat"), (1, "long.jsonl", "--no-remat")]
    ]
    assert [one.wait() for one in processes] == [0, 0], [one.output for one in processes]
    assert "context=128" in resume.stored_config(tmp_path / "run")["task_args"]
    assert "31 used" in processes[1].output
    assert (tmp_path / "adapter" / "adapter_model.safetensors").exists()


@pytest.mark.slow
def test_a_run_of_0_5_0_on_two_texts_keeps_its_length_and_prints_its_true_passes(configured, tmp_path):
    config, _ = configured(*ONE_PASS)
    checksums = dict(enumerate(["other"] * 2 + [resolve(config).load().about["sha256"]] * 2))
    store(config, tmp_path / "run", data={"by_worker": checksums})
    resumed, printed = configured("--resume", "run", "--epochs", 1)
    assert resumed["steps"] == config["steps"]
    assert passes_in(printed) == round(
        2 * config["steps"] / resolve(config).load().train.num_sequences, 2
    )
    assert passes_in(configured("--resume", "run", "--epochs", 2)[1]) == 2


@pytest.mark.slow
def test_two_machines_with_one_id_are_told_so(command, monkeypatch):
    monkeypatch.setattr(
        rendezvous, "_ask", lambda *_: Inventory([Report(1, "data", None, "twin")], None)
    )
    code, _, error = command(*ONE_PASS, *SECOND_OF_TWO)
    assert (code, error) == (2, "error: two processes have --process-id 1\n")


@pytest.mark.slow
def test_poor_settings_are_warned_of_and_good_ones_stored(configured, tmp_path):
    chats.write_lines(tmp_path / "held.jsonl", chats.questions(99, 100))
    given = ["model", "--text-file", "chats.jsonl", "--eval-file", "held.jsonl", *TEMPLATE]
    _, printed = configured(*given, "--context", 64, "--eval-sequences", 2, "--steps", 999)
    assert re.search("(?s)warning: only 4 of .*--eval-sequences all.*warning: .*--epochs", printed)
    config, printed = configured(*given)
    assert "warning" not in printed
    assert "context=64" in config.data.task_args
    dataset = resolve(config).load()
    assert sum(one.segments.max(axis=1).sum() for one in (dataset.validation, dataset.test)) == 99


def test_a_pipe_that_was_shown_can_still_be_trained_on(configured):
    output, input = os.pipe()
    with open(output, "rb"):
        with open(input, "w") as stream:
            stream.write(tiny_llama.text(100))
        config, _ = configured("model", "--text-file", f"/dev/fd/{output}")
        piped = resolve(config).load().about["sha256"]
    assert (
        piped
        == resolve(configured("model", "--text-file", "text.txt", *SMALL)[0]).load().about["sha256"]
    )


@pytest.mark.slow
def test_chats_train_alike_in_micro_batches_and_resume_and_export_with_their_template(
    command, exported, tmp_path
):
    flags = [
        *CHATS,
        "--protocol",
        "all_reduce",
        "--learning-rate",
        0.01,
        "--warmup",
        0,
        "--eval-every",
        1,
    ]
    code, printed, error = command(
        *flags, "--epochs", 2, "--out", "whole", "--prompt", "a peer", "--sample-tokens", 2
    )
    assert code == 0, error
    assert "\n[Q] a peer [/Q]" in printed
    code, _, error = command(
        *flags, "--epochs", 1, "--out", "parts", "--accumulate", 4, "--sample-tokens", 0
    )
    assert code == 0, error
    (tmp_path / "template.jinja").unlink()
    code, _, error = command("--resume", "parts", "--epochs", 2)
    assert code == 0, error

    whole, parts = scores_of(tmp_path / "whole"), scores_of(tmp_path / "parts")
    assert whole["aggregate_loss"] < whole["aggregate_initial_loss"] - 0.1
    assert parts["aggregate_loss"] == pytest.approx(whole["aggregate_loss"], abs=1e-4)
    folder = exported(tmp_path / "parts", "merged", "--merge")
    assert (folder / "chat_template.jinja").read_text() == chats.TEMPLATES["bracketed"]
    base = Pretrained(str(folder))
    mean = jax.jit(functools.partial(loss.mean_loss, llama.Llama(base.architecture)))
    exact = float(mean({"params": base.checkpoint.load()}, held_out_of(tmp_path / "parts")))
    assert exact == pytest.approx(parts["aggregate_loss"], abs=1e-4)


@pytest.mark.slow
def test_a_4_bit_base_trains_with_fsdp_resumes_and_merges(trained, command, exported):
    flags = [*LORA, "--base-bits", 4, "--devices-per-worker", 2, "--sample-tokens", 2]
    run, printed = trained("run", *flags, "--steps", 4)
    assert "in 4 bits" in printed
    code, _, error = command("--resume", run, "--steps", 6)
    assert code == 0, error
    before, after = (scores_of(run)[f"aggregate_{name}"] for name in ("initial_loss", "loss"))
    assert after < before - 0.1
    assert abs(loss_of("model", held_out_of(run)) - before) > 1e-3
    assert loss_of(exported(run, "merged", "--merge"), held_out_of(run)) == pytest.approx(
        after, abs=1e-4
    )
    original = exported(run, "original", "--merge-into", "original")
    assert 1e-4 < abs(loss_of(original, held_out_of(run)) - after) < 0.1


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("limit", "flags"), [(40_000, []), (90_000, []), (90_000, ["--base-bits", 4])])
def test_a_run_that_does_not_fit_names_the_4_bit_base_unless_it_has_one(
    limit, flags, command, monkeypatch
):
    monkeypatch.setattr(memory, "host_limit", lambda: limit)
    code, _, error = command("model", "--text-file", "text.txt", *SMALL, *flags)
    assert (code, "out of memory" in error, "--base-bits 4" in error) == (2, True, not flags), error


def test_a_process_loads_no_weights_that_exceed_its_share_of_the_machine(command, monkeypatch):
    monkeypatch.setattr(capacity, "host_share", lambda *_: 40_000)
    monkeypatch.delattr(weights.Checkpoint, "load")
    code, _, error = command("model", "--text-file", "text.txt", *SMALL)
    assert code == 2
    assert "40.0 kB are available to this one of the machine's processes" in error


def as_in_0_6_0(config, configured, tmp_path):
    """Stores a run with the task's arguments of that release, and resumes it."""
    released = [one.replace("_weights=False", "_weights=True") for one in config["task_args"]]
    store(config.replace(task_args=tuple(released)), tmp_path / "run")
    return configured("--resume", "run")[0]


@pytest.mark.slow
def test_muon_scales_by_outputs_over_inputs_but_a_run_of_0_6_0_keeps_its_own(configured, tmp_path):
    def factors(config):
        """Of weights whose first axis is nine times as long as their second."""
        weight = np.eye(18, 2, dtype=np.float32)
        params = {"embed_tokens": weight, "layers": weight[None], "lm_head": weight}
        made = local_optimizer(resolve(config), 1.0)
        with jax.numpy_rank_promotion("allow"):
            step, _ = jax.jit(lambda one: made.update(one, made.init(one), one))(params)
        return [float(abs(leaf).max() / abs(step["embed_tokens"]).max()) for leaf in step.values()]

    config, _ = configured("model", "--text-file", "text.txt", *SMALL, "--optimizer", "muon")
    assert factors(config) == pytest.approx([1, 3, 3], rel=1e-4)
    assert factors(as_in_0_6_0(config, configured, tmp_path)) == pytest.approx([1, 1, 1], rel=1e-4)


@pytest.mark.slow
def test_a_stale_quantization_config_is_ignored_but_not_in_a_run_of_0_6_0(configured, tmp_path, capsys):
    tiny_llama.write(tmp_path / "stale", quantization_config=NF4)
    config, printed = configured("stale", "--text-file", "text.txt", *SMALL, "--base-bits", 4)
    assert re.search("warning: .*quantization_config", printed)
    assert "codes" in resolve(config).task.frozen()["layers"]["mlp"]["up_proj"]
    resumed = as_in_0_6_0(config, configured, tmp_path)
    assert "weight" in resolve(resumed).task.frozen()["layers"]["mlp"]["up_proj"]
    assert "--base-bits has had no effect" in capsys.readouterr().err


@pytest.mark.slow
def test_a_padded_csv_gives_the_clean_tokens_but_a_run_of_0_5_0_keeps_its_own(configured, tmp_path):
    rows = [("prompt", "completion"), *((f"peer {n}?", "the model") for n in range(99))]
    configs = []
    for name, delimiter in (("clean.csv", ","), ("padded.csv", ", ")):
        (tmp_path / name).write_text("".join(delimiter.join(row) + "\n" for row in rows))
        configs.append(configured("model", "--text-file", name, "--context", 32)[0])
    released = [one.replace("reader=6", "reader=3") for one in configs[1]["task_args"]]
    store(configs[1].replace(task_args=tuple(released)), tmp_path / "run")
    configs.append(configured("--resume", "run")[0])
    clean, padded, resumed = (resolve(config).load().about["sha256"] for config in configs)
    assert clean == padded != resumed


@pytest.mark.slow
def test_a_run_of_0_11_0_keeps_the_spaces_at_the_cuts_of_a_long_document(configured, tmp_path):
    content = tiny_llama.tokenizer(sentencepiece=True)
    (tmp_path / "model" / "tokenizer.json").write_text(json.dumps(content))
    text = "-" * 9000
    (tmp_path / "text.txt").write_text(text)
    flags = ["model", "--text-file", "text.txt", *SMALL]
    new, _ = configured(*flags)
    num_tokens = len(Pretrained("model").tokenizer.encode(text)) + 2
    assert resolve(new).load().about["tokens"] == num_tokens

    others = tuple(argument for argument in new["task_args"] if not argument.startswith("reader="))
    store(new.replace(reader=5, task_args=(*others, "reader=5")), tmp_path / "run")
    store(new.replace(reader=5, task_args=others), tmp_path / "by_hand")
    for resuming in (
        ["--resume", "run"],
        [*flags, "--out", "run", "--if-exists", "resume"],
        ["--resume", "by_hand"],
    ):
        resumed, _ = configured(*resuming)
        assert resolve(resumed).load().about["tokens"] == num_tokens + 1
