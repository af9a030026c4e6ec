"""The secret by which the processes of a user know each other."""

import contextlib
import errno
import os
import secrets
from pathlib import Path

from gossip_jax.runner.util.files import user_cache

VARIABLE = "GOSSIP_JAX_SECRET"


def shared_secret() -> bytes:
    """That of the environment, or else of a file that this user's commands share: the first makes it.

    Raises:
      OSError: the file cannot be made or read.
    """
    if given := os.environ.get(VARIABLE):
        return os.fsencode(given)  # the same bytes in any locale
    path = user_cache() / "secret"
    try:
        if not path.exists():
            _make(path)
        if not (found := path.read_bytes()):  # everybody would know it
            raise OSError(errno.ENODATA, "it is empty")
        return found
    except OSError as error:
        raise OSError(
            f"{path}, the secret by which processes know each other, cannot be used: {error.strerror}; "
            f"set {VARIABLE} in the environment of all"
        ) from error


def _make(path: Path) -> None:
    """Several processes may do so at once: the file is there whole, and the first one's stays."""
    path.parent.mkdir(parents=True, exist_ok=True)
    own = path.with_name(f"secret.{secrets.token_hex(8)}")
    with open(os.open(own, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600), "w") as file:
        file.write(secrets.token_hex(32))
    with contextlib.suppress(FileExistsError):
        os.link(own, path)
    own.unlink()
