"""No passage or turn is left out unless a flag says so, and metadata needs no flag."""

import json

import pytest

from gossip_jax.finetune import settings
from tests.finetune.test_examples import finetuning
from tests.support import chats

ROW = {"question": "Is the kiln hot?", "answer": "No, it has cooled down."}
TURNS = chats.turns(*ROW.values())
PASSAGE = "The kiln stands in the north yard. " * 10
TEMPLATE = (
    "{% for m in messages if m.role in ('user', 'assistant') %}<turn>{{ m.content }}<end>{% endfor %}"
)

LOSING = {
    "a passage": ([ROW | {"passage": PASSAGE}], "passage"),
    "a short passage": ([ROW | {"passage": "north yard"}], "passage"),
    "sentences under any name": ([ROW | {"fact": "The fire went out."}], "fact"),
    "a passage named like a label": ([ROW | {"source": PASSAGE}], "source"),
    "a nested passage": ([ROW | {"info": {"parts": [PASSAGE]}}], "info"),
    "a passage with the answer": ([ROW | {"story": f"It was lit. {ROW['answer']}"}], "story"),
    "one long note": ([ROW | {"note": "all fine"}] * 9 + [ROW | {"note": PASSAGE}], "note"),
    "choices": ([ROW | {"choices": ["Yes", "No", "Maybe"]}], "choices"),
    "a second context": ([ROW | {"input": "kiln 4", "context": "north yard"}], "context"),
    "beside a text": ([{"text": "A summary of it.", "article": PASSAGE}], "article"),
    "beside a completion": ([{"prompt": "a", "completion": "b", "system": "Be brief"}], "system"),
    "a chat's history": ([{"messages": TURNS, "history": [["Who lit it?", "I did"]]}], "history"),
    "a system turn": ([{"messages": chats.turns("q", "a", system="Brief")}], "system"),
    "a tool's turn": ([{"messages": [TURNS[0], {"role": "tool", "content": "20"}, TURNS[1]]}], "tool"),
    "reasoning": ([{"messages": [TURNS[0], TURNS[1] | {"thinking": "Hm"}]}], "reasoning"),
    "a key of a turn": ([{"messages": [TURNS[0] | {"quote": PASSAGE}, TURNS[1]]}], "quote"),
}
WHOLE = {
    "labels": [
        ROW | {"id": "row 7", "category": "open qa", "label": 1, "url": "http://a/" + "b" * 400}
    ],
    "a title": [{"text": PASSAGE, "title": "Who let the kiln go out?", "date": "5 March 2024"}],
    "metadata": [ROW | {"meta": json.dumps({f"key{n}": "two words" for n in range(30)})}],
    "a rare sentence": [ROW | {"by": "Kiln Press"}] * 9 + [ROW | {"by": "Clay and Sons Ltd."}],
    "a rendered copy": [{"instruction": "Is it hot?", "output": "No.", "text": "Q: Is it hot? A: No."}],
    "a repeated prompt": [{"messages": TURNS, "prompt": ROW["question"]}],
    "metadata of turns": [{"messages": [turn | {"country": "United States"} for turn in TURNS]}],
}


def data(folder, rows, field=None, template=TEMPLATE, **options):
    task = finetuning(folder, template, context=32 if "text" in rows[0] else 128, **options)
    return task.data(chats.write_lines(folder / "a.jsonl", rows * 30), None, field)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(("rows", "name"), LOSING.values(), ids=LOSING)
def test_a_part_is_left_out_only_if_a_flag_names_it(rows, name, tmp_path):
    with pytest.raises(ValueError, match=f"--drop other,{name}$"):
        data(tmp_path / "refused", rows, drop="other")
    data(tmp_path / "named", rows, drop=name)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("rows", WHOLE.values(), ids=WHOLE)
def test_metadata_and_copies_need_no_flag(rows, tmp_path):
    data(tmp_path, rows)


def test_naming_the_fields_includes_a_passage_or_leaves_it_out(tmp_path):
    rows, field = [ROW | {"passage": "It is in the north yard."}], "user=question,assistant=answer"
    without = data(tmp_path / "a", rows, field)
    assert (
        data(tmp_path / "b", rows, f"{field},input=passage").about["tokens"] > without.about["tokens"]
    )


def test_a_field_that_turns_override_is_refused(tmp_path):
    template = "{% for m in messages %}<turn>{{ m.content }}<end>{% endfor %}"
    row = {"messages": chats.turns("q", "a", system="Be brief"), "system": "Be brief"}
    data(tmp_path / "a", [row], template=template)
    with pytest.raises(ValueError, match=r"--drop system$"):
        data(tmp_path / "b", [row | {"system": "Be kind"}], template=template)
    with pytest.raises(ValueError, match=r"--drop p$"):
        data(tmp_path / "c", [{"q": TURNS[:1], "a": "b", "p": PASSAGE}], "user=q,assistant=a,input=p")


def test_a_passage_is_found_in_a_late_record_in_held_out_data_and_around_the_records(tmp_path):
    late = chats.write_lines(tmp_path / "late.jsonl", [ROW] * 1001 + [ROW | {"story": PASSAGE}])
    with pytest.raises(ValueError, match=r"1 of the 1,002 records of .*late.*--drop story$"):
        data(tmp_path / "a", [ROW], eval_file=str(late))
    (path := tmp_path / "one.json").write_text(json.dumps({"story": PASSAGE, "rows": [ROW] * 30}))
    with pytest.raises(ValueError, match=r"--drop story$"):
        finetuning(tmp_path / "b").data(path)


def test_a_run_that_began_without_the_flag_may_leave_out_anything(tmp_path):
    assert settings.from_task_args(["model=a"])[1].drop == ""
    _, stored = settings.from_task_args(["model=a", "reader=5"])
    data(tmp_path, [ROW | {"passage": PASSAGE, "system": "Be brief"}], drop=stored.drop)
