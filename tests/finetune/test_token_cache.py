import gzip
import json
from pathlib import Path

import numpy as np
import pytest

from gossip_jax.finetune.data import splits, token_cache
from gossip_jax.finetune.data.examples import Encoder
from gossip_jax.finetune.data.template import ChatTemplate
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.runner.tasks.records.reader import Source
from gossip_jax.runner.tasks.spec import Reader
from gossip_jax.runner.util import cache
from tests.support import tiny_llama


@pytest.fixture
def tokenizer(tiny_model):
    return Pretrained(str(tiny_model)).tokenizer


@pytest.fixture
def cached(monkeypatch, tmp_path):
    directory = tmp_path / "cache"
    directory.mkdir()
    monkeypatch.setattr(cache, "directory", lambda name: directory)
    return directory


def written(path, text):
    path.write_text(text)
    return path


def tokenise(path, tokenizer):
    return token_cache.tokenise(Source(path), Encoder(tokenizer, ChatTemplate(path.parent), 16))


def as_list(tokens):
    return tokens.sequences(np.array(0), tokens.total - 1).tolist()


def test_every_load_of_a_tokenizer_gives_the_same_tokens(tiny_model):
    """The vocabulary has a line break twice: as it is, and in the byte-level alphabet."""
    expected = [tiny_llama.tokenizer()["model"]["vocab"]["Ċ"]]
    assert all(Pretrained(str(tiny_model)).tokenizer.encode("\n") == expected for _ in range(20))


def test_a_text_is_tokenised_once_and_again_after_an_edit_or_damage(tmp_path, tokenizer, cached):
    path = written(tmp_path / "text.txt", tiny_llama.text(20))
    expected = [0, *tokenizer.encode(path.read_text()), 1]
    first = tokenise(path, tokenizer)
    (file,) = cached.glob("*.tokens")
    inode = file.stat().st_ino  # `first` keeps it in use
    assert as_list(tokenise(path, tokenizer)) == as_list(first) == expected
    assert file.stat().st_ino == inode

    file.write_bytes(b"\7" + file.read_bytes()[1:])
    assert as_list(tokenise(path, tokenizer)) == expected

    assert tokenise(written(path, tiny_llama.text(30)), tokenizer).total > len(expected)
    assert len(list(cached.glob("*.tokens"))) == 1


def test_each_version_of_the_reader_has_its_own_cached_tokens(tmp_path, cached):
    model = tiny_llama.write(tmp_path / "model")
    (model / "tokenizer.json").write_text(json.dumps(tiny_llama.tokenizer(sentencepiece=True)))
    tokenizer = Pretrained(str(model)).tokenizer
    encoder = Encoder(tokenizer, ChatTemplate(model), 16)
    path = written(tmp_path / "text.txt", "-" * 8192 + "peer")
    expected = {
        Reader.PIECEWISE: [0, *tokenizer.encode("-" * 8192), *tokenizer.encode("peer"), 1],
        Reader.WHOLE: [0, *tokenizer.encode(path.read_text()), 1],
    }
    for reader in (Reader.PIECEWISE, Reader.WHOLE) * 2:
        assert as_list(token_cache.tokenise(Source(path, reader=reader), encoder)) == expected[reader]
    assert len(list(cached.glob("*.tokens"))) == 2


def test_each_json_record_is_a_document(tmp_path, tokenizer):
    records = ["the model\n", "a peer\n"]
    path = tmp_path / "records.jsonl.gz"
    path.write_bytes(gzip.compress("\r\n".join(json.dumps({"text": one}) for one in records).encode()))
    expected = [token for record in records for token in (0, *tokenizer.encode(record), 1)]
    assert as_list(tokenise(path, tokenizer)) == expected


def test_an_invalid_text_leaves_no_tokens_behind(tmp_path, tokenizer, cached):
    with pytest.raises(ValueError, match="line 2"):
        tokenise(written(tmp_path / "text.jsonl", '{"text": "a"}\n{"text": '), tokenizer)
    assert [file.suffix for file in cached.iterdir()] == [".lock"]


@pytest.mark.skipif(not Path("/proc/self/smaps").exists(), reason="needs Linux")
def test_tokens_that_were_read_do_not_stay_resident(tmp_path, tokenizer, cached):
    tokens = tokenise(written(tmp_path / "text.txt", tiny_llama.text(1000)), tokenizer)
    tokens.sequences(np.arange(tokens.num_sequences(64)), 64)
    mapping = Path("/proc/self/smaps").read_text().partition(str(cached))[2]
    assert mapping.partition("Rss:")[2].split()[0] == "0"


def test_held_out_sequences_are_not_trained_on(tmp_path, tokenizer):
    def text(name, seed):
        path = written(tmp_path / name, tiny_llama.text(100, seed))
        return splits.Text(name, tokenise(path, tokenizer))

    def rows(sequences):
        return {*map(tuple, sequences.reshape(-1, 17).tolist())}

    own, other = text("train.txt", 0), text("eval.txt", 1)
    total = own.tokens.num_sequences(16)
    for held_out, num_train in (((), total - 6), ((other,), total)):
        dataset = splits.split(splits.Texts(own, held_out), context=16, eval_sequences=3)
        trained = rows(dataset.train.batches(0, 1, 1, 2 * total, 1, seed=0))
        assert len(trained) == num_train
        assert len(trained | rows(dataset.validation) | rows(dataset.test)) == num_train + 6
