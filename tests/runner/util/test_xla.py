"""XLA's threads, of which an exchange that waits for the network holds one."""

import os

import pytest

from gossip_jax.runner.util import xla


@pytest.mark.parametrize(
    ("given", "threads"),
    [
        ({}, 31),
        ({"NPROC": "40"}, 41),
        ({"PJRT_NPROC": "20"}, 20),
        ({"XLA_FLAGS": "--xla_force_host_platform_device_count=50"}, 51),
    ],
)
def test_an_overlapping_exchange_gets_a_thread_unless_the_user_chose(monkeypatch, given, threads):
    monkeypatch.setattr(os, "environ", {**given})
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {*range(30)}, raising=False)
    assert xla.cpu_threads(spare=1) == threads
