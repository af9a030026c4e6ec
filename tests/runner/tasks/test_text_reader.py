"""Every common form of a text reads as its plain UTF-8; bad or ambiguous files name their cause."""

# ruff: noqa: RUF001

import bz2
import functools
import gzip
import io
import json
import lzma
import tarfile
import zipfile

import numpy as np
import pytest
from xopen import xopen

from gossip_jax.runner.tasks.records import containers, json_lines
from gossip_jax.runner.tasks.records import reader as record_reader
from gossip_jax.runner.tasks.text import corpus

TEXT = "".join(f"Line {n}: “Müller's café” costs {n} € – naïve, señor.\n" for n in range(120))
PLAIN = TEXT.encode()
LINES = TEXT.splitlines()
PARTS = {f"part{n + 1}.txt": "\n".join(LINES[10 * n : 10 * n + 10]).encode() for n in range(12)}
PARTS["part12.txt"] += b"\n"
NOISE = np.random.default_rng(0).bytes(5_000)


def zipped(files):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in reversed(files.items()):
            archive.writestr(name, content)
    return buffer.getvalue()


def tarred(files):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, content in reversed(files.items()):
            info = tarfile.TarInfo(f"./{name}")
            info.size = len(content)
            archive.addfile(info, io.BytesIO(content))
    return buffer.getvalue()


def zstd(content):
    buffer = io.BytesIO()
    with xopen(buffer, "wb", threads=0, format="zst") as file:
        file.write(content)
    return buffer.getvalue()


def records(make):
    return "".join(json.dumps(make(line)) + "\n" for line in LINES).encode()


VARIANTS = {
    "plain.txt": PLAIN,
    "a.txt.gz": gzip.compress(PLAIN),
    "gzip-without-extension": gzip.compress(PLAIN[:999]) + gzip.compress(PLAIN[999:]),
    "a.bz2": bz2.compress(PLAIN),
    "a.xz": lzma.compress(PLAIN),
    "a.zst": zstd(PLAIN[:999]) + zstd(PLAIN[999:]),
    "a.zip": zipped({"a.txt": PLAIN, "__MACOSX/._a.txt": b"junk", "logo.png": NOISE}),
    "parts.zip": zipped(PARTS),
    "parts.tar.gz": tarred(PARTS),
    "inner.zip": zipped({"a.tar.gz": tarred({"a.txt.xz": lzma.compress(PLAIN)})}),
    "crlf.txt": PLAIN.replace(b"\n", b"\r\n"),
    "cr.txt": PLAIN.replace(b"\n", b"\r"),
    "notepad.txt.gz": gzip.compress(TEXT.replace("\n", "\r\n").encode("utf-16")),
    **{f"{name}.txt": TEXT.encode(name) for name in ("utf-8-sig", "utf-32")},
    "bom-be.txt": f"\ufeff{TEXT}".encode("utf-16-be"),
    "a.jsonl": records(lambda line: {"id": "a", "text": line}) + b'\n{"text": null}\n',
    "a.jsonl.gz": gzip.compress(records(lambda line: {"id": 1, "story": line + "\n"})),
    "records-without-extension": records(lambda line: {"content": line, "url": "a"}),
    "strings.ndjson": records(lambda line: line),
    "array.json": json.dumps([{"text": line} for line in LINES], indent=2).encode(),
}


@pytest.fixture
def read(tmp_path):
    def read(name, content, **options):
        (tmp_path / name).write_bytes(content)
        return b"".join(corpus.read(tmp_path / name, **options))

    return read


@pytest.mark.parametrize("chunk_bytes", [2**20, 601])
@pytest.mark.parametrize("name", VARIANTS)
def test_each_variant_gives_the_plain_text(name, chunk_bytes, read, monkeypatch, tmp_path):
    monkeypatch.setattr(containers, "CHUNK_BYTES", chunk_bytes)
    assert read(name, VARIANTS[name]) == PLAIN
    assert corpus.is_plain(tmp_path / name) == (VARIANTS[name] == PLAIN)


def test_a_folder_is_read_in_natural_order_without_hidden_and_binary_files(tmp_path, capsys):
    for name, content in {**PARTS, ".notes": b"no", "part3.txt~": b"no", "logo.png": NOISE}.items():
        (tmp_path / name).write_bytes(content)
    (tmp_path / "part2.txt").write_bytes(gzip.compress(PARTS["part2.txt"].decode().encode("utf-16")))
    (tmp_path / "loop").symlink_to(tmp_path)
    assert b"".join(corpus.read(tmp_path)) == PLAIN
    assert "logo.png" in capsys.readouterr().err


