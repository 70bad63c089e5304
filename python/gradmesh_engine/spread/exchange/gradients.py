"""The pieces in which gradients travel, and how a trainer adds its own to those from further down its chain."""

import contextlib
import threading
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch

from ...compat.torch_calls import flatten, unflatten, unobserved
from ..copies.buckets import BucketForm, members_of, pieces_of
from ..copies.streams import mark, wait_for_mark
from ..copies.wire import SMALL_BYTES, Arrived, Connection, Packet
from ..messages import GradientPiece, GradientsEnd, Request

_MIN_PACKED_BYTES = 2**16
_SAMPLED_VALUES = 64
_COLUMNS = 128

# Those of a bucket's tensors, in its order.
Gradients = list[torch.Tensor | None]


class Piece(NamedTuple):
    bucket: int
    number: int
    # The bucket's tensors that have a gradient, unless all do.
    members: list[int] | None
    values: torch.Tensor
    # If it is set, `values` has only these rows. The others are 0.
    rows: torch.Tensor | None = None
    # If it is set, the values have come through a lane, and are wrong unless this flag on the GPU is true.
    is_valid: torch.Tensor | None = None

    @staticmethod
    def of(message: GradientPiece, arrived: Arrived) -> Piece:
        values, *rows = arrived.tensors
        return Piece(message.bucket, message.index, message.members, values, rows[0] if rows else None, arrived.is_valid)

    def tensors(self) -> list[torch.Tensor]:
        return [tensor for tensor in (self.values, self.rows, self.is_valid) if tensor is not None]

    def vector_for(self, members: Sequence[torch.Tensor]) -> torch.Tensor:
        """Undoes `packed`. `members` is what the piece covers of the weights."""
        values = self.values.to(members[0].device, members[0].dtype)
        if self.rows is not None:
            values = values.new_zeros(members[0].shape).index_copy_(0, self.rows.to(values.device), values)
        return values.view(-1)


def gradient_pieces(form: BucketForm, gradients: Gradients) -> Iterator[Piece]:
    present = [gradient for gradient in gradients if gradient is not None]
    members = None if len(present) == len(gradients) else [index for index, gradient in enumerate(gradients) if gradient is not None]
    for number, values in enumerate(pieces_of(form, present) if present else ()):
        is_matrix = len(gradients) == 1 and present[0].ndim == 2 and values.numel() > 0
        yield Piece(form.id, number, members, values.view(-1, present[0].shape[1]) if is_matrix else values)


def gradients_in(form: BucketForm, weights: Sequence[torch.Tensor], pieces: Sequence[Piece], may_be_sparse: bool = False) -> Gradients:
    """Puts all pieces of a bucket together. Raises `RuntimeError` if they do not fit its weights."""
    with unobserved():
        if may_be_sparse and weights[0].is_cpu and 2 * sum(piece.rows is not None for piece in pieces) > len(pieces):
            return [_sparse_gradient(form, weights[0], pieces)]
        if form.piece_rows:
            vectors = [piece.vector_for(members_of(form, weights, number)) for number, piece in enumerate(pieces)]
            return [torch.cat(vectors).view(weights[0].shape)]
        [piece] = pieces
        if piece.members is None:
            return [*unflatten(piece.vector_for(weights), weights)]
        members = [weights[index] for index in piece.members]
        found = dict(zip(piece.members, unflatten(piece.vector_for(members), members), strict=True))
        return [found.get(index) for index in range(len(weights))]


def _sparse_gradient(form: BucketForm, weight: torch.Tensor, pieces: Sequence[Piece]) -> torch.Tensor:
    """Saves a CPU from filling an embedding's unused rows with zeros, and adding those."""
    rows = [torch.arange(len(piece.values), device="cpu") if piece.rows is None else piece.rows for piece in pieces]
    indices = torch.cat([own + number * form.piece_rows for number, own in enumerate(rows)])
    values = torch.cat([piece.values.to(weight.dtype) for piece in pieces])
    return torch.sparse_coo_tensor(indices[None], values, weight.shape, device="cpu", check_invariants=True, is_coalesced=True)


def sum_of(first: Gradients, second: Gradients) -> Gradients:
    return [a if b is None else b if a is None else a.to_dense() + b for a, b in zip(first, second, strict=True)]


def packed(piece: Piece) -> Piece:
    """Leaves out rows of zeros, as an embedding has them, and the low bits that autocast leaves empty. Nothing is lost."""
    values, rows = piece.values, piece.rows
    if values.nbytes < _MIN_PACKED_BYTES or rows is not None:
        return piece
    if values.ndim == 2 and 2 * int(values[:, 0].count_nonzero()) < len(values):
        found = values.view(torch.uint8).amax(1).nonzero()[:, 0]
        if 2 * len(found) < len(values):
            values, rows = values[found], found
    if values.dtype == torch.float32:
        sample = values.view(-1)[:_SAMPLED_VALUES]
        for dtype in (torch.bfloat16, torch.float16):
            if _is_exact_in(dtype, sample) and _is_exact_in(dtype, values):
                values = values.to(dtype)
                break
    return piece._replace(values=values, rows=rows)


