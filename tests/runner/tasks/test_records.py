"""The same records give the same result in every container, and only training data is read."""

import csv
import functools
import gzip
import http.server
import io
import json
import threading
import urllib.parse
import zipfile
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest
from huggingface_hub import constants

from gossip_jax.runner.tasks.records import delimited, hub, json_lines, layout, reader
from gossip_jax.runner.tasks.records.formats import Completion, Document
from gossip_jax.runner.tasks.text import corpus
from tests.support import chats

TEXTS = [f'Ferry {n}, the "Héron"; late.\nIt left | at {n}.' for n in range(60)]
ROWS = [{"id": n, "text": text, "status": "unchecked"} for n, text in enumerate(TEXTS)]


def as_lines(rows):
    return "".join(json.dumps(row) + "\n" for row in rows).encode()


def as_csv(rows, delimiter=",", above=(), gap=None, end="\n"):
    keys, stream = list(dict.fromkeys(key for row in rows for key in row)), io.StringIO()
    writer = csv.writer(stream, delimiter=delimiter, lineterminator=end)
    writer.writerows([*above, keys])
    for row in rows:
        cells = [row.get(key, "") for key in keys]
        writer.writerow([json.dumps(cell) if isinstance(cell, list) else cell for cell in cells])
        writer.writerows([] if gap is None else [gap])
    return stream.getvalue().encode()


def as_table(rows, write):
    table, sink = pa.Table.from_struct_array(pa.array(rows)), io.BytesIO()
    with write(sink, table.schema) as writer:
        writer.write_table(table, 25)
    return sink.getvalue()


def as_parquet(rows):
    return as_table(rows, pyarrow.parquet.ParquetWriter)


def zipped(files):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return buffer.getvalue()


CONTAINERS = {
    "a.json": lambda rows: json.dumps(rows, indent=1).encode(),
    "a.parquet": as_parquet,
    "parquet-without-extension": as_parquet,
    "a.parquet.gz": lambda rows: gzip.compress(as_parquet(rows)),
    "stream.arrow": lambda rows: as_table(rows, pa.ipc.new_stream),
    "file.arrow": lambda rows: as_table(rows, pa.ipc.new_file),
    "a.zip": lambda rows: zipped({"README.md": "A card.", "train.csv": as_csv(rows), "test.csv": "x"}),
    "a.csv": as_csv,
    "a.tsv": lambda rows: as_csv(rows, "\t"),
    "semicolons.csv": lambda rows: as_csv(rows, ";"),
    "excel.CSV": lambda rows: b"\xef\xbb\xbf" + as_csv(rows, ";", [["sep=", ""]], end="\r\n"),
    "utf-16.csv.gz": lambda rows: gzip.compress(as_csv(rows).decode().encode("utf-16")),
    "blank-rows.csv": lambda rows: as_csv(rows, above=[[]], gap=[]),
    "empty-cells.csv": lambda rows: as_csv(rows, gap=["", ""]),
    "title.csv": lambda rows: as_csv(rows, ";", [["Ferries, 2024"], []]),
    "padded-title.csv": lambda rows: as_csv(rows, above=[["Ferries", "", ""]]),
    "joined.csv": lambda rows: as_csv(rows[:3]) + as_csv(rows[3:]).rstrip(b"\n"),
}
DATA = {
    "text": ROWS,
    "one column": [{"text": text} for text in TEXTS],
    "only prose": [{"no": n, "story": text} for n, text in enumerate(TEXTS)],
    "chats": [chats.TOOL_USE, chats.TALK, chats.THOUGHT] * 2,
    "alpaca": [
        {"instruction": text, "input": "a" * (n % 2), "output": n} for n, text in enumerate(TEXTS)
    ],
    "completions": [{"prompt": text, "completion": " NA "} for text in TEXTS],
}


def content(path, **options):
    """The records without their places."""
    found = reader.read(reader.Source(path, **options), reader.Reading())
    return [
        "".join(one.pieces) if isinstance(one, Document) else one._replace(place="") for one in found
    ]


