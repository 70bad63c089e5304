"""Sums the gradients of a unit over the parts of a replica, so that each part gets its rows.

FSDP2's own reduction needs one type for all gradients, and needs each part to have computed the same ones.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch

from .shard_group import ShardGroup
from .split import Piece

# Takes a piece, and its rows of a gradient in float32.
AddGradient = Callable[[Piece, torch.Tensor], None]


@dataclass
class _Pending:
    pieces: Sequence[Piece]
    # The input has a row for each part. It must stay allocated until the collective is done.
    input: torch.Tensor
    output: torch.Tensor


class Reduction:
    """On a GPU, one reduce-scatter at a time overlaps the backward pass. All other work is on the stream that computes."""

    def __init__(self, group: ShardGroup, add: AddGradient) -> None:
        self._group = group
        self._add = add
        self._streams = torch.get_device_module(group.device)
        self._stream = self._streams.Stream()
        self._pending: _Pending | None = None

    def start(self, pieces: Sequence[Piece], gradients: list[torch.Tensor | None], weight: float) -> None:
        """Starts the sum of whole gradients, each multiplied by `weight`, and empties the list to free them. None stands for zeros."""
        self.finish()
        lengths = self._padded_lengths(pieces)
        rows = torch.empty(self._group.size(), sum(lengths), dtype=torch.float32, device=self._group.device)
        for place in rows.split(lengths, dim=1):
            _distribute(gradients.pop(0), place)
        if weight != 1:
            rows.mul_(weight)
        own = rows.new_empty(rows.shape[1])
        self._stream.wait_stream(self._streams.current_stream())
        with self._streams.stream(self._stream):
            self._group.sum_into(own, rows.view(-1))
        self._pending = _Pending(pieces, rows, own)
        if own.is_cpu:
            self.finish()

    def finish(self) -> None:
        """Passes on the result of the last sum."""
        pending, self._pending = self._pending, None
        if pending is None:
            return
        self._streams.current_stream().wait_stream(self._stream)
        sums = pending.output.split(self._padded_lengths(pending.pieces))
        for piece, padded in zip(pending.pieces, sums, strict=True):
            self._add(piece, padded[: piece.shape.numel()].view(piece.shape))

    def _padded_lengths(self, pieces: Sequence[Piece]) -> list[int]:
        shapes = [piece.parameter.shape for piece in pieces]
        return [math.ceil(shape[0] / self._group.size()) * shape[1:].numel() for shape in shapes]


def _distribute(gradient: torch.Tensor | None, place: torch.Tensor) -> None:
    """Copies a gradient into a matrix with a row for each part, and fills the rest with zeros."""
    if gradient is None or gradient.numel() == 0:
        place.zero_()
        return
    values = gradient.to_dense().flatten()
    full_rows, rest = divmod(len(values), place.shape[1])
    place[:full_rows] = values[: len(values) - rest].view(full_rows, -1)
    if full_rows < len(place):
        place[full_rows:] = 0
        place[full_rows, :rest] = values[len(values) - rest :]
