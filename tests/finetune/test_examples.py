"""Chats and completions become whole examples in which only the answers count."""

import datetime
import importlib.util
import itertools
import json

import jax
import numpy as np
import pytest

from gossip_jax.finetune import loss, settings
from gossip_jax.finetune.data import packing
from gossip_jax.finetune.data.examples import Example, Tally
from gossip_jax.finetune.models import llama
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.finetune.task import Finetuning, finetune
from gossip_jax.runner.tasks.records import reader
from tests.support import chats, tiny_llama, transformers_oracle

CALLED = json.dumps(chats.CALL["function"])
ANSWERS = [
    ("dated", chats.TALK, ["At 9 é.<end>", "now<end>"]),
    ("dated", chats.TOOL_USE, [f"{CALLED}<call>", "It is low.<end>"]),
    ("reasoning", chats.TALK, ["At 9 é.<end>", "<think></think> now <end>"]),
    ("reasoning", chats.THOUGHT, ["b<end>", "<think>y</think>d<end>"]),
    ("reasoning", chats.TOOL_USE, [f"<think></think>{CALLED}<end>", "<think></think>It is low.<end>"]),
    ("alternating", chats.TALK, ["At 9 é.<end>", "now<end>"]),
    ("bracketed", {"messages": chats.turns("q", "the peer")}, [" the peer </s>"]),
    (
        "alternating",
        {"prompt": chats.turns("a", "b", "c"), "completion": chats.turns("c", "d")[1:]},
        ["d<end>"],
    ),
    (None, {"prompt": "the mod", "completion": "el sends"}, [" model sends</s>"]),
    (None, {"prompt": "<s>the", "completion": " peer</s>"}, [" peer</s>"]),
]


def finetuning(folder, template="alternating", **options):
    config = settings.FinetuneConfig(**options)
    return Finetuning(Pretrained(str(chats.write_model(folder, template))), config)


def encoded(task, records):
    path = chats.write_lines(task.base.folder / "data.jsonl", records)
    return list(task.encoder.encode(reader.read(reader.Source(path), reader.Reading()), Tally()))


def counted_parts(task, example):
    groups = itertools.groupby(zip(*example, strict=True), key=lambda pair: pair[1])
    decode = task.base.tokenizer.decode
    return [
        decode([int(token) for token, _ in group], keep_special=True)
        for counts, group in groups
        if counts
    ]


def examples_in(batch):
    """The tokens of each example of packed sequences [..., T]."""
    rows = zip(*(leaf.reshape(-1, leaf.shape[-1]) for leaf in batch[:2]), strict=True)
    return [tuple(row[own == n].tolist()) for row, own in rows for n in range(1, own.max() + 1)]


@pytest.mark.parametrize(("template", "record", "expected"), ANSWERS)
def test_the_answers_and_their_end_of_turn_tokens_count(tmp_path, template, record, expected):
    task = finetuning(tmp_path, template)
    (example,) = encoded(task, [record])
    assert counted_parts(task, example) == expected
    assert example.tokens.tolist().count(0) == (template != "reasoning")  # BOS


def test_all_tokens_but_the_first_count_on_request(tmp_path):
    (example,) = encoded(finetuning(tmp_path, loss_on="all"), [chats.TALK])
    assert example.counts.tolist() == [False] + [True] * (len(example.tokens) - 1)


def test_a_template_gets_the_date_of_the_run(tmp_path):
    task = finetuning(tmp_path, "dated", chat_date="2024-02-29")
    assert "Date: 29 Feb 2024" in task.encoder.template.render(chats.TALK["messages"], {})


def test_chats_with_tools_get_the_template_for_tools(tmp_path):
    task = finetuning(tmp_path, None)
    named = [{"name": "default", "template": "plain"}, {"name": "tool_use", "template": "tools"}]
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"chat_template": named}))
    rendered = [task.encoder.template.render([], {"tools": tools}) for tools in (None, chats.TOOLS)]
    assert rendered == ["plain", "tools"]


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("template", "cause"),
    [
        ("alternating", "fails: roles must alternate"),
        (None, "no chat template; give one with --chat-template"),
        ("{% if %}", "invalid in its line 1"),
        ("{{ messages[0].content }}", "leaves out the answer in turn 4"),
        ("{{ messages.__class__.__mro__ }}", "unsafe"),
        ("{{ messages.pop() }}", "unsafe"),
        ("{{ 'a' * 10 ** 10 }}", "which is the limit"),
        ("{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}", "limit"),
    ],
)
def test_a_failing_template_gives_one_line_with_the_record(tmp_path, template, cause):
    with pytest.raises(ValueError, match=rf"\A.*data\.jsonl, line 1: .*{cause}.*\Z"):
        encoded(finetuning(tmp_path, template), [chats.TOOL_USE])


