"""Accepts the connections of a Node.js process, which carries their bytes over the mesh. It does not import PyTorch."""

import os
import socket
import struct

# A larger buffer saves switches between the processes. The kernel caps it.
_BUFFER_BYTES = 4 * 2**20


class Listener:
    """A Unix socket with an abstract name, which leaves no file behind. Only processes of the same user can connect."""

    def __init__(self) -> None:
        self.name = f"gradmesh-{os.urandom(16).hex()}"
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(None)
        self._socket.bind(f"\0{self.name}")
        self._socket.listen(128)

    def accept(self) -> socket.socket:
        while True:
            connection = self._socket.accept()[0]
            _, user, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i")))
            if user == os.geteuid():
                connection.settimeout(None)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
                return connection
            connection.close()

    def close(self) -> None:
        self._socket.close()