def _is_exact_in(dtype: torch.dtype, values: torch.Tensor) -> bool:
    if dtype == torch.bfloat16 and values.numel() > 0 and values.numel() % _COLUMNS == 0:
        # It is the upper half of a float32. Finding the largest bytes takes a fifth of the time of a comparison.
        return not values.view(-1, _COLUMNS).view(torch.uint8).amax(0).view(-1, 4)[:, :2].any()
    return torch.equal(values.to(dtype).float(), values)


class _Own(NamedTuple):
    form: BucketForm
    weights: Sequence[torch.Tensor]
    gradients: Gradients
    ready: Any


class Summing:
    """Sends one backward pass's gradients up the chain while that pass goes on. Each piece goes up once, with all terms from below.

    The last trainer of a chain sends its buckets as they become complete. Any other has a thread that follows the order of the pieces
    from below, and waits for its own term of each.
    """

    def __init__(self, request: Request, up: Connection, down: Connection | None, device: torch.device) -> None:
        self._request, self._up, self._down, self._device = request, up, down, device
        self._by_lane = request.by_lane if request.route.up is None else request.route.has_lane_up
        self._own: dict[int, _Own] = {}
        self._has_ended = self._has_failed = False
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run, args=(down,), name="gradmesh-sums", daemon=True)
        if down is not None:
            self._thread.start()

    def add(self, form: BucketForm, weights: Sequence[torch.Tensor], gradients: Gradients) -> None:
        """Takes the complete gradients of a bucket, which nothing else uses."""
        own = _Own(form, weights, gradients, mark(self._device))
        if self._down is None:
            return self._send(self._pieces_of(own), sum(weight.nbytes for weight in weights))
        with self._changed:
            self._own[form.id] = own
            return self._changed.notify()

    def finish(self, has_failed: bool = False) -> bool:
        """Waits until all gradients are on their way, unless the pass has failed. Returns False if the chain has broken."""
        with self._changed:
            self._has_ended = True
            self._has_failed |= has_failed
            self._changed.notify()
        if self._down is not None:
            self._thread.join()
        if self._request.route.up is not None and not self._has_failed:
            self._up.tell(GradientsEnd(self._request.route.token))
        return not self._has_failed

    def _pieces_of(self, own: _Own) -> Iterator[Piece]:
        wait_for_mark(own.ready, self._device, (gradient for gradient in own.gradients if gradient is not None))
        yield from gradient_pieces(own.form, own.gradients)

    def _run(self, down: Connection) -> None:
        is_complete = False
        # `finish` reports a lost neighbour. Any other error also goes to the trainer's log.
        try:
            with contextlib.suppress(OSError), down.stream.on(self._device), unobserved():
                own = None
                for piece in self._received(down):
                    own = self._take(piece.bucket) if piece.number == 0 else own
                    self._send([piece if own is None else self._with_own(piece, own)], piece.values.nbytes)
                while (own := self._take(None)) is not None:
                    self._send(self._pieces_of(own), SMALL_BYTES)
                is_complete = True
        finally:
            self._has_failed |= not is_complete

    def _received(self, down: Connection) -> Iterator[Piece]:
        while True:
            frame = down.receive()
            if not isinstance(frame.body, GradientPiece | GradientsEnd) or frame.body.token != self._request.route.token:
                raise ConnectionError("the message belongs to an abandoned exchange")
            if isinstance(frame.body, GradientsEnd):
                return
            yield Piece.of(frame.body, down.read_tensors(frame, self._device))

    def _take(self, bucket: int | None) -> _Own | None:
        """Waits for the gradients of this bucket, or of any. Returns None if the backward pass has ended without them."""
        with self._changed:
            self._changed.wait_for(lambda: self._has_ended or (bool(self._own) if bucket is None else bucket in self._own))
            if self._has_failed:
                raise ConnectionError("the backward pass has failed")
            return self._own.pop(next(iter(self._own), -1) if bucket is None else bucket, None)

    def _with_own(self, piece: Piece, own: _Own) -> Piece:
        present = [gradient for gradient in own.gradients if gradient is not None]
        wait_for_mark(own.ready, self._device, present)
        if piece.members is not None or len(present) < len(own.gradients):
            [total] = gradient_pieces(own.form, sum_of(gradients_in(own.form, own.weights, [piece]), own.gradients))
            return total._replace(is_valid=piece.is_valid)
        members = members_of(own.form, present, piece.number)
        values = piece.vector_for(members).add_(flatten(members))
        return piece._replace(values=values.view(members[0].shape) if piece.values.ndim == 2 else values, rows=None)

    def _send(self, pieces: Iterable[Piece], size: int) -> None:
        self._up.send(map(self._packet_of, pieces), self._device, size < SMALL_BYTES)

    def _packet_of(self, piece: Piece) -> Packet:
        is_valid = piece.is_valid
        if not (self._by_lane and piece.values.is_cuda):
            piece = packed(piece)
        elif is_valid is None:
            is_valid = piece.values.new_ones((), dtype=torch.bool)
        message = GradientPiece(self._request.id, self._request.route.token, piece.bucket, piece.number, piece.members)
        return Packet(message, [piece.values] if piece.rows is None else [piece.values, piece.rows], (), self._by_lane, is_valid)
