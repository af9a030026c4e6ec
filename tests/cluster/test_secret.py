"""The shared secret."""

import stat

import pytest

from gossip_jax.cluster import authentication


def test_the_secret_is_created_once_and_is_private(monkeypatch, tmp_path):
    monkeypatch.delenv(authentication.SECRET_VARIABLE, raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    found = authentication.shared_secret()
    assert len(found) == 64
    assert authentication.shared_secret() == found
    (path,) = (tmp_path / "gossip_jax").iterdir()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    monkeypatch.setenv(authentication.SECRET_VARIABLE, "given\udcff")
    assert authentication.shared_secret() == b"given\xff"
    monkeypatch.delenv(authentication.SECRET_VARIABLE)
    path.write_text("")  # as a full disk leaves it
    with pytest.raises(OSError, match="cannot be used: it is empty; set GOSSIP_JAX_SECRET"):
        authentication.shared_secret()


def test_a_secret_that_cannot_be_stored_is_explained(monkeypatch, tmp_path):
    (tmp_path / "file").write_text("")
    monkeypatch.delenv(authentication.SECRET_VARIABLE, raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    with pytest.raises(OSError, match="set GOSSIP_JAX_SECRET in the environment of all"):
        authentication.shared_secret()
