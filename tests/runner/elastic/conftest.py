import pytest

from tests.support.forked import forking


@pytest.fixture
def fork(tmp_path_factory):
    """`fork(function, *arguments)` starts a process, and returns a `Forked`."""
    with forking(tmp_path_factory.mktemp("logs")) as fork:
        yield fork
