"""Weights and gradients travel in buckets, so that the host works once for many tensors.

A bucket has several tensors of one type, or a single large one, which travels in pieces along its first dimension. A piece is a vector
of the values in row-major order.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch

from ...compat.torch_calls import copy_all, flatten, unflatten
from .encoding import Message

# A prime, so that swapping two rows of a matrix changes the sums.
_COLUMNS = 509
_MANY_ROWS, _STREAMS = 128, 16


@dataclass
class BucketForm(Message):
    id: int
    # Trainers know the tensors by these.
    keys: list[int]
    # The rows in each piece of a large tensor, or 0 if the bucket is one piece.
    piece_rows: int
    pieces: int


def members_of(form: BucketForm, tensors: Sequence[torch.Tensor], index: int) -> Sequence[torch.Tensor]:
    """Returns what one piece covers of a bucket's tensors."""
    return [tensors[0].data[index * form.piece_rows : (index + 1) * form.piece_rows]] if form.piece_rows else tensors


def pieces_of(form: BucketForm, tensors: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
    """A piece of a single tensor may be a view of it."""
    return (flatten(members_of(form, tensors, index)) for index in range(form.pieces))


def write_piece(piece: torch.Tensor, members: Sequence[torch.Tensor]) -> None:
    """Autograd does not notice, as it does not notice a write through `data`."""
    copy_all(members, unflatten(piece, members))


def checksum_of(piece: torch.Tensor) -> torch.Tensor:
    """Adds up a vector's bits in columns. An odd number of rows keeps a change of all signs from cancelling."""
    flat = piece.as_strided([piece.numel()], [1]).view(torch.uint8)
    rows = len(flat) // (8 * _COLUMNS)
    end = 8 * _COLUMNS * (rows - 1 + rows % 2)
    if rows < 3:
        return flat.clone()
    words = (flat if flat.storage_offset() % 8 == 0 else flat.clone())[:end].view(torch.int64)
    if words.is_cpu and rows >= _MANY_ROWS:
        # PyTorch would stride through all rows at once, for which a CPU reads its memory at half the speed.
        bulk = len(words) // (_STREAMS * _COLUMNS) * _STREAMS * _COLUMNS
        words = torch.cat([words[:bulk].view(_STREAMS, -1).sum(0), words[bulk:]])
    return torch.cat([words.view(-1, _COLUMNS).sum(0).view(torch.uint8), flat[end:]])