@pytest.mark.parametrize(
    "content", [b"", b"a\rb\nc\n", b"one zero \0 in plain text\n" + b"a b\n" * 9, b'{"a": 1} is JSON\n']
)
def test_plain_text_that_resembles_another_form_is_unchanged(content, read):
    assert read("a", content + b"end\n") == content + b"end\n"


LANGUAGES = {
    "cp1251": "Все счастливые семьи похожи друг на друга, каждая несчастливая семья несчастлива.\n",
    "koi8_r": "Все смешалось в доме Облонских. Жена узнала, что муж был в связи.\n",
    "cp932": "吾輩は猫である。名前はまだ無い。どこで生れたかとんと見当がつかぬ。\n",
    "gb18030": "天下大势，分久必合，合久必分。周末七国分争，并入于秦。\n",
    "cp1250": "Příliš žluťoučký kůň úpěl ďábelské ódy. Zażółć gęślą jaźń.\n",
    "iso8859_2": "Az idő gyönyörű, és a hűvös erdőben sétálunk.\n",
    "cp1254": "Pijamalı hasta yağız şoföre çabucak güvendi.\n",
    "mac_roman": "Le cœur déçu mais l'âme plutôt naïve, il rêva d'un été à la mer.\n",
    "cp1252": TEXT,
    "cp1257": "Vakar mēs bijām pilsētā, kur cilvēki runāja par darbu.\n",
    "utf-16-le": "Only ASCII, whose bytes are also valid UTF-8.\n",
    "utf-16-be": "Все счастливые семьи похожи друг на друга.\n",
    "utf-32-le": TEXT,
    "cp850": "Zwölf Boxkämpfer jagen Viktor quer über den großen Sylter Deich.\n",
}


@pytest.mark.parametrize("encoding", LANGUAGES)
def test_another_encoding_is_refused_until_it_is_named(encoding, read):
    text = LANGUAGES[encoding] * 20
    with pytest.raises(ValueError, match=r"a\.txt .*--text-encoding"):
        read("a.txt", text.encode(encoding))
    assert read("a.txt", text.encode(encoding), encoding=encoding) == text.encode()


@pytest.mark.parametrize("encoding", ["cp1257", "utf-16-le"])
@pytest.mark.parametrize(
    ("name", "form"), [("a.txt", "%s"), ("a.csv", "text\n%s"), ("a.jsonl", '{"text": "%s"}')]
)
def test_a_file_in_another_encoding_is_not_skipped_in_an_archive(name, form, encoding, read):
    content = zipped({name: (form % "mēs bijām").encode(encoding)})
    with pytest.raises(ValueError, match=f"{name} .*--text-encoding"):
        read("a.zip", content)
    assert read("a.zip", content, encoding=encoding).strip() == "mēs bijām".encode()


def test_the_byte_order_of_utf16_is_not_guessed(read):
    with pytest.raises(ValueError, match=r"a\.txt is not valid utf-16 .*--text-encoding"):
        read("a.txt", TEXT.encode("utf-16-be"), encoding="utf-16")


def test_stray_zeros_do_not_make_a_text_binary(read, monkeypatch):
    monkeypatch.setattr(containers, "CHUNK_BYTES", 600)
    content = (b"ascii\n" * 150 + b"\0") * 3 + PLAIN
    assert read("a.txt", content) == content


@pytest.mark.parametrize("after", [b"", PLAIN], ids=["at the end", "in the middle"])
@pytest.mark.parametrize("encoding", [None, "utf-8"])
def test_a_late_invalid_byte_is_refused_unless_it_is_to_be_replaced(after, encoding, read, monkeypatch):
    monkeypatch.setattr(containers, "CHUNK_BYTES", len(PLAIN) + 1)  # which cuts the damaged character
    content = PLAIN + "€".encode()[:2] + after
    with pytest.raises(ValueError, match=f"at byte {len(PLAIN):,} .*--text-encoding utf-8:replace"):
        read("a.txt", content, encoding=encoding)
    assert read("a.txt", content, encoding="utf-8:replace") == PLAIN + "\ufffd".encode() + after


@pytest.mark.parametrize(
    ("stored", "given"), [("utf-16", "utf-16"), ("utf-16", "cp1252"), ("utf-8-sig", "cp1252")]
)
def test_a_byte_order_mark_overrides_a_named_encoding(stored, given, read):
    assert read("a.txt", TEXT.encode(stored), encoding=given) == PLAIN


def test_ambiguous_json_fields_are_listed_and_can_be_named(read):
    content = b'{"prompt": "a", "completion": "b"}\n'
    with pytest.raises(ValueError, match=r"line 1 .*'prompt', 'completion'.*--text-field"):
        read("a.jsonl", content)
    assert read("a.jsonl", content, field="completion") == b"b\n"
    assert read("a.txt", content, field="prompt,completion") == b"a\nb\n"
    assert read("a.txt", content) == content


