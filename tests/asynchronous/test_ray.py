"""Everything that needs Ray. It runs in a network namespace without a route to the outside."""

import json
import os
import signal
import time
from pathlib import Path

import pytest

from experiments.asynchronous.cluster import ADDRESS, ray_cluster
from experiments.links.namespaces import ROOT
from gossip_jax.asynchronous import read_events
from gossip_jax.runner.storage import records
from tests.support.clusters import skip_without_isolated_ray

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    skip_without_isolated_ray()
    with ray_cluster() as cluster:
        yield cluster
        assert cluster.unroutable_packets() == 0


def test_peers_exchange_and_survive_a_frozen_and_a_killed_one(cluster):
    output = cluster.run(Path(__file__).with_name("ray_scenario.py"))
    assert "served a newcomer" in output


def test_the_example_learns(cluster):
    output = cluster.run(ROOT / "examples" / "asynchronous_ray.py")
    assert float(output.split()[-1]) < 0.05


def test_a_run_replaces_a_killed_worker_and_resumes_after_all_were_lost(cluster, tmp_path):
    out, train = tmp_path / "run", ("-m", "gossip_jax", "train")
    task = f"{ROOT}/tests/runner/asynchronous/line.py:task"
    flags = ("--task", task, "--workers", "2", "--batch-size", "8", "--steps", "100000000")
    flags += ("--eval-every", "2000", "--straggler", "2", "--out", out, "--ray", ADDRESS)
    command = cluster.start(*train, *flags)

    def wait_for(kind):
        deadline, log = time.monotonic() + 300, out / "events.jsonl"
        while not (log.exists() and any(event.kind == kind for event in read_events(log))):
            assert command.poll() is None
            assert time.monotonic() < deadline
            time.sleep(0.2)

    try:
        wait_for("apply")
        os.kill(cluster.pids("ray::Worker")[0], signal.SIGKILL)
        wait_for("fetch")
        command.send_signal(signal.SIGTERM)
        assert command.wait(300) == 128 + signal.SIGTERM
    finally:
        command.kill()

    settings = json.loads((out / "config.json").read_text())
    steps = 2000 * (max(int(path.name) for path in (out / "checkpoints").iterdir()) + 1)
    (out / "config.json").write_text(json.dumps(settings | {"steps": steps}))  # to end it soon
    assert "resumed at" in cluster.run(*train, "--resume", out, "--ray", ADDRESS)
    assert records.read(out / "result.json").result.scores["aggregate_loss"] < 0.1


def test_a_pending_worker_is_explained_and_states_travel_only_when_due(cluster, tmp_path):
    out, task = tmp_path / "run", f"{ROOT}/tests/runner/asynchronous/line.py:task"
    flags = ("--task", task, "--workers", "2", "--batch-size", "8", "--epochs", "4", "--out", out)
    flags += ("--ray", ADDRESS, "--worker-resources", "CPU=3", "host0=1", "--exchange-timeout", "1")
    output = cluster.run("-m", "gossip_jax", "train", *flags, "--checkpoint-every", "3")
    assert "waits for a node with CPU=3 host0=1 free" in " ".join(output.split())

    lines = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    sent = [line["other_bytes_sent_per_worker"] for line in lines]
    assert 0 < sent[0] == sent[1] < sent[2] <= sent[3]
