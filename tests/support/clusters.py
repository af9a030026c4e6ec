"""The conditions under which a test may start Ray."""

import importlib.util

import pytest

from experiments.links import namespaces
from tests.support.skips import UNBUILT


def skip_without_isolated_ray() -> None:
    if importlib.util.find_spec("ray") is None:
        pytest.skip(UNBUILT)
    try:
        with namespaces.network(1, namespaces.UNLIMITED):
            pass
    except OSError as error:
        pytest.skip(f"Ray is only started in a network namespace: {error}")