@pytest.fixture
def read(tmp_path):
    def read(name, data, **options):
        (tmp_path / name).write_bytes(data if isinstance(data, bytes) else as_lines(data))
        return content(tmp_path / name, **options)

    return read


@pytest.mark.slow_but_one
@pytest.mark.parametrize("kind", DATA)
@pytest.mark.parametrize("name", CONTAINERS)
def test_every_container_gives_the_records_of_json_lines(read, name, kind):
    expected = read("clean.jsonl", DATA[kind])
    assert len(expected) == len(DATA[kind])
    assert read(name, CONTAINERS[name](DATA[kind])) == expected


def test_the_byte_level_task_reads_the_text_column_of_a_table(tmp_path, monkeypatch):
    monkeypatch.setattr(corpus, "MAX_WHOLE_BYTES", 100)  # a long plain file is read in place
    expected = "".join(text + "\n" for text in TEXTS).encode()
    for name in ("a.csv", "a.parquet"):
        (tmp_path / name).write_bytes(CONTAINERS[name](ROWS))
        assert corpus.from_path(tmp_path / name).size == len(expected)


def test_tables_without_quotes_keep_their_quotation_marks_and_commas(read):
    assert read("a.tsv", b'id\ttext\n1\t"Hi" he said\n2\t"open\n') == ['"Hi" he said', '"open']
    assert read("a.csv", b"text\none, two\nthree; four\n") == ["one, two", "three; four"]


def test_a_cell_may_be_longer_than_the_csv_module_allows_by_default(read):
    texts = [*TEXTS, "long\n" * 30_000, *TEXTS]
    assert read("a.csv", as_csv([{"id": 1, "text": text} for text in texts])) == texts


QUESTION = chats.turns("q", "a", system="s")
SHAREGPT = [{"from": "human", "value": "q"}, {"from": "gpt", "value": "a"}]


@pytest.mark.parametrize(
    ("record", "field"),
    [
        ({"id": "row-1", "text": "rendered", "messages": QUESTION}, None),
        ({"id": "row-1", "system": "s", "conversations": SHAREGPT}, None),
        ({"dialog": repr(QUESTION)}, None),
        (
            {
                "messages": [
                    one | {"content": [{"type": "text", "text": one["content"]}]} for one in QUESTION
                ]
            },
            None,
        ),
        ({"instruction": "q", "input": "", "output": "a", "system": "s", "text": "rendered"}, None),
        ({"Question": "q", "Response": "a", "system_prompt": "s"}, None),
        ({"prompt": QUESTION[:2], "completion": QUESTION[2:]}, None),
        ({"chosen": QUESTION, "rejected": SHAREGPT}, "chosen"),
        ({"problem": "q", "solution": "a", "rule": "s"}, "user=problem,assistant=solution,system=rule"),
    ],
)
def test_each_form_of_a_chat_gives_the_same_turns(read, record, field):
    assert [chat.messages for chat in read("a.jsonl", [record], field=field)] == [QUESTION]


def test_alpacas_input_and_history_and_sharegpts_calls_become_turns(read):
    (chat,) = read(
        "a.jsonl", [{"instruction": "q", "input": "i", "output": "a", "history": [["x", "y"]]}]
    )
    assert chat.messages == chats.turns("x", "y", "q\n\ni", "a")
    spoken = {
        "human": "Tide?",
        "function_call": json.dumps(chats.CALL["function"]),
        "observation": "low",
        "gpt": "It is low.",
    }
    turns = [{"from": who, "value": text} for who, text in spoken.items()]
    record = {"conversations": turns, "tools": json.dumps(chats.TOOLS)}
    assert read("a.jsonl", [record]) == read("b.jsonl", [chats.TOOL_USE])


def test_the_format_is_decided_from_many_records(read):
    rows = [{"id": "a", "prompt": None, "completion": None}] * 50 + [{"prompt": "p", "completion": "c"}]
    assert read("a.jsonl", rows) == [Completion("", "p", "c")]


