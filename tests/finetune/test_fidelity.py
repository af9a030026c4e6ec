"""What a record holds is learnt or reported, nothing else is learnt, and the export stops."""

import itertools
import json
import random
import re

import numpy as np
import pytest
import safetensors.numpy

from gossip_jax.finetune import generation, prepare
from gossip_jax.finetune.data import examples
from gossip_jax.finetune.data.examples import Tally
from gossip_jax.runner.tasks.records import reader
from tests.finetune.test_examples import counted_parts, encoded, examples_in, finetuning
from tests.support import chats

KINDS = {
    "S": "system",
    "R": examples.THOUGHTS,
    "C": examples.TOOLS,
    "O": "tool",
}
STRICT = (
    "{% if not m.tool_calls and m.role != 'tool' %}{% if m.role == last.role %}"
    "{{ raise_exception('twice') }}{% endif %}{% set last.role = m.role %}{% endif %}"
)


def random_template(rng):
    dropped = rng.choice(["", "", "system", "tool"])
    end, final = rng.choice([("<end>\n", ""), (" [over]", "</s>")])
    thought = rng.choice(
        ["", "{{ m.thinking }}", "{% if loop.last %}{{ m.reasoning_content }}{% endif %}"]
    )
    content = rng.choice(["m.content", "m.content.split('</think>')[-1] | trim"])
    call = rng.choice(
        [
            "''",
            "c.function | tojson",
            "c.function.name + c.function.arguments",
            "c.name ~ c.arguments | tojson",
        ]
    )
    return (
        f"{{% set last = namespace(role='') %}}{{% for m in messages if m.role != '{dropped}' %}}"
        f"{rng.choice(['', STRICT])}[{{{{ m.role }}}}] {thought}{{{{ {content} }}}}"
        f"{{% for c in m.tool_calls or [] %}}{{{{ {call} }}}}{{% endfor %}}{end}{{% endfor %}}"
        f"{{{{ '[assistant] ' if add_generation_prompt else '{final}' }}}}"
    )


def random_chat(rng):
    """Each text is a letter for its kind and a number. A, C and R are to be learnt."""
    numbers = itertools.count(100)

    def text(kind):
        return f"{kind}{next(numbers)}"

    made = [{"role": "system", "content": text("S")}] * rng.randrange(2)
    for is_unwanted in [*(rng.random() < 0.5 for _ in range(rng.randrange(3))), False]:
        made.append(
            {"role": "user", "content": rng.choice([text("U"), [{"type": "text", "value": text("U")}]])}
        )
        for _ in range(rng.randrange(3)):
            function = {
                "name": text("C"),
                "arguments": rng.choice([dict, json.dumps])({"x": text("C")}),
            }
            forms = (
                {"function_call": function},
                {"tool_calls": [function]},
                {"tool_calls": [{"function": function}]},
            )
            made += [{"role": "assistant", **rng.choice(forms)}, {"role": "tool", "content": text("O")}]
        more = [
            {},
            {"thinking": text("R")},
            {"reasoning": text("R")},
            {"content": f"<think>{text('R')}</think>{text('A')}"},
        ]
        more = [{"train": False}, {"loss_mask": 0}, {"masked": True}] if is_unwanted else more
        made.append({"role": "assistant", "content": text("AX"[is_unwanted]), **rng.choice(more)})
    return made


def texts_in(text):
    return {*re.findall(r"[A-Z]\d{3}", text)}


@pytest.mark.slow_but_one
@pytest.mark.parametrize("seed", range(20))
def test_each_text_is_in_the_example_or_reported_and_only_wanted_answers_count(seed, tmp_path):
    rng = random.Random(seed)
    task, made = finetuning(tmp_path, random_template(rng)), [random_chat(rng) for _ in range(8)]
    object.__setattr__(task.encoder, "context", 4096)
    source = reader.Source(chats.write_lines(tmp_path / "chats.jsonl", made))
    for turns, record in zip(made, reader.read(source, reader.Reading()), strict=True):
        (example,) = task.encoder.encode([record], tally := Tally())
        text = task.encoder.tokenizer.decode(example.tokens.tolist())
        assert {KINDS[one[0]] for one in texts_in(str(turns)) - texts_in(text)} == {*tally.lost}
        assert texts_in(" ".join(counted_parts(task, example))) == {
            one for one in texts_in(text) if one[0] in "ACR"
        }
        assert not re.search(r"""\\"|'x'""", text)


