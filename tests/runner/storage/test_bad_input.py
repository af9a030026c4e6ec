"""URLs as paths, and stored JSON past the limits, are refused with exit code 2."""

import importlib
from pathlib import Path

import pytest

from gossip_jax.runner.util import files, strict_json


@pytest.fixture
def command(called, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    return lambda name, *flags: called(importlib.import_module(f"gossip_jax.cli.{name}").main, *flags)


@pytest.mark.parametrize("url", ["gs://b/run", "s3://b", "gs://", "file:///tmp/x", "zip::az://b/c"])
def test_urls_are_recognised(url):
    with pytest.raises(ValueError, match=r"--out .* is a URL"):
        files.require_local(Path(url), "--out")


@pytest.mark.parametrize("name", ["12:30", "runs/gs:/x", "a:b/c", "."])
def test_local_names_may_contain_colons(name, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    files.make_directory(Path(name), "--out")
    assert Path(name).is_dir()


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    "flags",
    [
        "train --out",
        "train --resume",
        "train --profile",
        "demo --out",
        "report --html",
        "report --export",
        "table table.toml --out",
    ],
)
def test_no_command_takes_a_url_for_a_local_folder(flags, command):
    Path("table.toml").write_text('title = "T"\ngroup = "t"\n[rows]\nA = {}\n')
    code, _, message = command(*flags.split(), "gs://bucket/run")
    assert code == 2
    assert "gs://bucket/run is a URL" in message
    assert list(Path().iterdir()) == [Path("table.toml")]


@pytest.mark.parametrize("depth", [strict_json.MAX_DEPTH + 1, 1_000_000])
@pytest.mark.parametrize("flags", ["train --resume", "export", "watch"])
def test_a_deeply_nested_config_is_refused(flags, depth, command):
    Path("config.json").write_text('{"protocol": ' + "[" * depth + "]" * depth + "}")
    code, _, message = command(*flags.split(), ".")
    assert code == 2
    assert "nested deeper than the limit" in message


@pytest.mark.slow
def test_a_huge_file_is_refused_without_reading_all_of_it(command):
    with Path("config.json").open("wb") as file:
        file.truncate(strict_json.MAX_BYTES + 1)  # sparse
    code, _, message = command("export", ".")
    assert code == 2
    assert "larger than the limit" in message


def test_an_error_does_not_quote_a_large_value(command):
    Path("config.json").write_text(str([0] * 10_000))
    code, _, message = command("export", ".")
    assert code == 2
    assert len(message) < 1000


def test_too_many_values_are_refused(monkeypatch):
    monkeypatch.setattr(strict_json, "MAX_VALUES", 1000)
    with pytest.raises(ValueError, match="more values than the limit"):
        strict_json.loads(b"[" + b"[]," * (strict_json.MAX_VALUES // 2) + b"0]")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_json_is_read_as_editors_save_it(encoding):
    assert strict_json.loads('{"α":\r\n[1]}\r\n'.encode(encoding)) == {"α": [1]}
