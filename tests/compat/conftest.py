"""Runs stored by each release; `tools/make_stored_runs.py` makes the archives."""

import tarfile
from pathlib import Path

import pytest

ARCHIVES = Path(__file__).parent / "stored"


@pytest.fixture
def stored(tmp_path):
    """Unpacks one run of a release and returns its directory."""

    def unpack(version, name):
        with tarfile.open(ARCHIVES / f"{version}.tar.xz") as archive:
            members = [one for one in archive if one.name.partition("/")[0] == name]
            assert members, f"{version} has no stored run {name}"
            archive.extractall(tmp_path / version, members)
        return tmp_path / version / name

    return unpack
