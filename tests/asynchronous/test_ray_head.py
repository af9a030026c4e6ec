"""Losing the Ray head node. It needs a cluster of its own, and a process can have only one."""

import contextlib

import pytest

from experiments.asynchronous import head
from tests.support.clusters import skip_without_isolated_ray


@pytest.mark.slow
def test_losing_the_head_ends_the_command_with_a_message():
    skip_without_isolated_ray()
    with contextlib.closing(head.lose_and_resume()) as results:
        ended = next(results)
    assert ended["exit_code"] == 2
    assert "has not answered" in ended["last_lines"][-1]
    assert "--resume" in ended["last_lines"][-1]
