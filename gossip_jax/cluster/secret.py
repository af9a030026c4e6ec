"""The shared secret that the processes of a run authenticate with."""

import contextlib
import errno
import os
import secrets
from pathlib import Path

from gossip_jax.runner.util import cache
from gossip_jax.runner.util.files import user_cache

SECRET_VARIABLE = "GOSSIP_JAX_SECRET"


def shared_secret() -> bytes:
    """Returns the secret from the environment, or else from a file that is created on first use.

    Raises:
      OSError: the file cannot be created or read.
    """
    if given := os.environ.get(SECRET_VARIABLE):
        return os.fsencode(given)  # the same bytes in any locale
    path = user_cache() / "secret"
    try:
        cache.private_root()
        if not path.exists():
            _create(path)
        if not (secret := path.read_bytes()):  # anybody could guess an empty one
            raise OSError(errno.ENODATA, "it is empty")
        return secret
    except OSError as error:
        raise OSError(
            f"the shared secret {path} cannot be used: {error.strerror}; set {SECRET_VARIABLE} in the "
            f"environment of all processes"
        ) from error


def _create(path: Path) -> None:
    """Creates the file atomically. If several processes do so at once, the first one wins."""
    temporary = path.with_name(f"secret.{secrets.token_hex(8)}")
    with open(os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600), "w") as file:
        file.write(secrets.token_hex(32))
    with contextlib.suppress(FileExistsError):
        os.link(temporary, path)
    temporary.unlink()
