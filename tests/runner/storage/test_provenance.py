"""Versions, the commit, and revisions of protocols."""

import subprocess
from pathlib import Path

import pytest

from gossip_jax import place
from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.storage import changes, provenance, records
from gossip_jax.runner.storage.migrations.runs import is_outdated

RESULTS = Path(__file__).parents[3] / "results"


def settings(**given):
    return resolve(Config(**given)).settings()


def test_the_xla_flags_are_recorded(monkeypatch):
    placement = place(2, "vmap")
    monkeypatch.setenv("XLA_FLAGS", "--xla_cpu_experimental_ynn_fusion_type=")
    described = provenance.describe_environment(placement)
    assert described["xla_flags"] == "--xla_cpu_experimental_ynn_fusion_type="


def test_all_records_of_the_project_are_current():
    found = [records.read(path) for path in RESULTS.glob("runs/**/seed-*.json")]
    if not found:
        pytest.skip("needs the results of a checkout")
    assert any("protocol_code" in record.provenance[0] for record in found)
    assert not [r.settings for r in found if is_outdated(r.settings, r.provenance)]


def test_a_new_revision_outdates_runs_of_every_format(monkeypatch):
    starts = [{}, {"protocol_code": "92811ec897e20946"}, {"protocol_revision": 1}]
    assert not is_outdated(settings(), starts)
    monkeypatch.setitem(vars(SPECS["elastic_gossip"]), "revision", 2)
    assert not is_outdated(settings(), [{"protocol_revision": 2}])
    assert all(is_outdated(settings(), [start, {"protocol_revision": 2}]) for start in starts)


@pytest.mark.parametrize(
    "rate", [{"warmup": 5}, {"halve_after": (1,)}, {"tenth_after": (1,)}, {"schedule": "cosine"}]
)
def test_old_quasi_global_runs_are_outdated_only_if_their_rate_changed(rate):
    start = [{"protocol_code": "02589cc39d1cdb54"}]
    assert not is_outdated(settings(protocol="quasi_global_momentum"), start)
    assert is_outdated(settings(protocol="quasi_global_momentum", **rate), start)


@pytest.mark.parametrize(
    ("action", "is_affected"),
    [(None, False), ("continued", False), ("isolated", True), ("restarted from worker 1", True)],
)
def test_an_old_checkpoint_of_corrected_gossip_is_outdated_if_a_worker_was_isolated(
    action, is_affected
):
    faults = [{"worker": 0, "update": 5, "epoch": 1, "action": action}] if action else []
    notes = {"provenance": [{"protocol_revision": 1}], "faults": faults}
    resumed_with = settings(protocol="corrected_gossip", on_nan="isolate")
    assert is_outdated(resumed_with, changes.starts_in(notes)) == is_affected


@pytest.mark.parametrize(
    ("on_nan", "gone", "is_affected"),
    [
        ("stop", {}, False),
        ("stop", {"lost": {"3": 7}}, True),
        ("restart", {}, True),
        ("continue", {"isolated": {"3": 7}}, True),
    ],
)
def test_an_old_record_of_corrected_gossip_is_outdated_if_a_worker_was_gone(on_nan, gone, is_affected):
    recorded = settings(protocol="corrected_gossip", on_nan=on_nan)
    assert is_outdated(recorded, [{"protocol_revision": 1} | gone]) == is_affected
    assert not is_outdated(recorded, [{"protocol_revision": 2} | gone])


def test_versions_leave_out_missing_packages(monkeypatch):
    monkeypatch.setattr(provenance, "_PACKAGES", ("jax", "no-such-package"))
    assert list(provenance.versions.__wrapped__()) == ["python", "gossip_jax", "jax"]


def git(root, *arguments):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
    command = ["git", "-C", root, *identity, *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def package_in(root):
    (root / "gossip_jax").mkdir(parents=True)
    (root / "gossip_jax/__init__.py").write_text("")
    return root


def test_the_commit_of_a_checkout_marks_changes(tmp_path):
    git(package_in(tmp_path), "init")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-m", "first")
    head = git(tmp_path, "rev-parse", "HEAD")
    assert provenance.commit_of(tmp_path) == head
    (tmp_path / "gossip_jax/__init__.py").write_text("changed = True")
    assert provenance.commit_of(tmp_path) == f"{head}+changes"


@pytest.mark.parametrize("target", [".venv/lib/site-packages", "."])
def test_an_installation_does_not_report_the_users_repository(tmp_path, target):
    git(tmp_path, "init")
    git(tmp_path, "commit", "--allow-empty", "-m", "the user's")
    root = package_in(tmp_path / target)
    assert provenance.commit_of(root) is None