def test_reasoning_moves_to_the_key_that_the_template_reads(tmp_path):
    task = finetuning(
        tmp_path, "{% for m in messages %}<turn>{{ m.thought }}{{ m.content }}<end>{% endfor %}"
    )
    asked, answer = chats.turns("a", "c")
    (example,) = encoded(task, [{"messages": [asked, answer | {"thinking": "b"}]}])
    assert counted_parts(task, example) == ["bc<end>"]


def test_a_prompt_that_opens_the_reasoning_is_not_found_in_an_unwanted_answer(tmp_path):
    template = "{% for m in messages %}<turn>{{ m.content }}<end>{% endfor %}"
    template += "{{ '<turn><think>' * add_generation_prompt }}"
    task, turns = finetuning(tmp_path, template), [*chats.THOUGHT["messages"]]
    turns[1] = turns[1] | {"weight": 0}
    assert counted_parts(task, encoded(task, [{"messages": turns}])[0]) == ["<think>y</think>d<end>"]


def test_a_template_that_writes_calls_only_without_content_gets_none(tmp_path):
    call = "m.tool_calls[0].function.name + m.tool_calls[0].function.arguments"
    turn = "<turn>{{ " + call + " if m.content is none else m.content }}<end>"
    task = finetuning(tmp_path, "{% for m in messages %}" + turn + "{% endfor %}")
    assert counted_parts(task, encoded(task, [chats.TOOL_USE])[0])[0] == 'tide{"pier": 3}<end>'


ROW, TURNS = {"question": "the peer?", "answer": "it sends"}, chats.turns("the peer?", "it sends")
LINES = "\n".join([json.dumps(ROW)] * 30)
FILES = {
    "turns.jsonl": "\n".join([json.dumps(TURNS)] * 30),
    "wrapped.json": json.dumps({"version": "1", "data": [ROW] * 30}),
    "open.json": '{"data": [\n' + LINES.replace("\n", ",\n") + "]}",
    "beside.csv": "text,response\n" + "the peer?,it sends\n" * 30,
    "numpy.csv": "messages\n" + f'"{np.array(TURNS)}"\n' * 30,
    "nan.jsonl": LINES.replace("}", ', "input": NaN}') + '\n{"question": "a", "answer": NaN}',
    "labels.jsonl": LINES + '\n{"question": "a", "answer": "wrong", "label": false}',
}


@pytest.mark.slow_but_one
@pytest.mark.parametrize("name", FILES)
def test_thirty_records_as_tools_save_them_give_the_clean_files_tokens(name, tmp_path):
    task = finetuning(tmp_path / "model")
    (tmp_path / name).write_text(FILES[name])
    found, clean = (
        task.data(tmp_path / name),
        task.data(chats.write_lines(tmp_path / "clean.jsonl", [ROW] * 30)),
    )
    assert found.about["sha256"] == clean.about["sha256"]
    assert found.train.batches(0, 2, 1, 1, 4, 0).counts.any()


