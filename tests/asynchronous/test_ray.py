"""Everything that needs Ray. It runs in a network namespace without a route to the outside."""

import importlib.util
from pathlib import Path

import pytest

from experiments.asynchronous.cluster import ROOT, ray_cluster
from experiments.links import namespaces

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    if importlib.util.find_spec("ray") is None:
        pytest.skip("needs the extra `ray`")
    try:
        with namespaces.network(1, namespaces.UNLIMITED):
            pass
    except OSError as error:
        pytest.skip(f"Ray is only started in a network namespace: {error}")
    with ray_cluster() as cluster:
        yield cluster
        assert cluster.unroutable_packets() == 0


def test_peers_exchange_and_survive_a_frozen_and_a_killed_one(cluster):
    output = cluster.run(Path(__file__).with_name("ray_scenario.py"))
    assert "served a newcomer" in output


def test_the_example_learns(cluster):
    output = cluster.run(ROOT / "examples" / "asynchronous_ray.py")
    assert float(output.split()[-1]) < 0.05
