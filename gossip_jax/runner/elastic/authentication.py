"""Who may come to the coordinator: whoever knows the secret, which is never sent.

Each end names a number that was never used before, and is answered with an HMAC of both. Until then
nothing that comes is looked at, and nobody is waited for.
"""

import contextlib
import hmac
import json
import secrets
import socket
import time
from typing import Any, NamedTuple

from gossip_jax.runner.elastic.connection import Connection

_PATIENCE = 10.0  # seconds for a guest to say who it is
_MOST_GUESTS = 100  # that have not
_OTHER_SECRET = (
    "another secret: GOSSIP_JAX_SECRET, or ~/.cache/gossip_jax/secret, must be the same for all"
)


class _Guest(NamedTuple):
    nonce: str
    deadline: float
    is_known: bool = False


class Door:
    """Lets in who comes to a socket, once it has proved that it knows the secret."""

    def __init__(self, listener: socket.socket, secret: bytes):
        """Opens it."""
        listener.setblocking(False)
        self._listener, self._secret = listener, secret
        self._guests: dict[Connection, _Guest] = {}

    @property
    def watched(self) -> list[Any]:
        """What `select` is to watch for it."""
        return [self._listener, *self._guests]

    def arrived(self, readable: list[Any]) -> list[tuple[Connection, dict[str, Any]]]:
        """Who has come in: the connection, and what it said of itself."""
        now, found = time.monotonic(), []
        if self._listener in readable:
            with contextlib.suppress(OSError):
                self._greet(now)
        for connection, guest in list(self._guests.items()):
            try:
                messages = connection.receive() if connection in readable else []
                for message in messages[:1]:
                    if guest.is_known:
                        found.append((connection, message))
                        del self._guests[connection]
                    else:
                        self._guests[connection] = self._checked(connection, guest, message)
                if now > guest.deadline and connection in self._guests:
                    raise ConnectionError
            except (OSError, KeyError):
                self._dismiss(connection)
        return found

    def close(self) -> None:
        """Nobody comes in any more."""
        self._listener.close()
        for connection in list(self._guests):
            self._dismiss(connection)

    def _greet(self, now: float) -> None:
        stream, _ = self._listener.accept()
        connection, nonce = Connection(stream, _PATIENCE), secrets.token_hex(16)
        self._guests[connection] = _Guest(nonce, now + _PATIENCE)
        if len(self._guests) > _MOST_GUESTS:
            self._dismiss(next(iter(self._guests)))
        connection.send(nonce=nonce)

    def _checked(self, connection: Connection, guest: _Guest, message: dict[str, Any]) -> _Guest:
        nonces = guest.nonce, str(message["nonce"])
        if not _proves(message["proof"], self._secret, "process", *nonces):
            connection.send(refused=f"the coordinator has {_OTHER_SECRET}")
            raise ConnectionError
        connection.send(proof=_proof(self._secret, "coordinator", *nonces))
        return guest._replace(is_known=True)

    def _dismiss(self, connection: Connection) -> None:
        self._guests.pop(connection, None)
        connection.close()


def introduce(connection: Connection, secret: bytes) -> None:
    """A process's part of it.

    Raises:
      ValueError: the other end has another secret, or is no coordinator.
      OSError: it does not answer.
    """
    try:
        nonces = str(connection.receive_one()["nonce"]), secrets.token_hex(16)
        connection.send(nonce=nonces[1], proof=_proof(secret, "process", *nonces))
        answer = connection.receive_one()
        if "refused" in answer:
            raise ValueError(answer["refused"])
        proof = answer["proof"]
    except (KeyError, ConnectionError) as error:
        raise ConnectionError("what answers there is no coordinator") from error
    if not _proves(proof, secret, "coordinator", *nonces):
        raise ValueError(f"what answers there has {_OTHER_SECRET}")


def _proves(proof: object, secret: bytes, role: str, *nonces: str) -> bool:
    """Whether it is the proof; in bytes, since of texts only those in ASCII are compared."""
    own = _proof(secret, role, *nonces)
    return hmac.compare_digest(str(proof).encode(errors="replace"), own.encode())


def _proof(secret: bytes, role: str, *nonces: str) -> str:
    return hmac.new(secret, json.dumps([role, *nonces]).encode(), "sha256").hexdigest()
