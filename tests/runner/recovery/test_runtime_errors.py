"""Failed executions are told from bad input by their status, whichever exception carries it."""

import pytest
from jax.errors import JaxRuntimeError

from gossip_jax.runner.util.cli import reported
from gossip_jax.runner.util.xla import is_runtime_failure

FAILURES = [
    "UNKNOWN: Gloo all-reduce failed: Connection closed by peer",
    "INTERNAL: NCCL operation ncclSend() failed: unhandled system error",
    "INTERNAL: CUDA error: an illegal memory access was encountered",
    "UNAVAILABLE: Socket closed",
    "DEADLINE_EXCEEDED: Barrier timed out",
]
OUT_OF_MEMORY = [
    "RESOURCE_EXHAUSTED: Failed to allocate request for 8GiB",
    "INTERNAL: Buffer Definition Event: Out of memory allocating 1000 bytes",
    "INTERNAL: NCCL operation failed: Cuda failure 2 'out of memory'",
]


@pytest.mark.parametrize("kind", [ValueError, JaxRuntimeError])
@pytest.mark.parametrize("text", FAILURES)
def test_a_failed_execution_is_not_reported_as_bad_input(text, kind):
    with pytest.raises(kind) as raised, reported(ValueError):
        raise kind(text)
    assert is_runtime_failure(raised.value)


@pytest.mark.parametrize("kind", [ValueError, JaxRuntimeError])
@pytest.mark.parametrize("text", OUT_OF_MEMORY)
def test_running_out_of_memory_ends_in_a_message(text, kind, capsys):
    with pytest.raises(SystemExit) as ended, reported():
        raise kind(text)
    assert ended.value.code == 2
    assert capsys.readouterr().err.startswith("error: out of memory: ")


@pytest.mark.parametrize("text", ["no run in /data/Gloo", "no run in runs/RESOURCE_EXHAUSTED: x"])
def test_bad_input_stays_bad_input_whatever_it_contains(text, capsys):
    with pytest.raises(SystemExit), reported(ValueError):
        raise ValueError(text)
    assert capsys.readouterr().err == f"error: {text}\n"


def test_a_peer_lost_during_backend_start_is_distinguished_from_a_missing_device():
    prefix = "Unable to initialize backend 'cuda': "
    assert is_runtime_failure(RuntimeError(f"{prefix}UNAVAILABLE: Socket closed"))
    assert not is_runtime_failure(RuntimeError(f"{prefix}FAILED_PRECONDITION: No visible GPU devices"))
