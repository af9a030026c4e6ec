"""The study of FedAvg's table: its page is that of its records, and its comparison is fair."""

import pytest

from experiments import fedavg_mnist
from gossip_jax.runner.config import resolve
from tests.support.commands import ROOT

RECORDS = ROOT / "results" / "studies" / "fedavg_mnist.jsonl"


def test_the_page_is_that_of_the_records():
    page = RECORDS.with_suffix(".md").read_text(encoding="utf-8")
    assert page == fedavg_mnist.page(fedavg_mnist.read(RECORDS))


def test_gossip_gets_the_bytes_of_fedavg_to_the_nearest_exchange():
    runs = {(one.shards, one.seed, one.participation): one for one in fedavg_mnist.read(RECORDS)}
    for gossip in (one for one in runs.values() if one.protocol == "elastic_gossip"):
        fedavg = runs[gossip.shards, gossip.seed, 0.1]
        assert resolve(fedavg_mnist.gossip(fedavg))["steps"] == gossip.steps
        assert gossip.bytes_needed == pytest.approx(fedavg.bytes_needed, abs=4 * 199_210)
