"""A bucket's values in the 16-bit type to which autocast would turn them, whole or as the changes from an earlier version."""

import sys
import threading
from collections.abc import Iterator, Sequence

import torch

from ...compat.torch_calls import flatten
from ..copies.buckets import BucketForm, members_of
from ..copies.wire import memory_of

# A change takes its index too, which is 4 bytes beside the value's 2.
_BYTES_RATIO = 3


class Cast:
    """Each piece is made when a connection's thread first needs it.

    Args:
        earlier: The cast from which the changes are taken.
        is_kept: Whether a later one will need this.
    """

    def __init__(self, form: BucketForm, version: int, dtype: torch.dtype, earlier: Cast | None, is_kept: bool) -> None:
        self.state = version, dtype
        self.earlier_state = None if earlier is None else earlier.state
        self._form, self._dtype, self._is_kept = form, dtype, is_kept
        self._earlier = {} if earlier is None else earlier.pieces
        self.pieces: dict[int, torch.Tensor] = {}
        self._changes: dict[int, list[torch.Tensor]] = {}
        self._lock = threading.Lock()

    def packets(self, tensors: Sequence[torch.Tensor], as_changes: bool) -> Iterator[list[torch.Tensor]]:
        """Yields each piece's values, and their indices unless they are all."""
        for number in range(self._form.pieces):
            with self._lock:
                if (piece := self.pieces.get(number)) is None:
                    piece = flatten(members_of(self._form, tensors, number)).to(self._dtype)
                    self._note_changes(number, piece)
            yield self._changes.get(number, [piece]) if as_changes else [piece]

    def _note_changes(self, number: int, piece: torch.Tensor) -> None:
        if self._is_kept:
            self.pieces[number] = piece
        if (before := self._earlier.pop(number, None)) is not None:
            has_changed = piece.view(torch.int16).bitwise_xor(before.view(torch.int16)).bool()
            if _BYTES_RATIO * int(has_changed.count_nonzero()) < len(piece):
                indices = _places_of(has_changed)
                self._changes[number] = [piece.index_select(0, indices), indices]


def _places_of(flags: torch.Tensor) -> torch.Tensor:
    """On a CPU, NumPy finds them five times as fast. A script need not have it."""
    if flags.is_cpu and (numpy := sys.modules.get("numpy")) is not None:
        return torch.from_numpy(numpy.flatnonzero(numpy.frombuffer(memory_of(flags), bool))).int()
    return flags.nonzero().view(-1).int()
