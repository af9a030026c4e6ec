"""Everything that needs Ray. It runs in a network namespace without a route to the outside."""

import json
import os
import re
import signal
import time
from pathlib import Path

import pytest

from experiments.asynchronous.cluster import ADDRESS, ray_cluster
from experiments.links.namespaces import ROOT
from gossip_jax.asynchronous import read_events
from gossip_jax.runner.storage.run_directory import RunDirectory
from tests.support.clusters import skip_without_isolated_ray
from tests.support.commands import PATIENCE

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def started():
    skip_without_isolated_ray()
    with ray_cluster() as cluster:
        yield cluster
        assert cluster.unroutable_packets() == 0


@pytest.fixture
def cluster(started):
    if not started.pids("gcs_server"):  # the last test has run earlier
        started.start_ray(0, cpus=4)
    return started


def test_peers_exchange_and_survive_a_frozen_and_a_killed_one(cluster):
    output = cluster.run(Path(__file__).with_name("ray_scenario.py"))
    assert "served a newcomer" in output


def test_the_example_learns(cluster):
    output = cluster.run(ROOT / "examples" / "asynchronous_ray.py")
    assert float(output.split()[-1]) < 0.05


def test_a_pending_worker_is_explained_and_states_travel_only_when_due(cluster, tmp_path):
    out, task = tmp_path / "run", f"{ROOT}/tests/runner/asynchronous/line.py:task"
    flags = ("--task", task, "--workers", "2", "--batch-size", "8", "--epochs", "4", "--out", out)
    flags += ("--ray", ADDRESS, "--worker-resources", "CPU=3", "host0=1", "--exchange-timeout", "1")
    output = cluster.run("-m", "gossip_jax", "train", *flags, "--checkpoint-every", "3")
    assert "waits for a node with CPU=3 host0=1 free" in " ".join(output.split())

    lines = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    sent = [line["other_bytes_sent_per_worker"] for line in lines]
    assert 0 < sent[0] == sent[1] < sent[2] <= sent[3]


# The command, with less patience for a lost head node.
IMPATIENT = """
from gossip_jax import cli
from gossip_jax.runner.asynchronous import pool
pool._HEAD_SECONDS = 8
cli.main()
"""


def test_a_run_replaces_a_killed_worker_resumes_and_ends_with_a_message_without_its_head(
    cluster, tmp_path
):
    out, errors = tmp_path / "run", tmp_path / "errors"
    task = f"{ROOT}/tests/runner/asynchronous/line.py:task"
    flags = ("--task", task, "--workers", "2", "--batch-size", "8", "--steps", "100000000")
    flags += ("--eval-every", "500", "--straggler", "2", "--out", out, "--ray", ADDRESS)

    def while_running(is_so):
        deadline = time.monotonic() + PATIENCE
        while not is_so():
            assert command.poll() is None
            assert time.monotonic() < deadline
            time.sleep(0.2)

    def has_logged(kind):
        log = out / "events.jsonl"
        return log.exists() and any(event.kind == kind for event in read_events(log))

    command = cluster.start("-m", "gossip_jax", "train", *flags)
    try:
        while_running(lambda: has_logged("apply"))
        os.kill(cluster.pids("ray::Worker")[0], signal.SIGKILL)
        while_running(lambda: has_logged("fetch"))
        command.send_signal(signal.SIGTERM)
        assert command.wait(PATIENCE) == 128 + signal.SIGTERM

        directory = RunDirectory(out)
        stopped_at = max(directory.checkpoints.epochs())
        with errors.open("w") as file:
            resume = "train", "--resume", out, "--ray", ADDRESS, "--checkpoint-every", "1"
            command = cluster.start("-c", IMPATIENT, *resume, stdout=file, stderr=file)
        while_running(lambda: max(directory.checkpoints.epochs()) > stopped_at)
        cluster.kill_ray(but=command.pid)
        assert command.wait(PATIENCE) == 2
    finally:
        command.kill()
    assert "resumed at" in errors.read_text()
    # The workers die with the head. If a checkpoint is due just then, their loss is noticed first.
    causes = "head node at .* has not answered|all workers died before they had sent their state"
    assert re.search(f"({causes}).*--resume", errors.read_text().splitlines()[-1])
    assert directory.last_metrics()[-1].scores["validation_loss_mean"] < 0.1
