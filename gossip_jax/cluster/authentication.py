"""Mutual challenge-response authentication between supervisors and the coordinator.

Each end sends a nonce and proves that it knows the shared secret by an HMAC of both nonces; the secret
is never sent. The coordinator never blocks on a connection that has not been authenticated.

A *supervisor* is the parent of one training process, and the *coordinator* tracks a run's supervisors.
"""

import contextlib
import dataclasses
import errno
import hmac
import json
import os
import secrets
import socket
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from gossip_jax.cluster import messages
from gossip_jax.cluster.connection import Connection
from gossip_jax.cluster.messages import Hello, ProtocolError, Refused, Report
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.files import user_cache

SECRET_VARIABLE = "GOSSIP_JAX_SECRET"
_HANDSHAKE_TIMEOUT = 10.0  # seconds
_MAX_PENDING = 100  # unfinished handshakes; beyond this, the oldest is dropped
_WRONG_SECRET = (
    "a different secret: GOSSIP_JAX_SECRET, or ~/.cache/gossip_jax/secret, must be the same for all "
    "processes"
)


def shared_secret() -> bytes:
    """Returns the secret from the environment, or else from a file that is created on first use.

    Raises:
      OSError: the file cannot be created or read.
    """
    environment_secret = os.environ.get(SECRET_VARIABLE)
    if environment_secret:
        return os.fsencode(environment_secret)  # the same bytes in any locale
    path = user_cache() / "secret"
    try:
        cache.private_root()  # creates the file's folder, and closes it to other users
        if not path.exists():
            _create_secret(path)
        secret = path.read_bytes()
        if not secret:  # anybody could guess an empty one
            raise OSError(errno.ENODATA, "it is empty")
        return secret
    except OSError as error:
        raise OSError(
            f"the shared secret {path} cannot be used: {error.strerror}; set {SECRET_VARIABLE} in the "
            f"environment of all processes"
        ) from error


def _create_secret(path: Path) -> None:
    """Creates the file atomically. If several processes do so at once, the first one wins."""
    temporary = path.with_name(f"secret.{secrets.token_hex(8)}")
    with open(os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600), "w") as file:
        file.write(secrets.token_hex(32))
    with contextlib.suppress(FileExistsError):
        os.link(temporary, path)
    temporary.unlink()


@dataclasses.dataclass
class _Pending:
    """A connection that has not sent its `Hello` yet."""

    nonce: str
    deadline: float
    is_authenticated: bool = False


class Authenticator:
    """The coordinator's side: accepts connections and authenticates them, without blocking."""

    def __init__(self, listeners: Sequence[socket.socket], secret: bytes):
        for listener in listeners:
            listener.setblocking(False)
        self._listeners = listeners
        self._secret = secret
        self._pending: dict[Connection, _Pending] = {}

    @property
    def sockets(self) -> list[Any]:
        """The sockets to pass to `select`."""
        return [*self._listeners, *self._pending]

    def poll(self, readable: list[Any]) -> list[tuple[Connection, Hello | Report]]:
        """Advances the handshakes, given the result of `select`, and returns those that completed."""
        now = time.monotonic()
        completed = []
        for listener in self._listeners:
            if listener in readable:
                with contextlib.suppress(OSError):
                    self._accept(listener, now)
        for connection, pending in list(self._pending.items()):
            try:
                received = connection.receive() if connection in readable else []
                # The two ends take turns in a handshake, so only one message is due.
                hello = self._advance(connection, pending, received[0]) if received else None
                if hello:
                    completed.append((connection, hello))
                    del self._pending[connection]
                elif now > pending.deadline:
                    self._drop(connection)
            except OSError as error:
                if pending.is_authenticated and isinstance(error, ProtocolError):
                    connection.try_send(Refused("the coordinator runs a different version"))
                self._drop(connection)
        return completed

    def close(self) -> None:
        """Closes the listening sockets and all pending connections."""
        for listener in self._listeners:
            listener.close()
        for connection in list(self._pending):
            self._drop(connection)

    def _accept(self, listener: socket.socket, now: float) -> None:
        """Accepts a connection, and sends it a challenge."""
        stream, _ = listener.accept()
        connection = Connection(stream, _HANDSHAKE_TIMEOUT)
        nonce = secrets.token_hex(16)
        self._pending[connection] = _Pending(nonce, now + _HANDSHAKE_TIMEOUT)
        if len(self._pending) > _MAX_PENDING:
            oldest = next(iter(self._pending))
            self._drop(oldest)
        connection.send(messages.Challenge(nonce))

    def _advance(
        self, connection: Connection, pending: _Pending, message: messages.Message
    ) -> Hello | Report | None:
        """Handles one message of a handshake. Returns the message if it completes the handshake."""
        match message:
            case Hello() | Report() if pending.is_authenticated:
                return message
            case messages.Response(nonce, proof) if not pending.is_authenticated:
                if not _is_valid(proof, self._secret, "process", pending.nonce, nonce):
                    connection.send(Refused(f"the coordinator has {_WRONG_SECRET}"))
                    raise ConnectionError
                own_proof = _proof(self._secret, "coordinator", pending.nonce, nonce)
                connection.send(messages.Accepted(own_proof))
                pending.is_authenticated = True
                return None
            case _:
                raise ProtocolError

    def _drop(self, connection: Connection) -> None:
        self._pending.pop(connection, None)
        connection.close()


def authenticate(connection: Connection, secret: bytes) -> None:
    """Performs the supervisor's side of the handshake.

    Raises:
      ValueError: the other end has a different secret.
      OSError: it does not answer, or is not a coordinator.
    """
    try:
        challenge = connection.receive_one()
        if not isinstance(challenge, messages.Challenge):
            raise ProtocolError
        nonce = secrets.token_hex(16)
        proof = _proof(secret, "process", challenge.nonce, nonce)
        connection.send(messages.Response(nonce, proof))
        answer = connection.receive_one()
        if not isinstance(answer, messages.Accepted | Refused):
            raise ProtocolError
    except ConnectionError as error:
        raise ConnectionError("the server there is not a coordinator of this version") from error
    if isinstance(answer, Refused):
        raise ValueError(answer.reason)
    if not _is_valid(answer.proof, secret, "coordinator", challenge.nonce, nonce):
        raise ValueError(f"the server there has {_WRONG_SECRET}")


def _is_valid(proof: str, secret: bytes, role: str, *nonces: str) -> bool:
    # The proofs are compared as bytes, because `compare_digest` refuses strings that are not ASCII.
    return hmac.compare_digest(proof.encode(errors="replace"), _proof(secret, role, *nonces).encode())


def _proof(secret: bytes, role: str, *nonces: str) -> str:
    """Returns the HMAC of the nonces. With the role, one end cannot replay the other's proof."""
    return hmac.new(secret, json.dumps([role, *nonces]).encode(), "sha256").hexdigest()
