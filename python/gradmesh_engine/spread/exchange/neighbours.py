"""A trainer's connections to other trainers.

The script names each such connection by a number, its edge. A trainer that cannot do its share of an exchange closes the edges that the
exchange uses, so that the whole chain gives up and no stale message remains.
"""

import contextlib
import threading

from ..copies.wire import Connection
from ..messages import EdgeChange
from ..sockets import Listener


class BrokenChain(BaseException):
    """Ends a request for which a neighbour is missing. A model's own `except Exception` does not catch it."""


class Neighbours:
    """Accepts the connections that the worker makes, and tells the script about them."""

    def __init__(self, listener: Listener, script: Connection) -> None:
        self._script = script
        self._edges: dict[int, Connection] = {}
        threading.Thread(target=self._accept_all, args=(listener,), name="gradmesh-neighbours", daemon=True).start()

    def get(self, edge: int | None) -> Connection:
        """None stands for the script."""
        connection = self._script if edge is None else self._edges.get(edge)
        if connection is None:
            raise BrokenChain
        return connection

    def close(self, *edges: int | None) -> None:
        for edge in edges:
            if edge is not None and (connection := self._edges.pop(edge, None)) is not None:
                connection.close()

    def _accept_all(self, listener: Listener) -> None:
        while True:
            threading.Thread(target=self._keep, args=(Connection(listener.accept()),), name="gradmesh-neighbour", daemon=True).start()

    def _keep(self, connection: Connection) -> None:
        # The script learns of an edge only if its introduction has arrived.
        with contextlib.suppress(OSError), contextlib.closing(connection):
            edge = connection.receive().body.edge
            self._edges[edge] = connection
            self._script.tell(EdgeChange(edge, is_open=True))
            connection.wait_for_hangup()
            self.close(edge)
            self._script.tell(EdgeChange(edge, is_open=False))
