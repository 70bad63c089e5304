"""The messages in which gradients travel, and the thread in which a trainer adds its own to those from further down its chain.

A gradient is named by its weight's key, and travels in pieces along its first dimension.
"""

import contextlib
import threading
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch

from ..copies.streams import mark, own_stream, wait_for_mark
from ..copies.wire import PIECE_BYTES, Attachment, Connection, Header

# Gradients leave during the backward pass, in messages of at least this size.
_MESSAGE_BYTES = 2**20
_MIN_PACKED_BYTES = 2**16
_SAMPLED_VALUES = 64


class Piece(NamedTuple):
    key: int
    start: int
    stop: int
    values: torch.Tensor
    # If it is set, `values` has only these rows, which count from `start`. The others are 0.
    rows: torch.Tensor | None = None

    def add_to(self, gradient: torch.Tensor) -> torch.Tensor:
        """Returns the range of the gradient that has changed."""
        target: torch.Tensor = torch.atleast_1d(gradient)[self.start : self.stop]
        values = self.values.to(target.device)
        if self.rows is not None:
            return target.index_add_(0, self.rows.to(target.device), values.to(target.dtype))
        if values.shape != target.shape:
            raise ValueError(f"a gradient has the shape {list(values.shape)} instead of {list(target.shape)}")
        return target.add_(values)


def read_pieces(connection: Connection, header: Header) -> list[Piece]:
    tensors = iter(connection.read_tensors(header))
    return [
        Piece(int(key), int(start), int(stop), next(tensors), next(tensors) if has_rows else None)
        for key, start, stop, has_rows in header["pieces"]
    ]


def packed(piece: Piece) -> Piece:
    """Leaves out rows of zeros, as an embedding has them, and the low bits that autocast leaves empty. Nothing is lost."""
    values, rows = piece.values, piece.rows
    if values.nbytes < _MIN_PACKED_BYTES or rows is not None:
        return piece
    if values.ndim == 2 and 2 * int(values[:, 0].count_nonzero()) < len(values):
        found = values.count_nonzero(1).nonzero()[:, 0]
        if 2 * len(found) < len(values):
            values, rows = values[found], found
    if values.dtype == torch.float32 and values.is_contiguous():
        sample = values.view(-1)[:_SAMPLED_VALUES]
        for dtype in (torch.bfloat16, torch.float16):
            if torch.equal(sample.to(dtype).float(), sample) and torch.equal((narrow := values.to(dtype)).float(), values):
                values = narrow
                break
    return piece._replace(values=values, rows=rows)


class Sums:
    """Puts the pieces together in the script's process. `sources` has the tensors whose gradients may arrive, by key."""

    def __init__(self, sources: Mapping[int, torch.Tensor]) -> None:
        self.gradients: dict[int, torch.Tensor] = {}
        self._sources = sources

    def add(self, piece: Piece) -> None:
        key, source, values = piece.key, self._sources[piece.key], piece.values
        if key not in self.gradients:
            if piece.rows is None and values.shape == (source.shape or (1,)):
                self.gradients[key] = values.to(source.dtype).view(source.shape)
                return
            self.gradients[key] = torch.zeros_like(source, device=values.device)
        piece.add_to(self.gradients[key])


class Summing:
    """Sends one backward pass's gradients up the chain while that pass goes on.

    Args:
        tag: It is in each message. The last one has `isLast`.
        is_chained: Whether any trainer adds to these gradients or passes them on. Large ones are then cut, so that all links work at once.
    """

    def __init__(self, up: Connection, down: Connection | None, tag: Header, device: torch.device, is_chained: bool, by_lane: bool) -> None:
        self._up, self._down, self._tag, self._device, self._is_chained, self._by_lane = up, down, tag, device, is_chained, by_lane
        self._own: dict[int, list[tuple[torch.Tensor, Any]]] = {}
        self._has_ended = False
        self._changed = threading.Condition()
        self._ready: list[Piece] = []
        self._is_complete = False
        self._thread = threading.Thread(target=self._run, name="gradmesh-sums", daemon=True)
        self._thread.start()

    def add(self, key: int, gradient: torch.Tensor) -> None:
        """Takes a gradient that nothing else uses."""
        with self._changed:
            self._own.setdefault(key, []).append((gradient, mark(gradient.device)))
            self._changed.notify()

    def add_all(self, gradients: dict[int, torch.Tensor]) -> None:
        while gradients:
            self.add(*gradients.popitem())

    def finish(self) -> bool:
        """Waits until all gradients are on their way. Returns False if the chain has broken."""
        with self._changed:
            self._has_ended = True
            self._changed.notify()
        self._thread.join()
        return self._is_complete

    def _run(self) -> None:
        # `finish` reports a lost neighbour. Any other error also goes to the trainer's log.
        with contextlib.suppress(OSError), own_stream(self._device):
            if self._down is not None:
                self._add_to_received(self._down)
            while (own := self._take(None)) is not None:
                for piece in self._cut(*own):
                    self._queue(piece)
            self._send(is_last=True)
            self._is_complete = True

    def _add_to_received(self, down: Connection) -> None:
        own = None
        for piece in self._received(down):
            if piece.start == 0:
                own = self._take(piece.key)
            self._queue(piece if own is None else Piece(*piece[:3], piece.add_to(own[1])))

    def _received(self, down: Connection) -> Iterator[Piece]:
        header: Header = {}
        while not header.get("isLast"):
            header = down.receive()
            if header.get("token") != self._tag["token"]:
                raise ConnectionError("the message belongs to an abandoned exchange")
            yield from read_pieces(down, header)

    def _take(self, key: int | None) -> tuple[int, torch.Tensor] | None:
        """Waits for the gradient with this key, or for any. Returns None if the backward pass has ended without it."""
        with self._changed:
            self._changed.wait_for(lambda: self._has_ended or (bool(self._own) if key is None else key in self._own))
            key = next(iter(self._own), None) if key is None else key
            if key is None or key not in self._own:
                return None
            entries = self._own.pop(key)
        for gradient, ready in entries:
            wait_for_mark(ready, gradient)
        # A weight that several checkpointed blocks share gets a gradient from each.
        return key, sum((gradient for gradient, _ in entries[1:]), entries[0][0])

    def _cut(self, key: int, gradient: torch.Tensor) -> Iterator[Piece]:
        rows = torch.atleast_1d(gradient)
        step = max(1, len(rows) * PIECE_BYTES // max(1, rows.nbytes) if self._is_chained else len(rows))
        for start in range(0, max(1, len(rows)), step):
            yield Piece(key, start, min(start + step, len(rows)), rows[start : start + step])

    def _queue(self, piece: Piece) -> None:
        self._ready.append(piece if self._by_lane else packed(piece))
        if sum(piece.values.nbytes for piece in self._ready) >= _MESSAGE_BYTES:
            self._send(is_last=False)

    def _send(self, is_last: bool) -> None:
        pieces = [(*piece[:3], piece.rows is not None) for piece in self._ready]
        tensors = [Attachment(t, by_lane=self._by_lane) for piece in self._ready for t in (piece.values, piece.rows) if t is not None]
        self._up.send({**self._tag, "type": "gradients", "pieces": pieces, "isLast": is_last}, self._device, tensors)
        self._ready = []
