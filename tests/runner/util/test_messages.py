"""Each front end gets the lines of its own work, in whichever thread they are logged."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from gossip_jax.runner.run import caller
from gossip_jax.runner.util.messages import log, progress, redirected


def test_without_a_front_end_each_logger_prints_to_its_stream(capsys):
    log.info("100% done")
    progress.warning("a file was kept")
    assert capsys.readouterr() == ("100% done\n", "warning: a file was kept\n")


def test_calls_in_two_threads_keep_their_lines_apart():
    both = threading.Barrier(2)

    def call(name):
        with redirected(log, (lines := []).append):
            both.wait()
            log.info(name)
            both.wait()
        return lines

    with ThreadPoolExecutor(2) as pool:
        assert [*pool.map(call, "ab")] == [["a"], ["b"]]


def test_a_thread_that_a_call_starts_logs_to_that_call():
    with redirected(log, (lines := []).append), ThreadPoolExecutor(1) as pool:
        pool.submit(log.info, "saved").result()
    assert lines == ["saved"]


@pytest.mark.parametrize("logger", [log, progress])
def test_a_quiet_call_prints_nothing_and_issues_pythons_warnings(logger, capsys):
    with caller.call(quiet=True):
        logger.info("reading")
        with pytest.warns(UserWarning, match="^a file was kept$"):
            logger.warning("a file was kept")
    assert capsys.readouterr() == ("", "")
