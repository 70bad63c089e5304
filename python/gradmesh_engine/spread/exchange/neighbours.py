"""A trainer's connections to other trainers, and the weights that it passes on through them.

The script names each such connection by a number, its edge. A trainer that cannot do its share of an exchange closes the edges that the
exchange uses, so that the whole chain gives up and no stale message remains.
"""

import collections
import contextlib
import threading
from collections.abc import Callable, Iterator

import torch

from ..copies.wire import CPU, Attachment, Connection, Form, Header, bytes_of, pieces_of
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
            edge = connection.receive()["edge"]
            self._edges[edge] = connection
            self._script.send({"type": "edge", "edge": edge, "isOpen": True}, CPU)
            connection.wait_for_hangup()
            self.close(edge)
            self._script.send({"type": "edge", "edge": edge, "isOpen": False}, CPU)


class Arrivals:
    """The weights of one request. They are read when the forward pass needs them, and passed on piece by piece.

    Args:
        route: Has the edge `up` on which they come, the edge `down`, whether that has a lane, and the `token` of the exchange.
        arriving: The tensors to fill, in the order of their arrival.
        relayed: Those that the next trainer lacks, in the same order. Some may be here already.
    """

    def __init__(
        self,
        neighbours: Neighbours,
        route: Header,
        arriving: list[tuple[torch.Tensor, Form]],
        relayed: list[tuple[torch.Tensor, Form]],
        device: torch.device,
    ) -> None:
        self._neighbours, self._route, self._device = neighbours, route, device
        self._arriving = collections.OrderedDict((id(tensor), (tensor, form)) for tensor, form in arriving)
        self._relayed = collections.deque(relayed)

    def wait(self, needed: torch.Tensor | None = None, leaving: int = 0) -> None:
        """Reads on until a tensor has arrived, or else all but the last few. Raises `BrokenChain`."""
        try:
            self._pass_on_present()
            while len(self._arriving) > leaving if needed is None else id(needed) in self._arriving:
                self._read_next()
                self._pass_on_present()
        except BrokenChain:
            self._arriving.clear()
            self._relayed.clear()
            raise

    def _read_next(self) -> None:
        tensor, form = self._arriving.popitem(last=False)[1]
        is_relayed = bool(self._relayed) and self._relayed[0][0] is tensor
        on_piece: Callable[[torch.Tensor], None] | None = self._pass_on if is_relayed else None
        if is_relayed:
            self._relayed.popleft()
        if self._route.get("up") is None:
            self._neighbours.get(None).read_into(tensor, form, on_piece)
            return
        for piece in pieces_of(bytes_of(tensor, form)):
            with self._from_neighbour() as up:
                header = up.receive()
                if header.get("token") != self._route["token"] or header["forms"][0][1] != [len(piece)]:
                    raise BrokenChain
                up.read_into(piece, header["forms"][0], on_piece)

    @contextlib.contextmanager
    def _from_neighbour(self) -> Iterator[Connection]:
        try:
            yield self._neighbours.get(self._route["up"])
        except (OSError, ValueError) as error:
            raise BrokenChain from error

    def _pass_on_present(self) -> None:
        while self._relayed and id(self._relayed[0][0]) not in self._arriving:
            for piece in pieces_of(bytes_of(*self._relayed.popleft())):
                self._pass_on(piece)

    def _pass_on(self, piece: torch.Tensor) -> None:
        # If the edge is gone, the next trainer notices that itself.
        with contextlib.suppress(BrokenChain):
            down = self._neighbours.get(self._route["down"])
            down.send({"token": self._route["token"]}, self._device, [Attachment(piece, by_lane=self._route["hasLaneDown"])])
