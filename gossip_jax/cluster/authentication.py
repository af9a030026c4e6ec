"""Mutual challenge-response authentication between supervisors and the coordinator.

Each end sends a nonce and proves that it knows the shared secret by an HMAC of both nonces; the secret
is never sent. The coordinator never blocks on a connection that has not been authenticated.
"""

import contextlib
import dataclasses
import hmac
import json
import secrets
import socket
import time
from typing import Any

from gossip_jax.cluster.connection import Connection
from gossip_jax.cluster.messages import (
    Accepted,
    Challenge,
    Data,
    Devices,
    Hello,
    Message,
    ProtocolError,
    Refused,
    Response,
)

_HANDSHAKE_TIMEOUT = 10.0  # seconds
_MAX_PENDING = 100
_WRONG_SECRET = (
    "a different secret: GOSSIP_JAX_SECRET, or ~/.cache/gossip_jax/secret, must be the same for all "
    "processes"
)


@dataclasses.dataclass
class _Pending:
    """A connection that has not sent its `Hello` yet."""

    nonce: str
    deadline: float
    is_authenticated: bool = False


class Authenticator:
    """The coordinator's side: accepts connections and authenticates them, without blocking."""

    def __init__(self, listener: socket.socket, secret: bytes):
        listener.setblocking(False)
        self._listener, self._secret = listener, secret
        self._pending: dict[Connection, _Pending] = {}

    @property
    def sockets(self) -> list[Any]:
        """The sockets to pass to `select`."""
        return [self._listener, *self._pending]

    def poll(self, readable: list[Any]) -> list[tuple[Connection, Hello | Devices | Data]]:
        """Advances the handshakes, given the result of `select`, and returns those that completed."""
        now, completed = time.monotonic(), []
        if self._listener in readable:
            with contextlib.suppress(OSError):
                self._accept(now)
        for connection, pending in list(self._pending.items()):
            try:
                messages = connection.receive() if connection in readable else []
                if messages and (hello := self._advance(connection, pending, messages[0])):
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
        """Closes the listening socket and all pending connections."""
        self._listener.close()
        for connection in list(self._pending):
            self._drop(connection)

    def _accept(self, now: float) -> None:
        stream, _ = self._listener.accept()
        connection, nonce = Connection(stream, _HANDSHAKE_TIMEOUT), secrets.token_hex(16)
        self._pending[connection] = _Pending(nonce, now + _HANDSHAKE_TIMEOUT)
        if len(self._pending) > _MAX_PENDING:
            self._drop(next(iter(self._pending)))
        connection.send(Challenge(nonce))

    def _advance(
        self, connection: Connection, pending: _Pending, message: Message
    ) -> Hello | Devices | Data | None:
        match message:
            case Hello() | Devices() | Data() if pending.is_authenticated:
                return message
            case Response(nonce, proof) if not pending.is_authenticated:
                if not _is_valid(proof, self._secret, "process", pending.nonce, nonce):
                    connection.send(Refused(f"the coordinator has {_WRONG_SECRET}"))
                    raise ConnectionError
                connection.send(Accepted(_proof(self._secret, "coordinator", pending.nonce, nonce)))
                pending.is_authenticated = True
                return None
            case _:
                raise ProtocolError

    def _drop(self, connection: Connection) -> None:
        self._pending.pop(connection, None)
        connection.close()


def authenticate(connection: Connection, secret: bytes) -> None:
    """The supervisor's side of the handshake.

    Raises:
      ValueError: the other end has a different secret.
      OSError: it does not answer, or is not a coordinator.
    """
    try:
        challenge = connection.receive_one()
        if not isinstance(challenge, Challenge):
            raise ProtocolError
        nonces = challenge.nonce, secrets.token_hex(16)
        connection.send(Response(nonces[1], _proof(secret, "process", *nonces)))
        answer = connection.receive_one()
        if not isinstance(answer, Accepted | Refused):
            raise ProtocolError
    except ConnectionError as error:
        raise ConnectionError("the server there is not a coordinator of this version") from error
    if isinstance(answer, Refused):
        raise ValueError(answer.reason)
    if not _is_valid(answer.proof, secret, "coordinator", *nonces):
        raise ValueError(f"the server there has {_WRONG_SECRET}")


def _is_valid(proof: str, secret: bytes, role: str, *nonces: str) -> bool:
    # As bytes, because `compare_digest` accepts only ASCII strings.
    return hmac.compare_digest(proof.encode(errors="replace"), _proof(secret, role, *nonces).encode())


def _proof(secret: bytes, role: str, *nonces: str) -> str:
    return hmac.new(secret, json.dumps([role, *nonces]).encode(), "sha256").hexdigest()