def test_an_optional_field_counts_in_any_record(read):
    rows = [{"conversations": SHAREGPT}] * 1001 + [{"conversations": SHAREGPT, "system": "s"}]
    assert read("a.jsonl", rows)[-1].messages == QUESTION


def test_a_value_that_resembles_a_column_is_no_header(read):
    assert read("a.csv", b"label,story\nquestion,Is it late?\n") == ["Is it late?"]


REFUSED = {
    "ids.jsonl": ([{"id": "a", "lines": ["x", "y"]}], "line 1 has the fields 'id', 'lines'"),
    "nested.jsonl": ([{"topic": "a", "dialog": [{"who": "x", "says": "hello"}]}], "'topic', 'dialog'"),
    "pairs.jsonl": ([{"chosen": QUESTION, "rejected": QUESTION}], "'chosen', 'rejected'.*--text-field"),
    "rivals.jsonl": (
        [{"instruction": "a", "question": "b", "answer": "c"}],
        "'instruction', 'question'",
    ),
    "mixed.jsonl": ([{"messages": QUESTION}, {"text": "a"}], "line 2 has no field 'messages'"),
    "role.jsonl": ([{"messages": [{"role": "bob", "content": "a"}]}], "line 1, turn 1 .* role 'bob'"),
    "image.jsonl": ([{"messages": [{"role": "user", "content": [{"type": "image"}]}]}], "must be text"),
    "fields.csv": (b"title,story\na b,c d\n", "row 2 has the fields 'title', 'story'"),
    "headless.csv": (b"The ferry is late.\nIt left.\n", "has no header"),
    "twice.csv": (b"text,text\na,b\n", "two columns are named 'text'"),
    "uneven.csv": (b"Title\nid,text\n1,a\n\n2,b,c\n3,d\n", "row 5 has 3 cells"),
    "cut.csv": (b'id,text\n1,a\n2,"b\n', "row 3 is damaged"),
    "cut-first.csv": (b'text,id\na,1\n"b\n', "row 3 is damaged"),
    "long.csv": (b"id,text\n1,a\n2," + b"b" * 20_000 + b"\n", "row 3 has more than 4,096"),
    "long.parquet": (as_parquet([{"text": "a"}, {"text": "b" * 5000}]), "record 2 has more than 4,096"),
    "cut.parquet": (as_parquet(ROWS)[:-50], "damaged or incomplete from record 1"),
    "cut.arrow": (as_table(ROWS, pa.ipc.new_stream)[:-100], "damaged or incomplete from record 51"),
    "pointer.parquet": (b"version https://git-lfs.github.com/spec/v1\n", "Git LFS pointer"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_bad_records_are_refused_in_one_line_with_file_and_place(read, name, monkeypatch, request):
    request.addfinalizer(functools.partial(csv.field_size_limit, csv.field_size_limit()))
    monkeypatch.setattr(json_lines, "MAX_RECORD_CHARACTERS", 4096)
    data, cause = REFUSED[name]
    with pytest.raises(ValueError, match=rf"\A.*{name}.*{cause}.*\Z"):
        read(name, data)


def test_a_binary_file_is_no_text_in_any_encoding(read):
    with pytest.raises(ValueError, match="binary"):
        read("a.dat", bytes(range(256)) * 9, encoding="latin-1")


@pytest.mark.parametrize(
    "expected",
    [
        {
            "data/train-00000-of-00001.parquet": "train",
            "data/test-0.parquet": "test",
            "README.md": None,
            "notes.txt": None,
        },
        {
            "train/data-0.arrow": "train",
            "validation/data-0.arrow": "validation",
            "train/state.json": None,
            "train/cache-1f.arrow": None,
            "dataset_dict.json": None,
        },
        {"a.jsonl.gz": "train", "dev.csv": "validation", "load.py": None, "LICENSE.txt": None},
        {f"{n}.md": "train" for n in range(5)} | {"table.csv": "train"},
        {"train/a-test.txt": "train", "test/a-train.txt": "test"},
        {"wiki.train.raw": "train", "wiki.valid.raw": "validation", "wiki.test.raw": "test"},
        {"the-train.txt": "train", "contest.txt": "train", "a.md": "train", "weights.npz": None},
        {"the-test.txt": "train", "valid.txt": "validation", "train.py": "train", "test_a.py": "train"},
    ],
)
def test_files_are_assigned_to_splits_by_name(expected):
    assert layout.splits([*expected]) == {name: split for name, split in expected.items() if split}


CARD = """---
configs:
- config_name: short
  default: true
  data_files:
  - {split: train, path: short/a*}
  - {split: validation, path: [short/b*]}
- {config_name: long, data_files: long/*}
---
This card describes the rows.
"""
REPOSITORY = {
    "README.md": CARD.encode(),
    "short/a.parquet": as_parquet(ROWS[:40]),
    "short/b.parquet": as_parquet(ROWS[40:]),
    "long/train.jsonl": as_lines(ROWS),
}


def test_a_card_selects_the_configuration_and_its_splits(tmp_path):
    for name, data in REPOSITORY.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(data)
    assert content(tmp_path) == TEXTS[:40]
    assert content(tmp_path, split="validation") == TEXTS[40:]
    (tmp_path / "README.md").write_text(CARD.replace("  default: true\n", ""))
    with pytest.raises(ValueError, match=r"2 configurations \(short/a\*, long/\*\)"):
        content(tmp_path)


SPLITS = "{config_name: a, data_files: [%s]}" % ", ".join(  # noqa: UP031
    f"{{split: {name}, path: 'a/{number}*'}}"
    for number, name in enumerate(["train_sft", "test_sft", "train_gen", "test_gen"])
)


@pytest.mark.parametrize(
    ("configs", "folder", "chosen", "train", "test"),
    [
        ("{config_name: a, data_files: '*.jsonl'}", "", "", "top", ""),
        ("{config_name: a, data_files: '**/[0t]*'}", "", "", "a/0 b/test b/train top", ""),
        ("{config_name: b, data_dir: b, default: true}, " + SPLITS, "", "", "b/train", "b/test"),
        (SPLITS, "", "train_gen", "a/2", "a/3"),
        ("{config_name: b, data_dir: b}, " + SPLITS, "a", "train_sft", "0", "1"),
        (SPLITS, "", "*", "a/0", "a/1"),
        ("{config_name: a, data_files: [{split: test, path: top*}]}", "", "*", "", "top"),
        ("", "", "top", "top", "b/test"),
    ],
)
def test_a_card_and_a_named_split_select_files(tmp_path, configs, folder, chosen, train, test):
    (tmp_path / "README.md").write_text(f"---\nconfigs: [{configs}]\n---\n")
    paths = [f"{name}.jsonl" for name in ("a/0", "a/1", "a/2", "a/3", "b/test", "b/train", "top")]
    names = [path.removeprefix(f"{folder}/") for path in paths if path.startswith(folder)]
    expected = {
        f"{one}.jsonl": use for use, of in (("train", train), ("test", test)) for one in of.split()
    }
    assert layout.card_splits(tmp_path / folder, names, chosen) == expected
    if chosen.startswith("train_"):
        with pytest.raises(ValueError, match="--split; the dataset has train_sft"):
            layout.card_splits(tmp_path / folder, names, "")


@pytest.mark.parametrize(
    "rows",
    [
        [{"text": "a", "comments": [{"text": "a long remark"}] * 2}],
        [{"text": "Q? A.", "response": "A."}] * 3 + [{"text": "Q?", "response": "A."}],
        [{"text": "a"}, {"text": '[{"from": "Paris", "to": "Rome"}]'}],
    ],
)
def test_a_text_that_resembles_another_format_stays_text(rows, tmp_path):
    assert content(chats.write_lines(tmp_path / "a.json", rows)) == [row["text"] for row in rows]


def test_text_and_chats_in_one_folder_are_refused(tmp_path):
    chats.write_lines(tmp_path / "a.jsonl", ROWS)
    chats.write_lines(tmp_path / "b.jsonl", [chats.TALK])
    with pytest.raises(ValueError, match=r"a\.jsonl holds plain text and .*b\.jsonl"):
        content(tmp_path)


class Hub(http.server.BaseHTTPRequestHandler):
    """A mock of the Hub that has one dataset, owner/ferries."""

    commit = "a" * 40

    def do_GET(self):
        path = urllib.parse.unquote(urllib.parse.urlsplit(self.path).path)
        name = path.partition(f"/datasets/owner/ferries/resolve/{self.commit}/")[2]
        if path.startswith("/api/datasets/owner/ferries/tree/"):
            files = [
                {"type": "file", "path": name, "size": len(data), "oid": f"{number:040}"}
                for number, (name, data) in enumerate(REPOSITORY.items())
            ]
            self.answer(200, json.dumps(files).encode())
        elif path.startswith("/api/datasets/owner/ferries"):
            siblings = [{"rfilename": name} for name in REPOSITORY]
            self.answer(
                200,
                json.dumps({"id": "owner/ferries", "sha": self.commit, "siblings": siblings}).encode(),
            )
        elif name in REPOSITORY:
            etag = f'"{[*REPOSITORY].index(name):040}"'
            self.answer(200, REPOSITORY[name], {"ETag": etag, "X-Repo-Commit": self.commit})
        else:
            self.answer(404, b"", {"X-Error-Code": "RepoNotFound"})

    def do_HEAD(self):
        self.do_GET()

    def answer(self, status, body, headers=None):
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")


@pytest.fixture
def mock_hub(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        endpoint = f"http://127.0.0.1:{server.server_port}"
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, endpoint)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", endpoint)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        yield
        server.shutdown()


@pytest.mark.usefixtures("mock_hub")
def test_a_dataset_is_downloaded_by_name_without_its_other_configurations(monkeypatch, capsys):
    folder = hub.locate(Path("owner/ferries"))
    assert "downloading 2 file(s) of owner/ferries: " in "".join(capsys.readouterr())
    assert hub.is_pinned_as(f"a/b@{Hub.commit}/c", "a/b@main/c")
    assert hub.pinned(Path("owner/ferries/long")) == Path(f"owner/ferries@{Hub.commit}/long")
    assert content(folder) == TEXTS[:40]
    assert not (folder / "long").exists()
    assert content(hub.locate(Path(f"hf://datasets/owner/ferries@{Hub.commit}/long"))) == TEXTS
    with pytest.raises(ValueError, match="dataset owner/absent is not a folder and was not found"):
        hub.locate(Path("owner/absent"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert hub.locate(Path("owner/ferries")) == folder


def test_a_mistyped_local_path_is_not_looked_up(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    for path in ("data/absent", "absent/train.jsonl", "absent", "/owner/name", "../name"):
        assert not hub.parsed_name(Path(path))


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("question, answer\nHot?, Cold.\n", "Cold."),
        ("Kilns\n\nquestion ; answer\nHot?     ;  No, cold. ", "No, cold."),
        ('"question", "answer"\n"Hot?", " No, ""cold"", \n  it is" \n', ' No, "cold", \n  it is'),
        ('question, answer\nHot?, 5" of ice\nquestion, answer\n', '5" of ice'),
        ("question,answer\nHot?,  indented\n", "  indented"),
        ("id, question,answer\n1,Hot?,  indented\n", "  indented"),
    ],
)
def test_spaces_around_cells_are_dropped_if_the_header_has_them_too(text, answer):
    ((_, row),) = delimited.records(iter([text]), "typed.csv", ["question", "answer"])
    assert (row["question"], row["answer"]) == ("Hot?", answer)
