"""Tells the runs that this user has trained from those of others, whose code must not run unasked.

A run holds a signature of the settings that name its task. The key stays in the user's home.
"""

import contextlib
import hmac
import json
import os
import secrets
from pathlib import Path

from gossip_jax.runner.config import Config

KEY = "signature"
"""In `config.json`."""


def sign(config: Config) -> str | None:
    """Returns this user's signature of a run's task; None if the home cannot hold a key."""
    with contextlib.suppress(OSError, RuntimeError):
        path = _key_file()
        if not path.exists():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
                file.write(secrets.token_bytes(32))
    return _signature(config)


def is_own(config: Config, signature: object) -> bool:
    """Returns whether this user has trained a run with this task."""
    return signature is not None and signature == _signature(config)


def _signature(config: Config) -> str | None:
    named = json.dumps([config.data.task, config.data.task_args, str(config.data.task_dir)])
    with contextlib.suppress(OSError, RuntimeError):  # the latter if there is no home
        if key := _key_file().read_bytes():
            return hmac.new(key, named.encode(), "sha256").hexdigest()
    return None


def _key_file() -> Path:
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "gossip_jax", "key")