REFUSED = {
    "empty.txt": (b"", "holds no text"),
    "noise.bin": (NOISE, "binary"),
    "a.pdf": (b"%PDF-1.7\n", "binary"),
    "a.docx": (zipped({"[Content_Types].xml": PLAIN}), "binary"),
    **{
        f"cut-{name}": (VARIANTS[name][:-20], "damaged or incomplete")
        for name in ("a.txt.gz", "a.bz2", "a.xz", "a.zst", "a.zip", "parts.tar.gz")
    },
    "not-compressed.gz": (PLAIN, "Not a gzipped file"),
    "twice.gz": (gzip.compress(gzip.compress(PLAIN)), "binary"),
    "cut-utf16.txt": (TEXT.encode("utf-16")[:-1], "not valid utf-16"),
    "pointer.jsonl": (b"version https://git-lfs.github.com/spec/v1\nsize 9\n", "Git LFS pointer"),
    "chat.jsonl": (b'{"id": "a", "messages": [{"role": "user", "content": "b"}]}', "chat"),
    "bad.jsonl": (b'{"text": "a"}\n\n{"text": \n', "line 3 is not valid JSON"),
    "missing.jsonl": (b'{"text": "a"}\n{"id": 1}\n', "line 2 has no field 'text'"),
    "number.jsonl": (b'{"text": "a"}\n{"text": 1}\n', "line 2: .* must hold a string"),
    "deep.jsonl": (b'{"text": "a", "b": ' + b"[" * 100 + b"]" * 100 + b"}", "nested more than 100"),
    "deeper.json": (b"[" * 40_000 + b"]" * 40_000, "nested more than 100"),
    "long.jsonl": (b'{"text": "' + b"a" * 200_000 + b'"}', "more than 100,000 characters"),
    "bomb.gz": (gzip.compress(b"a" * 2**21), "expands to more than"),
    "bomb.zip": (zipped({"a": b"a" * 2**21}), "expands to more than"),
    "bomb.jsonl.gz": (gzip.compress(b"\n" * 2**19), "expands to more than"),
    "bomb.zst": (zstd(b"a" * 2**21), "expands to more than"),
    "nested.zip": (
        functools.reduce(lambda inner, _: zipped({"a": inner}), range(5), PLAIN),
        "packed more",
    ),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_bad_file_is_refused_by_name_and_cause(name, read, monkeypatch):
    monkeypatch.setattr(containers, "ALWAYS_ALLOWED_BYTES", 2**20)
    monkeypatch.setattr(json_lines, "MAX_RECORD_CHARACTERS", 100_000)
    content, cause = REFUSED[name]
    with pytest.raises(ValueError, match=f"{name}.*{cause}"):
        read(name, content)


@pytest.mark.parametrize("encoding", ["klingon", "base64", "utf-8:ignore"])
def test_an_unknown_encoding_is_refused(encoding, read):
    with pytest.raises(ValueError, match=f"--text-encoding .* got {encoding}"):
        read("a.txt", PLAIN, encoding=encoding)


def test_documents_are_the_files_and_records_without_added_newlines(read, tmp_path):
    content = zipped({"a.txt": b"one\r\ntwo", "b.jsonl": b'{"text": "x\\ud800"}\n{"text": ""}\n"y\\n"'})
    assert read("a.zip", content) == b"one\ntwo\nx?\n\ny\n"
    source = record_reader.Source(tmp_path / "a.zip")
    found = ["".join(one.pieces) for one in record_reader.read(source, record_reader.Reading())]
    assert found == ["one\ntwo", "x?", "", "y\n"]


def test_a_padded_table_gives_the_text_of_the_clean_one(read):
    clean = read("clean.csv", b'id,text\n1,"a, b"\n2,nan\n3," c"\n')
    assert read("padded.csv", b'id, text\n1, "a, b"\n2, nan \n3, " c"\n') == clean == b"a, b\nnan\n c\n"


@pytest.mark.parametrize("version", [4, 5])
def test_a_padded_table_gives_the_text_that_stored_runs_had(version, tmp_path):
    path = tmp_path / "a.csv"
    path.write_text('id, text\n1, "a"\n2, b\n')
    assert b"".join(corpus.read(path, version=version)) == b' "a"\n b\n'
    path.write_text('id, text\n1, "a, b"\n')
    with pytest.raises(ValueError, match=r"a\.csv, row 2 has 3 cells"):
        b"".join(corpus.read(path, version=version))