def test_packing_keeps_every_example_whole_and_wastes_little():
    rng = np.random.default_rng(0)
    sizes = rng.integers(2, 34, 2000)
    examples = [Example(rng.integers(0, 2**18, size), np.arange(size) > size // 3) for size in sizes]
    packed = packing.unpack(np.stack(list(packing.pack(examples, 33))))
    assert sorted(examples_in(packed)) == sorted(tuple(one.tokens.tolist()) for one in examples)
    assert packed.counts.sum() == sum(one.counts.sum() for one in examples)
    assert np.mean(packed.segments > 0) > 0.95


@pytest.mark.slow
def test_a_packed_example_has_the_loss_that_it_has_alone(tmp_path):
    task = finetuning(tmp_path)
    examples = encoded(task, chats.questions(3))
    model, variables = llama.Llama(task.base.architecture), {"params": task.base.checkpoint.load()}
    mean = jax.jit(lambda batch: loss.mean_loss(model, variables, batch))

    def packed(*examples):
        return packing.unpack(np.stack(list(packing.pack(examples, 128))))

    counts, together = [one.counts.sum() for one in examples], packed(*examples)
    assert len(together.tokens) == 1
    assert int(loss.num_counted(together)) == sum(counts)
    alone = [mean(packed(one)) for one in examples]
    assert float(mean(together)) == pytest.approx(np.average(alone, weights=counts), abs=1e-5)
    assert mean(together._replace(counts=together.counts & False)) == 0


@pytest.mark.slow_but_one
@pytest.mark.parametrize("eval_file", ["", "data/other.jsonl", "data/held"])
@pytest.mark.parametrize("name", ["valid", "more"])
def test_held_out_examples_are_never_trained_on(tmp_path, name, eval_file):
    for number, file in enumerate(("a", name, "other", "held/b")):
        chats.write_lines(tmp_path / f"data/{file}.jsonl", chats.questions(20, 20 * number))
    task = finetuning(tmp_path / "model", context=64, eval_file=eval_file and str(tmp_path / eval_file))
    dataset = task.data(tmp_path / "data")
    trained = examples_in(dataset.train.batches(0, 1, 1, dataset.train.num_sequences, 1, seed=0))
    held_out = examples_in(dataset.validation) + examples_in(dataset.test)
    assert len({*trained, *held_out}) == len(trained) + len(held_out)
    assert len(trained) == 80 - (20 * ((name == "valid") + bool(eval_file)) or len(held_out))


def test_a_run_of_version_0_3_keeps_its_tokens(tmp_path):
    (tmp_path / "data").mkdir()
    texts = {
        "README.md": "<s>" + tiny_llama.text(9) + "</s>",
        "train.csv": "text\n" + tiny_llama.text(9),
    }
    for name, text in texts.items():
        (tmp_path / "data" / name).write_text(text)
    model = str(tiny_llama.write(tmp_path / "model"))
    stored = {"lora_rank": 2, "lora_alpha": None, "context": 16, "dtype": "auto", "remat": True}
    stored |= {"eval_sequences": 4, "sample_tokens": 0, "reader": 1}
    encode = Pretrained(model).tokenizer.encode
    expected = sum(len(encode(text)) + 2 for text in texts.values())
    assert finetune(model, **stored).data(tmp_path / "data").about["tokens"] == expected


def test_a_text_that_has_bos_and_eos_gets_no_second_ones(tmp_path):
    tokenizer = finetuning(tmp_path).base.tokenizer
    for text in ("<s>the peer</s>", "<s>the peer</s>\n"):
        assert next(tokenizer.encode_documents([[text]])).tolist() == tokenizer.encode(text)


@pytest.mark.slow
@transformers_oracle.installed
@pytest.mark.skipif(not importlib.util.find_spec("trl"), reason="needs TRL as an oracle")
def test_tokens_equal_those_of_transformers_and_counted_tokens_and_loss_those_of_trl(tmp_path):
    cases = [(template, record) for template, record, _ in ANSWERS if "messages" in record]
    pairs = [("the mod", "el sends"), ("a peer", " averages its gradient slowly"), ("now\n", "then é")]
    completions = [
        [{"prompt": prompt, "completion": completion} for prompt, completion in pairs],
        [{"prompt": chats.turns(one[0]), "completion": chats.turns(*one)[1:]} for one in pairs],
    ]
    today = None
    while today != str(datetime.date.today()):  # again, if the date changed while the oracle ran
        today = str(datetime.date.today())
        task = finetuning(tmp_path / today, "dated", chat_date=today)
        ask, folder = transformers_oracle.ask, task.base.folder
        rendered = [
            ask(transformers_oracle.chat_tokens, folder, chats.TEMPLATES[name], one)
            for name, one in cases
        ]
        scored = [ask(transformers_oracle.labels_and_loss, folder, records) for records in completions]

    for (template, record), expected in zip(cases, rendered, strict=True):
        (example,) = encoded(finetuning(tmp_path / template, template, chat_date=today), [record])
        assert example.tokens.tolist() == expected
    model, variables = llama.Llama(task.base.architecture), {"params": task.base.checkpoint.load()}
    for records, (labels, expected) in zip(completions, scored, strict=True):
        examples = encoded(task, records)
        assert [np.where(counts, tokens, -100).tolist() for tokens, counts in examples] == labels
        batch = packing.unpack(np.stack(list(packing.pack(examples, 257))))
        mean = jax.jit(lambda batch: loss.mean_loss(model, variables, batch))(batch)
        assert mean == pytest.approx(expected, abs=1e-4)
