"""A pytest plugin for CI: with `--allowed-skips=tpu,hub`, any other skip fails the run."""

import argparse
from collections import defaultdict

import pytest

UNBUILT = "needs a library without a build for this Python"

# What a job may lack, and how the reasons of the skips that follow from it begin.
REASONS = {
    "hub": ("needs SmolLM2",),
    "oracles": ("needs the extra oracles", "needs torch", "needs TRL"),
    "root": (
        "needs root",
        "needs nftables",
        "needs the right to",
        "simulating a slow network needs root",
        "Ray is only started in a network namespace",
    ),
    "shared": ("needs the folder of shared material",),
    "unbuilt": (UNBUILT,),
    "tpu": ("needs libtpu",),
}


def import_if_built(module: str):
    """Returns a module that the extra `test` installs on Python 3.14 only, or skips the test."""
    return pytest.importorskip(module, reason=UNBUILT)


def allowed_reasons(listed: str) -> tuple[str, ...]:
    names = listed.replace(",", " ").split()
    if unknown := [name for name in names if name not in REASONS]:
        raise argparse.ArgumentTypeError(f"{unknown[0]} is not one of {', '.join(REASONS)}")
    return tuple(reason for name in names for reason in REASONS[name])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--allowed-skips",
        type=allowed_reasons,
        metavar="NAME,...",
        help=f"Fail on a skip, unless it is for lack of one of those named: {', '.join(REASONS)}.",
    )


@pytest.hookimpl(wrapper=True, tryfirst=True)  # so that it prints after pytest's own summary
def pytest_sessionfinish(session: pytest.Session):
    yield
    allowed = session.config.getoption("allowed_skips")
    if allowed is None or hasattr(session.config, "workerinput"):  # xdist's controller sees all reports
        return
    terminal = session.config.pluginmanager.get_plugin("terminalreporter")
    unexpected = defaultdict(list)
    for report in terminal.stats.get("skipped", []):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(allowed):
            unexpected[reason].append(report.nodeid)
    for reason, (first, *others) in unexpected.items():
        tests = f"{first} and {len(others)} more" if others else first
        terminal.line(f"error: unexpected skip: {reason} ({tests})", red=True)
    if unexpected and session.exitstatus == pytest.ExitCode.OK:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
