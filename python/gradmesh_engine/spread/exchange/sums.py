"""The second connection between a script and a trainer, on which batch normalization's sums do not wait behind buckets.

A note has the id of its request, the number of its layer and the number of its float64 values. The layer -1 ends the request's exchange.
"""

import contextlib
import select
import socket
import struct
from collections.abc import Callable, Collection

import torch

from ..checks.normalization import Moments, Sums
from ..copies.streams import Clock
from ..copies.wire import memory_of
from ..doubts import Doubt

_HEADER = struct.Struct("<qii")
_END = -1
_MAX_VALUES = 2**24
_POLL_MILLISECONDS = 500


class SumsLine:
    """Only the thread that computes uses it, so a note needs no other one."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._unread = bytearray()
        self._poll = select.poll()
        self._poll.register(connection, select.POLLIN)

    def send(self, request: int, layer: int, values: torch.Tensor) -> None:
        self._write(b"".join([_HEADER.pack(request, layer, values.numel()), memory_of(values)]))

    def end(self, request: int) -> None:
        self._write(_HEADER.pack(request, _END, 0))

    def receive(self, request: int, layer: int, width: int, goes_on: Callable[[], bool] = lambda: True) -> torch.Tensor | None:
        """Returns rows of so many values, or None if the other end has given up or has another layer."""
        while self._fill(_HEADER.size, goes_on):
            own_request, own_layer, count = _HEADER.unpack_from(self._unread)
            end = _HEADER.size + 8 * count
            if own_request > request or not 0 <= count <= _MAX_VALUES or not self._fill(end, goes_on):
                break
            values, self._unread = self._unread[_HEADER.size : end], self._unread[end:]
            if own_request == request:
                fits = own_layer == layer and count > 0 and count % width == 0
                return torch.frombuffer(values, dtype=torch.float64).view(-1, width) if fits else None
        return None

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def forget(self) -> None:
        self._socket.close()

    def _write(self, data: bytes) -> None:
        # The next `receive` reports a closed connection.
        with contextlib.suppress(OSError):
            self._socket.sendall(data, socket.MSG_NOSIGNAL)

    def _fill(self, size: int, goes_on: Callable[[], bool]) -> bool:
        with contextlib.suppress(OSError):
            while len(self._unread) < size:
                if not self._poll.poll(_POLL_MILLISECONDS):
                    if not goes_on():
                        break
                elif data := self._socket.recv(2**16):
                    self._unread += data
                else:
                    break
        return len(self._unread) >= size


class TrainerSums(Sums):
    """A trainer sends its own sums to the script, and gets those of all other parts."""

    def __init__(self, line: SumsLine, request: int, clock: Clock, before_waiting: Callable[[], None], layers: Collection[int] | None):
        self._line, self._request, self._clock, self._before_waiting, self._layers = line, request, clock, before_waiting, layers

    def moments(self, layer: int, own: Moments) -> Moments:
        vector = own.as_vector()
        return own.combined(torch.cat([vector[None], self._swap(layer, vector)]))

    def gradients(self, layer: int, own: torch.Tensor) -> torch.Tensor | None:
        if self._layers is not None and layer not in self._layers:
            return None
        return own + self._swap(layer, own.flatten().cpu().double()).to(own).view_as(own)

    def _swap(self, layer: int, own: torch.Tensor) -> torch.Tensor:
        self._line.send(self._request, layer, own)
        self._before_waiting()
        with self._clock.waiting():
            others = self._line.receive(self._request, layer, len(own))
        if others is None:
            raise Doubt("its parts have not normalized together", may_pass=True)
        return others
