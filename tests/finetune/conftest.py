import pytest

from tests.support import tiny_llama


@pytest.fixture(scope="session")
def tiny_model(tmp_path_factory):
    """The folder of a tiny Llama; tests must not change it."""
    return tiny_llama.write(tmp_path_factory.mktemp("tiny_llama"))
