"""A socket that carries messages, one line of JSON each."""

import contextlib
import socket
import threading
from ipaddress import ip_address

from gossip_jax.cluster.messages import Message, ProtocolError, Route, decode, encode
from gossip_jax.runner.util.address import canonical_ip

MAX_MESSAGE_BYTES = 1 << 18  # 256 KiB: room for the names of all processes of the largest run


class Connection:
    """One end of a connection."""

    def __init__(self, stream: socket.socket, timeout: float):
        """Takes over a connected socket. Sending and receiving give up after `timeout` seconds."""
        stream.settimeout(timeout)
        if stream.family != socket.AF_UNIX:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket = stream
        self._partial_line = b""
        self._send_lock = threading.Lock()
        self.timeout = timeout

    def fileno(self) -> int:
        """Returns the file descriptor, for `select`."""
        return self._socket.fileno()

    @property
    def route(self) -> Route | None:
        """The addresses of the two ends; None if both are on this machine.

        On one machine, the two addresses may still differ: Debian resolves its host name to 127.0.1.1.
        """
        local = canonical_ip(self._socket.getsockname()[0])
        remote = canonical_ip(self._socket.getpeername()[0])
        if local == remote or ip_address(local).is_loopback:
            return None
        return Route(local, remote)

    def send(self, message: Message) -> None:
        """Sends a message. Thread-safe.

        Raises:
          OSError: the connection is lost, or the other end does not read.
        """
        with self._send_lock:
            self._socket.sendall(encode(message) + b"\n")

    def try_send(self, message: Message) -> None:
        """Sends a message, ignoring a lost connection: the next `receive` reports that."""
        with contextlib.suppress(OSError):
            self.send(message)

    def receive(self) -> list[Message]:
        """Waits for data, and returns the messages that it completes, if any.

        Raises:
          ProtocolError: a message is invalid or too long.
          OSError: the connection is closed or lost, or nothing arrived in time.
        """
        received = self._socket.recv(MAX_MESSAGE_BYTES)
        if not received:
            raise ConnectionError("its connection was closed")
        *lines, self._partial_line = (self._partial_line + received).split(b"\n")
        if len(self._partial_line) > MAX_MESSAGE_BYTES:
            raise ProtocolError(f"it sent a message of more than {MAX_MESSAGE_BYTES} bytes")
        return [decode(line) for line in lines]

    def receive_one(self) -> Message:
        """Waits for a reply. Call it only if exactly one is due. It raises as `receive` does."""
        while True:
            messages = self.receive()
            if messages:
                return messages[0]

    def close_gracefully(self, timeout: float) -> None:
        """Stops sending, and closes once the other end has closed or is silent for `timeout` seconds.

        Until then it discards what arrives, because closing a socket with unread data makes TCP drop
        what was sent last.
        """
        with contextlib.suppress(OSError):
            self._socket.settimeout(timeout)
            self._socket.shutdown(socket.SHUT_WR)
            while self._socket.recv(MAX_MESSAGE_BYTES):
                pass
        self.close()

    def close(self) -> None:
        """Closes the connection at once."""
        self._socket.close()
