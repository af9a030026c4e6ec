"""The text task: its windows, its sources, causality, and the metrics that it reports."""

import gzip
import hashlib
import json
import math
import os
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax._base import keys
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.config.stored import to_stored
from gossip_jax.runner.run import frontend
from gossip_jax.runner.storage.migrations.settings import from_stored
from gossip_jax.runner.tasks.records import containers, decoding
from gossip_jax.runner.tasks.text import corpus, language
from gossip_jax.runner.tasks.text import language as text
from gossip_jax.runner.tasks.text.transformer import Transformer
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.util import cache, memory
from tests.support.prepared import write_tfds
from tests.support.skips import import_if_built
from tests.support.trainer import set_up

LETTERS = b"abcdefghijklmnopqrstuvwxyz" * 2_000
ALPHABET = corpus.from_bytes("alphabet", LETTERS)


@pytest.fixture(autouse=True)
def promotion():
    """flax's attention and optax's Adam mix types."""
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        yield


@pytest.fixture
def file(tmp_path) -> Path:
    """A text whose next byte is always predictable."""
    path = tmp_path / "alphabet.txt"
    path.write_bytes(LETTERS)
    return path


def test_windows_are_distinct_pieces_of_the_text():
    content = np.random.default_rng(0).integers(0, 256, 60_000, dtype=np.uint8).tobytes()
    found = language.to_dataset(corpus.from_bytes("noise", content), 10**9, context=16)
    sets = (found.train, found.validation, found.test)
    begins = [content.index(window.tobytes()) for of in sets for window in of.text]
    assert len(begins) == len(set(begins))
    assert all(begin % 16 == 0 for begin in begins)
    assert found.train.text.shape[1] == 17
    assert len(found.train.text) % 240 == 0
    assert len(found.train.text) > 0.8 * len(content) / 16
    parts = np.array([begin * 10 // 60_000 for begin in begins])
    of = np.concatenate([one.part for one in sets])
    assert (of == parts).mean() > 0.98  # blocks do not reach to the last byte


@pytest.mark.parametrize(("size", "share"), [(12_000, 0.85), (300_000, 0.89), (6_000_000, 0.95)])
def test_a_users_text_is_used_whole(size, share, tmp_path):
    (tmp_path / "a.txt").write_bytes(b"abcdefghi\n" * (size // 10))
    found = resolve(Config(dataset="text", text_file=tmp_path / "a.txt", context=16)).load()
    assert len(found.train.text) * 16 > share * size


@pytest.mark.parametrize("names", [("validation", "test"), ("test",)])
def test_a_texts_own_held_out_files_are_scored_but_not_in_a_run_of_0_8(names, tmp_path):
    (tmp_path / "train.txt").write_bytes(LETTERS)
    for name in names:
        (tmp_path / f"{name}.txt").write_text(" ".join(f"{name[0].upper()}{n}" for n in range(999)))
    found = load(tmp_path)
    assert all(b"T" in bytes(row) for row in found.test.text)
    assert all(names[0][0].upper().encode() in bytes(row) for row in found.validation.text)
    assert {*map(bytes, found.test.text)}.isdisjoint(map(bytes, found.validation.text))
    (tmp_path / "test.txt").write_text("other " * 999)
    assert load(tmp_path).about["sha256"] != found.about["sha256"]
    assert load(tmp_path, reader=4).about["sha256"] == ALPHABET.sha256


@pytest.mark.parametrize("name", ["a.txt", "a.gz"])
def test_a_text_that_does_not_fit_is_refused_before_its_end(name, tmp_path, monkeypatch):
    content = NUMBERED * 9
    (tmp_path / name).write_bytes(gzip.compress(content, 1)[:-9] if name == "a.gz" else content)
    monkeypatch.setattr(memory, "host_limit", lambda: 10**6)
    with pytest.raises(ValueError, match=r"fit in memory; --text-bytes \d+ trains"):
        resolve(Config(dataset="text", text_file=tmp_path / name)).load()


def test_a_part_of_a_text_is_spread_over_all_of_it():
    found = language.to_dataset(ALPHABET, 26_000, context=16)
    assert set(found.train.part) == set(range(10))
    assert len(found.train.text) * 16 < 26_000


def test_the_data_is_identified_by_its_hash():
    found = language.to_dataset(ALPHABET, 10**9, context=16).about
    expected = hashlib.sha256(LETTERS).hexdigest()
    assert found == {"text": "alphabet", "bytes": 52_000, "sha256": expected}


def test_the_standard_library_is_available_as_a_text():
    found = corpus.standard_library()
    assert f"Python {sys.version_info.major}.{sys.version_info.minor}" in found.name
    assert Path(json.__file__).parents[1].joinpath("abc.py").read_bytes() in whole(found)


def whole(text: corpus.Corpus) -> bytes:
    return text.pieces(np.array([0]), text.size).tobytes()


def test_shakespeare_is_read_from_its_prepared_dataset(tmp_path):
    tfds = import_if_built("tensorflow_datasets")
    with pytest.raises(ValueError, match=r"tiny_shakespeare is not prepared.*tfds build"):
        corpus.tiny_shakespeare(tmp_path)
    splits = {"train": "Enter ", "validation": "a ", "test": "ghost"}
    examples = {split: [{"text": line}] for split, line in splits.items()}
    write_tfds(tmp_path, "tiny_shakespeare", {"text": tfds.features.Text()}, examples)
    assert whole(corpus.tiny_shakespeare(tmp_path)) == b"Enter a ghost"


NUMBERED = "".join(f"línea {number}\n" for number in range(30_000)).encode()


def load(path, **settings):
    config = Config(dataset="text", text_file=path, text_bytes=20_000, context=16, **settings)
    return resolve(config).load()


def test_a_plain_text_gives_the_windows_of_version_0_2_0(tmp_path):
    (tmp_path / "a.txt").write_bytes(NUMBERED)
    found = load(tmp_path / "a.txt")
    content = b"".join(map(bytes, (*found.train, *found.validation, *found.test)))
    assert hashlib.sha256(content).hexdigest()[:16] == "ee01185b4376cc0a"


@pytest.mark.parametrize("max_whole_bytes", [2**26, 1_000])
def test_variants_give_the_dataset_of_the_plain_text_at_any_size(
    max_whole_bytes, tmp_path, monkeypatch
):
    expected = language.to_dataset(corpus.from_bytes("a", NUMBERED), 20_000, 16)
    monkeypatch.setattr(corpus, "MAX_WHOLE_BYTES", max_whole_bytes)
    monkeypatch.setattr(containers, "CHUNK_BYTES", 700)
    variants = {
        "plain.txt": NUMBERED,
        "a.gz": gzip.compress(NUMBERED),
        "crlf.txt": NUMBERED.replace(b"\n", b"\r\n"),
        "bom.txt": b"\xef\xbb\xbf" + NUMBERED,
        "utf-16.txt": NUMBERED.decode().encode("utf-16"),
    }
    hashes = set()
    for name, content in variants.items():
        (tmp_path / name).write_bytes(content)
        found = load(tmp_path / name)
        for split in ("train", "validation", "test"):
            np.testing.assert_equal(getattr(found, split), getattr(expected, split))
        hashes.add(found.about["sha256"])
    assert len(hashes) == 1
    (tmp_path / "plain.txt").write_bytes(NUMBERED.replace(b"a", b"o"))
    assert load(tmp_path / "plain.txt").about["sha256"] not in hashes


def test_a_long_plain_file_is_checked_whole_but_only_once(tmp_path, monkeypatch):
    monkeypatch.setattr(corpus, "MAX_WHOLE_BYTES", 1_000)
    monkeypatch.setattr(corpus, "_PROBE_BYTES", 100)
    monkeypatch.setattr(cache, "_place", tmp_path / "cache")
    monkeypatch.setattr(corpus, "read", lambda *_: pytest.fail("it was converted"))
    (path := tmp_path / "a.txt").write_bytes(NUMBERED)
    corpus.from_path(path)
    with monkeypatch.context() as patched:
        patched.delattr(decoding, "decode")
        assert corpus.from_path(path).size == len(NUMBERED)
    path.write_bytes(NUMBERED.replace(b" 29000", b" \xe929000"))
    assert corpus.is_plain(path)  # no probe has the byte
    with pytest.raises(ValueError, match=r"not valid utf-8 at byte .*--text-encoding"):
        corpus.from_path(path)


@pytest.mark.parametrize("encoding", [None, "raw"])
def test_a_long_pipe_is_read_once_and_whole_up_to_its_limit(encoding, monkeypatch):
    def piped():
        output, input = os.pipe()
        with open(output, "rb"):
            with open(input, "wb") as stream:
                stream.write(LETTERS[:4000])
            return corpus.from_path(Path(f"/dev/fd/{output}"), encoding)

    monkeypatch.setattr(corpus, "MAX_WHOLE_BYTES", 1_000)
    assert whole(piped()) == LETTERS[:4000]
    monkeypatch.setattr(corpus, "MAX_PIPED_BYTES", 2_000)
    with pytest.raises(ValueError, match="the limit for a pipe"):
        piped()


def test_more_text_than_fits_in_memory_is_refused():
    huge = ALPHABET._replace(size=10**15)
    with pytest.raises(ValueError, match="--text-bytes must be at most"):
        language.to_dataset(huge, 10**15, context=16)


def test_a_run_of_version_0_2_0_keeps_the_bytes_of_its_file(tmp_path):
    content = NUMBERED.replace(b"\n", b"\r\n")
    (tmp_path / "a.txt").write_bytes(content)
    settings = to_stored(resolve(Config(dataset="text", text_file=tmp_path / "a.txt")))
    assert from_stored(settings).load().about["sha256"] == hashlib.sha256(NUMBERED).hexdigest()
    for later in ("text_encoding", "text_field", "reader", "shuffle_intervals"):
        del settings[later]
    assert from_stored(settings).load().about["sha256"] == hashlib.sha256(content).hexdigest()


def test_a_relative_text_file_is_found_from_another_directory(file, monkeypatch):
    monkeypatch.chdir(file.parent)
    settings = to_stored(resolve(Config(dataset="text", text_file=file.name)))
    monkeypatch.chdir(file.parent.parent)
    assert resolve(from_stored(settings)).load().about["bytes"] == len(LETTERS)


def test_a_text_that_is_too_short_is_refused():
    with pytest.raises(
        ValueError, match=r"alphabet has 52,000 bytes.*with --context 100, at least 64,001"
    ):
        language.to_dataset(ALPHABET, 10**9, context=100)


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(OSError, match=r"the text cannot be read: .*none\.txt: No such file"):
        resolve(Config(dataset="text", text_file=tmp_path / "none.txt")).load()
    with pytest.raises(ValueError, match="--text-file must be left out with --dataset digits"):
        resolve(Config(text_file=Path("a.txt")))


@pytest.mark.slow
def test_the_transformer_is_causal():
    model = Transformer(layers=2, features=32, context=8)
    seen = jnp.arange(8, dtype=jnp.uint8)[None]
    variables, apply = jax.jit(model.init)(keys.run_key(0), seen), jax.jit(model.apply)
    logits, changed = (np.asarray(apply(variables, of)) for of in (seen, seen.at[0, 5].set(99)))
    np.testing.assert_array_equal(logits[0, :5], changed[0, :5])
    assert np.abs(logits[0, 5:] - changed[0, 5:]).min(axis=0).max() > 1e-3


@pytest.mark.slow
def test_a_uniform_model_needs_eight_bits_per_byte():
    data = language.to_dataset(ALPHABET, 10**9, context=16)
    learner = text.language(data, context=16, layers=1, features=32)
    params, _ = jax.eval_shape(learner.init, keys.run_key(0))
    params = jax.tree.map(lambda leaf: np.zeros(leaf.shape, leaf.dtype), params)
    scores = jax.jit(learner.score)(params, {}, data.test)
    of_all = {metric.name: float(scores[metric.name]) / len(data.test.part) for metric in METRICS}
    assert of_all == pytest.approx({"loss": math.log(256), "bits_per_byte": 8.0}, rel=1e-5)
    loss, _ = jax.jit(learner.loss)(params, {}, data.test, keys.run_key(0))
    assert float(loss) == pytest.approx(math.log(256), rel=1e-5)


METRICS = (text.LOSS, text.BITS)


@pytest.mark.slow
def test_a_run_learns_the_alphabet_and_resumes_only_with_the_same_text(optimised, train_cli, file):
    options = f"--dataset text --text-file {file} --context 16 --layers 1 --features 32 --epochs 3 "
    options += "--workers 2 --backend vmap --learning-rate 0.01 --clip 1 --schedule constant --out run"
    code, shown, said = train_cli(*options.split())
    assert code == 0, said
    assert "the mean replica writes:" in shown
    assert "mnopqrstuv" in shown
    assert "accuracy" not in shown
    record = json.loads(Path("run/result.json").read_text())
    assert record["result"]["aggregate_bits_per_byte"] < 0.5
    assert record["settings"]["optimizer"] == "adamw"
    assert record["settings"]["text_file"] == str(file)
    digest = hashlib.sha256(LETTERS).hexdigest()
    assert record["provenance"][0]["data"]["sha256"] == digest
    file.write_bytes(LETTERS.upper())
    code, _, said = train_cli("--resume", "run", "--epochs", "4")
    assert code == 2
    assert "data has changed" in said
    file.write_bytes(LETTERS)
    renamed = file.rename(file.with_name("renamed.txt")).name
    assert train_cli("--resume", "run", "--epochs", "4", "--text-file", renamed)[0] == 0


@pytest.mark.slow
def test_validation_and_test_use_their_own_windows(file):
    """Validation data chooses settings, so it must differ from the test data."""
    config = Config(dataset="text", text_file=file, context=16, features=32, backend="vmap")
    dataset = resolve(config).load()
    setup = set_up(config, dataset)
    assert setup.validation is dataset.validation
    assert setup.test is dataset.test


def test_processes_that_read_different_texts_get_an_error():
    processes = SimpleNamespace(broadcast=lambda text, name: text)
    setup = SimpleNamespace(
        about={"sha256": "a"},
        batches=SimpleNamespace(is_streamed=False),
        engine=SimpleNamespace(processes=processes),
    )
    frontend.require_same_data(cast(RunSpec, setup))
    processes.broadcast = lambda text, name: text.replace('"a"', '"b"')
    with pytest.raises(ValueError, match=r'first process has read .*"b".*this one .*"a"'):
        frontend.require_same_data(cast(RunSpec, setup))


def test_unprintable_bytes_are_shown_as_question_marks():
    assert corpus.as_text(b"a\tb\n\x1b[31m\x00") == "a\tb\n?[31m?"
    assert corpus.as_text(b"\xff") == "\N{REPLACEMENT CHARACTER}"


def test_a_run_of_0_3_continues_on_the_bytes_that_it_read_then(tmp_path):
    content = b"id,text\n" + b"".join(b"%d,the replicas come together\n" % row for row in range(3000))
    (tmp_path / "data.csv").write_bytes(content)
    table = resolve(Config(dataset="text", text_file=tmp_path / "data.csv", context=16))
    stored = to_stored(table)
    assert from_stored(stored).load().about["sha256"] != hashlib.sha256(content).hexdigest()
    del stored["reader"], stored["shuffle_intervals"]
    resumed = from_stored(to_stored(from_stored(stored)))
    assert resumed.load().about["sha256"] == hashlib.sha256(content).hexdigest()