def test_an_unused_field_and_a_template_without_an_end_token_are_warned_of(tmp_path):
    task = finetuning(tmp_path, "{% for m in messages %}{{ m.content }}<|shut|>{% endfor %}")
    rows = [ROW | {"prompt_copy": "the peer?"}] * 20 + [ROW | {"why": "it is due"}] * 3
    texts = task.read(chats.write_lines(tmp_path / "a.jsonl", rows), None, None)
    field, token = prepare.describe(texts, task.split(texts), task.encoder).split("warning: ")[1:]
    assert re.match("3 of the 23 .*'why'.*not trained on", field)
    assert "eos_token" in token


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("count", "most", "least"), [(91, 16, 9), (900, 2, 12), (900, "all", 90)])
def test_at_most_a_tenth_of_the_records_is_held_out_from_all_over(count, most, least, tmp_path):
    task = finetuning(tmp_path, context=128, eval_sequences=most)
    dataset = task.data(chats.write_lines(tmp_path / "a.jsonl", chats.questions(count)))
    trained = examples_in(dataset.train.read(np.arange(dataset.train.num_sequences)))
    held_out = examples_in(dataset.validation) + examples_in(dataset.test)
    assert len({*trained, *held_out}) == len(trained + held_out) == count
    assert least <= len(held_out) <= count // 10
    numbers = [int(re.search(r"\d+", task.encoder.tokenizer.decode(one))[0]) for one in held_out]
    assert {3 * number // count for number in numbers} == {0, 1, 2}


def scored(sequences):
    """The tokens that count, of each example."""
    rows = zip(sequences.tokens, sequences.segments, sequences.counts, strict=True)
    return {
        (*tokens[segments == one],) for tokens, segments, counts in rows for one in {*segments[counts]}
    }


@pytest.mark.parametrize(("count", "num_held"), [(3, 0), (12, 0), (19, 0), (20, 0), (5, 2), (5, 3)])
def test_no_record_is_both_validated_and_tested_on_but_in_a_run_of_0_8(count, num_held, tmp_path):
    path, options = chats.write_lines(tmp_path / "a.jsonl", chats.questions(count)), {"context": 128}
    if num_held:
        options["eval_file"] = str(
            chats.write_lines(tmp_path / "b.jsonl", chats.questions(num_held, 50))
        )
    dataset = finetuning(tmp_path / "new", **options).data(path)
    sets = [
        *map(
            scored,
            (
                dataset.train.read(np.arange(dataset.train.num_sequences)),
                dataset.validation,
                dataset.test,
            ),
        )
    ]
    assert all(sets)
    assert sum(map(len, sets)) == len(set().union(*sets)) == count + num_held
    stored = finetuning(tmp_path / "old", reader=4, **options).data(path)
    assert (scored(stored.validation) == scored(stored.test)) == (count != 20)


def test_a_short_plain_text_has_a_validation_set_beside_its_test_set(tmp_path):
    (path := tmp_path / "a.txt").write_text(" ".join(map(str, range(1000, 1030))))
    dataset = finetuning(tmp_path, context=16).data(path)
    assert not np.array_equal(dataset.validation, dataset.test)


def test_equal_held_out_files_are_divided_and_a_copy_of_the_training_data_is_refused(tmp_path):
    (tmp_path / "data").mkdir()
    for name, start in (("train", 0), ("validation", 50), ("test", 50)):
        chats.write_lines(tmp_path / "data" / f"{name}.jsonl", chats.questions(20, start))
    dataset = finetuning(tmp_path / "a").data(tmp_path / "data")
    assert scored(dataset.validation).isdisjoint(scored(dataset.test))
    chats.write_lines(tmp_path / "data" / "test.jsonl", chats.questions(20))
    with pytest.raises(ValueError, match="is a copy of the training data"):
        finetuning(tmp_path / "b").data(tmp_path / "data")


def test_plain_text_is_held_out_from_all_over_but_at_its_end_in_runs_of_0_4(tmp_path):
    (path := tmp_path / "a.txt").write_text(" ".join(map(str, range(1000, 2000))))

    def held_out(**options):
        task = finetuning(tmp_path / str(len(options)), context=16, **options)
        dataset = task.data(path)
        rows = [
            *dataset.train.read(np.arange(dataset.train.num_sequences)),
            *dataset.validation,
            *dataset.test,
        ]
        assert len({*map(tuple, rows)}) == len(rows) == (dataset.about["tokens"] - 1) // 16
        return {
            re.search(r" 1(\d)", task.encoder.tokenizer.decode(row.tolist()))[1] for row in dataset.test
        }

    assert (len(held_out()), held_out(reader=2)) == (10, {"9"})


def test_an_export_has_the_tokens_the_template_and_the_stop_tokens_of_training(tmp_path):
    template = chats.TEMPLATES["dated"]
    task = finetuning(tmp_path / "model", "OLD", lora_rank=0, chat_template_text=template)
    folder, out = task.base.folder, tmp_path / "out"
    tokenizer, config = (
        json.loads((folder / f"tokenizer{one}.json").read_text()) for one in ("", "_config")
    )
    config |= {"chat_template": "OLD", "added_tokens_decoder": {"322": tokenizer["added_tokens"].pop()}}
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    (folder / "additional_chat_templates").mkdir()
    (folder / "additional_chat_templates/tool_use.jinja").write_text("OLD")
    out.mkdir()
    task.export(task.base.checkpoint.load(), out)
    assert json.loads((out / "generation_config.json").read_text())["eos_token_id"][-2:] == [321, 322]
    assert "<call>" in (out / "tokenizer.json").read_text()
    assert not any("OLD" in file.read_text() for file in out.rglob("*.j*"))


def test_an_end_token_that_lora_cannot_tell_from_another_is_found(tmp_path):
    task = finetuning(tmp_path)
    task.has_chats = True
    assert (generation.end_tokens(task.encoder), task.unlearnable()) == ([321], [])
    tensors = safetensors.numpy.load_file(tmp_path / "model.safetensors")
    tensors["model.embed_tokens.weight"][321] = tensors["model.embed_tokens.weight"][322]
    safetensors.numpy.save_file(tensors, tmp_path / "model.safetensors")
    assert task.unlearnable() == ["<end>"]
