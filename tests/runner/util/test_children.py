"""A call in a child process, and a child's output."""

import os
import signal
import sys
import threading

import jax
import pytest

from gossip_jax.runner.util import children


class Refusal(OSError):
    def __init__(self, who: str, why: str):
        super().__init__(f"{who} {why}")


def refuse() -> None:
    raise Refusal("it", "refuses")


def hang_later(begin: children.OnStage) -> None:
    begin("the second stage")
    threading.Event().wait()


def ask_in_every_way() -> None:
    for result in (None, [], "a text", ValueError.__name__, bytes(2**20)):
        assert children.ask(lambda result=result: result, "the test") == result
    assert children.ask(lambda: jax.config.values["jax_platforms"], "the test", on_cpu=True) == "cpu"
    with pytest.raises(ValueError, match="it refuses"):
        children.ask(refuse, "the test")
    for function, says in [
        (lambda: sys.exit(3), "exited with code 3"),
        (lambda: os._exit(0), "exited with code 0"),
        (lambda: 1 / 0, "exited with code 1"),
        (lambda: os.kill(os.getpid(), signal.SIGKILL), "was killed by SIGKILL"),
    ]:
        with pytest.raises(children.ChildEndedError, match=f"the process for the test {says}"):
            children.ask(function, "the test")
    with pytest.raises(TimeoutError, match="the second stage did not end within 2 s"):
        children.ask_in_stages(hang_later, "the test", timeout=2)


@pytest.mark.slow
def test_a_call_gives_its_result_or_says_what_went_wrong(fork):
    process = fork(ask_in_every_way)
    assert process.wait() == 0, process.output
    assert "ZeroDivisionError" in process.output


@pytest.mark.parametrize(("code", "name"), [(-9, "SIGKILL"), (-35, "signal 35")])
def test_a_signal_without_a_name_is_given_by_its_number(code, name):
    assert children.how_it_ended(code) == f"was killed by {name}"


def test_output_comes_in_whole_lines_and_loses_nothing():
    output = children.Output()
    assert output.lines() == []
    with output.writer as writer:
        os.write(writer.fileno(), b"one\ntw")
        assert output.lines() == ["one"]
        os.write(writer.fileno(), b"o \xff")
    assert [output.lines(), output.lines(), output.closed] == [["two \\xff"], [], True]
