"""The interface between a peer and its group."""

from collections.abc import Sequence
from typing import Protocol

from gossip_jax.asynchronous.messages import Message


class Endpoint(Protocol):
    """One member's connection to a group. Every method may be called from any thread."""

    name: str

    def members(self) -> frozenset[str]:
        """Returns the names of the members as last known, without blocking."""
        ...

    def post(self, to: str, message: Message) -> None:
        """Sends a small message without blocking. It may be lost."""
        ...

    def send(self, to: str, message: Message, timeout: float) -> None:
        """Sends a message and waits for its delivery; raises ConnectionError or TimeoutError."""
        ...

    def receive(self, timeout: float) -> Sequence[Message]:
        """Returns the messages that have arrived, waiting up to `timeout` seconds for the first."""
        ...

    def close(self) -> None:
        """Leaves the group."""
        ...
