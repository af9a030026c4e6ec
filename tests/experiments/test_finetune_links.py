"""The study of fine-tuning behind a slow link, without its training."""

import msgspec
import pytest

from experiments import finetune_links
from gossip_jax.cli import finetune


@pytest.fixture
def study(called, monkeypatch, tmp_path):
    monkeypatch.setattr(finetune_links, "require_tools", lambda: None)
    monkeypatch.setattr(finetune_links, "_run", lambda *_: pytest.fail("a run was started"))
    (tmp_path / "text").write_text("words")
    given = (tmp_path, "--text-file", tmp_path / "text", "--out", tmp_path / "out")
    return lambda *flags: called(finetune_links.main, *given, *flags)


@pytest.mark.parametrize("protocol", ["all_reduce", "diloco", "elastic_gossip", "elastic_gossip_4bit"])
def test_finetune_accepts_the_arguments_and_evaluates_once(protocol, tmp_path):
    options = finetune_links.Options("model", tmp_path, tmp_path, steps=5)
    parsed = finetune._parse(options.arguments(tmp_path, protocol), finetune.Options())
    assert parsed.communication.protocol == protocol.removesuffix("_4bit")
    assert parsed.training.steps == parsed.training.eval_every == 5


@pytest.mark.parametrize(("flag", "value"), [("--steps", 0), ("--p", 2), ("--rate", "fast")])
def test_a_bad_option_is_refused_before_any_run(study, flag, value):
    code, _, error = study(flag, value)
    assert code == 2
    assert flag in error


def test_a_finished_run_is_skipped_only_if_its_settings_are_the_same(study, tmp_path):
    options = finetune_links.Options("model", tmp_path / "text", tmp_path / "out")
    arguments, run = options.arguments(tmp_path, "diloco"), tmp_path / "out" / "diloco"
    run.mkdir(parents=True)
    measurement = finetune_links.Measurement(arguments, "10mbit", 1.0, [1, 1])
    (run / "link.json").write_bytes(msgspec.json.encode(measurement))
    assert finetune_links._is_done(run, arguments, "10mbit")
    for changed in (("--period", 4), ("--rate", "1gbit")):
        code, _, error = study(*changed)
        assert code == 2
        assert "other settings" in error
