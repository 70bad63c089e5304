"""Lets the parts of a sharded replica tell each other which collective they need next, and notices when one of them has died.

Every two parts have a TCP connection. A message takes microseconds, and never waits for a GPU.
"""

import contextlib
import os
import secrets
import select
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass

from ..devices.backends import POLL, listen

PROPOSAL_BITS = 36
_MESSAGE = struct.Struct("<q")
# The message of a part that has left the session.
_LEFT = -1
_SECRET_BYTES = 16
_CONNECT_SECONDS = 10
# A machine that has lost its power closes no connection. The kernel gives up on it after about this long.
_SILENT_SECONDS = 15


@dataclass
class Address:
    """Where a part listens. Any other program may connect too, so a part begins with the secret."""

    host: str
    port: int
    secret: str


class Proposals:
    def __init__(self, index: int) -> None:
        self._index = index
        self._listener: socket.socket | None = None
        self._connections: list[socket.socket] = []
        self._has_left = True
        # A connection must end with this process, and not with the last worker of its DataLoader.
        os.register_at_fork(after_in_child=self._close)

    def listen(self, spans_nodes: bool) -> Address:
        """Prepares a session, and returns the address that the other parts need for it."""
        self._listener = listen(spans_nodes)
        host, port = self._listener.getsockname()[:2]
        return Address(host, port, secrets.token_hex(_SECRET_BYTES))

    def connect(self, addresses: list[Address], check: Callable[[], None]) -> None:
        """Starts a session with the parts at these addresses, which include this one's. All of them have ended the previous one.

        Args:
            check: Is called during a wait, which it may end with an exception.

        Raises:
            OSError: A part cannot be reached.
        """
        own, listener, self._listener = addresses[self._index], self._listener, None
        assert listener is not None
        self._close()
        with listener:
            for address in addresses[: self._index]:
                self._add(socket.create_connection((address.host, address.port), _CONNECT_SECONDS, (own.host, 0)))
                self._connections[-1].sendall(bytes.fromhex(address.secret))
            while len(self._connections) < len(addresses) - 1:
                check()
                if select.select([listener], [], [], POLL.total_seconds())[0]:
                    self._admit(listener.accept()[0], bytes.fromhex(own.secret))
        self._has_left = False

    def leave(self) -> None:
        """Ends the session, so that no other part waits for this one. The connections stay open, because this part has not died."""
        if not self._has_left:
            self._has_left = True
            self._send(_LEFT)

    def has_lost_part(self) -> bool:
        poller = select.poll()
        for connection in self._connections:
            with contextlib.suppress(ValueError):
                poller.register(connection, select.POLLRDHUP)
        return bool(poller.poll(0))

    def exchange(self, proposal: int, gives_up: Callable[[], bool]) -> list[int] | None:
        """Returns the proposals of all parts in any order, or None if one of them has left or `gives_up` returns true."""
        self._send(proposal)
        proposals = [proposal]
        for connection in self._connections:
            proposals.append(_receive(connection, gives_up))
            if proposals[-1] == _LEFT:
                return None
        return proposals

    def _admit(self, connection: socket.socket, secret: bytes) -> None:
        connection.settimeout(_CONNECT_SECONDS)
        with contextlib.suppress(OSError):
            if secrets.compare_digest(connection.recv(_SECRET_BYTES), secret):
                return self._add(connection)
        connection.close()

    def _add(self, connection: socket.socket) -> None:
        connection.settimeout(POLL.total_seconds())
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        options = {socket.TCP_NODELAY: 1, socket.TCP_KEEPIDLE: 2, socket.TCP_KEEPINTVL: 2, socket.TCP_USER_TIMEOUT: 1000 * _SILENT_SECONDS}
        for option, value in options.items():
            connection.setsockopt(socket.IPPROTO_TCP, option, value)
        self._connections.append(connection)

    def _send(self, value: int) -> None:
        for connection in self._connections:
            # The next read from a broken connection fails too.
            with contextlib.suppress(OSError):
                connection.sendall(_MESSAGE.pack(value))

    def _close(self) -> None:
        connections, self._connections = self._connections, []
        for connection in connections:
            connection.close()


def _receive(connection: socket.socket, gives_up: Callable[[], bool]) -> int:
    """Returns a part's next message. A part that has died counts as having left."""
    data = b""
    while len(data) < _MESSAGE.size:
        try:
            piece = connection.recv(_MESSAGE.size - len(data))
        except OSError as error:
            # Only the socket's own time limit has no error number.
            if error.errno is None and not gives_up():
                continue
            return _LEFT
        if not piece:
            return _LEFT
        data += piece
    return int(_MESSAGE.unpack(data)[0])
