"""A pytest plugin that runs the programs of GPUs and TPUs.

The cases of a test that is marked `every_platform` are traced for CPU, GPU and TPU in turn, and run on
CPU devices, like all tests. With `--real-devices` they run on the host's own.
"""

import collections
import os

import pytest

PLATFORMS = "cpu", "gpu", "tpu"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--real-devices", action="store_true", help="Trace for the host's devices, and print a summary."
    )


def pytest_configure(config: pytest.Config) -> None:
    """Hides the host's accelerators from the tests, and from the processes that they start."""
    if not config.option.real_devices:
        import jax

        os.environ["JAX_PLATFORMS"] = "cpu"
        jax.config.update("jax_platforms", "cpu")


@pytest.fixture(autouse=True)
def _platform_in_turn(request, monkeypatch):
    if not request.node.get_closest_marker("every_platform") or request.config.option.real_devices:
        return
    from gossip_jax._base import axis  # not before conftest.py has set up JAX

    case = max(request.node.callspec.indices.values())
    platform = PLATFORMS[(case + case // 3) % 3]  # so that no column of a grid keeps its platform
    print(f"traced for {platform}")  # shown if the test fails
    monkeypatch.setattr(axis, "_platform", lambda: platform)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item):
    if not item.config.option.real_devices:
        return (yield)
    import jax

    try:
        with jax.default_matmul_precision("highest"):  # the references are in float32 or wider
            return (yield)
    except ValueError as error:
        if "pmap puts one worker on each device" in str(error):
            pytest.skip("needs more devices")
        raise


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if terminalreporter.config.option.real_devices:
        _summarise(terminalreporter)


def _summarise(terminal: pytest.TerminalReporter) -> None:
    import jax

    from gossip_jax.runner.storage import provenance

    terminal.section("summary for a report")
    terminal.line(", ".join(f"{name} {version}" for name, version in provenance.versions().items()))
    terminal.line(f"commit: {provenance.commit() or 'unknown'}")
    terminal.line(f"devices: {jax.device_count()} x {jax.devices()[0].device_kind}")
    if jax.default_backend() == "cpu":
        terminal.line("JAX found no GPU or TPU, so none was tested")
    outcomes = collections.defaultdict(collections.Counter)
    for outcome in ("passed", "skipped", "failed", "error"):
        for report in terminal.stats.get(outcome, []):
            outcomes[report.fspath][outcome] += 1
    for file, counts in sorted(outcomes.items()):
        terminal.line(f"{file}: {', '.join(f'{count} {name}' for name, count in counts.items())}")
    for report in terminal.stats.get("failed", []):
        terminal.line(f"failed: {report.nodeid}")
