"""`-h` and `--help` of every command."""

import contextlib
import importlib
import io
import re
import shlex

import pytest
import tyro

from gossip_jax import cli
from gossip_jax.cli import _help, finetune, train
from gossip_jax.protocols import SPECS


@pytest.fixture
def help_of(called, monkeypatch):
    def show(*arguments, columns=80):
        monkeypatch.setenv("COLUMNS", str(columns))
        code, shown, said = called(cli.main, *arguments)
        assert (code, said) == (0, "")
        return shown

    return show


def options_of(command):
    return importlib.import_module(f"gossip_jax.cli.{command}").Options


def choices(takes):
    """The words that a flag takes, and the kinds of value."""
    return set(re.findall(r"[\w.-]+", takes.replace("...", ""))) - {"None"}


@pytest.mark.slow_but_one
@pytest.mark.parametrize("command", cli.COMMANDS)
def test_the_help_lists_the_flags_and_values_that_the_parser_takes(command, monkeypatch, help_of):
    monkeypatch.setenv("COLUMNS", "5000")
    out = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)  # so that tyro draws boxes
    with contextlib.redirect_stdout(out), pytest.raises(SystemExit):
        tyro.cli(options_of(command), args=["--help"], config=(tyro.conf.OmitArgPrefixes,))
    shown = re.sub(r"\x1b\[[0-9;]*m", "", out.buffer.getvalue().decode())
    parsed = {
        flag: choices(takes)
        for names, takes in re.findall(r"│ (-[\w-]+(?:, --[\w-]+)*)((?: [^\s│]+)*)", shown)
        for flag in names.split(", ")
    }
    ours = help_of(command, "--help", columns=5000)
    listed = re.findall(r"^  (-{1,2}[a-z][\w.-]*(?:, --[\w.-]+)*)(?: (\S+(?: \S+)*))?", ours, re.M)
    assert {flag: choices(takes) for names, takes in listed for flag in names.split(", ")} == parsed


@pytest.mark.parametrize("command", cli.COMMANDS)
def test_every_flag_is_explained_with_at_most_one_default(command):
    for section in _help.sections_of(options_of(command)):
        for flag in section.flags:
            assert flag.text.partition(" Default: ")[0], flag.name
            assert flag.text.count("Default") + ("(default: " in flag.text) <= 1, flag.name


def test_a_default_is_the_declared_one_unless_the_text_states_it(help_of):
    shown = help_of("train", "--help", columns=5000).replace("\n" + " " * 24, " ")
    assert re.search(r"--batch-size INT .* Default: 128\.\n", shown)
    assert re.search(r"--cache, --no-cache .* Default: on\.\n", shown)
    assert re.search(r"--p \S+ .* Default: 1/32, or 1 for noloco, .*\.\n", shown)
    assert re.search(r"--workers INT.* Default: 2\.\n", help_of("finetune", "--help", columns=5000))


@pytest.mark.parametrize("command", ["train", "finetune"])
def test_the_short_help_fits_a_screen_and_the_long_one_explains_the_protocols(command, help_of):
    short, long = help_of(command, "-h"), help_of(command, "--help", columns=200)
    assert len(short.splitlines()) <= 60
    assert all(f"\n  {flag} " in short for flag in ("--protocol NAME", "--seed", "--export"))
    assert "|None" not in long
    assert "\n  --peer-timeout " not in short
    for name, spec in SPECS.items():
        assert re.search(rf"^  {name} +{re.escape(spec.summary)}$", long, re.MULTILINE)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("module", [train, finetune])
def test_the_examples_parse_as_they_are_printed(module, help_of, monkeypatch):
    monkeypatch.setattr(train.hardware, "probe", lambda: ("cpu", 1))
    shown = help_of(module.__name__.rpartition(".")[2], "-h").replace("\\\n", "")
    examples = re.findall(r"^  gossip-jax \w+ (.*)", shown, re.MULTILINE)
    assert len(examples) >= 3
    parse = train.parse if module is train else lambda words: finetune._parse(words, finetune.Options())
    for example in examples:
        assert parse(shlex.split(example)) != module.Options()


def test_launch_passes_on_a_request_for_help_that_follows_the_dashes(called, monkeypatch):
    monkeypatch.setattr("gossip_jax.cli.launch.main", print)
    assert called(cli.main, "launch", "--", "--help")[1] == "['--', '--help']\n"
