"""The weights that come with a request. A trainer reads them when its forward pass needs them, and passes them on piece by piece."""

import collections
import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import torch

from ...compat.torch_calls import address_of, flatten
from ..checks.steady import Weights
from ..copies.buckets import BucketForm, members_of, pieces_of, write_piece
from ..copies.streams import Clock, mark, wait_for_mark
from ..copies.wire import SMALL_BYTES, Connection, Packet
from ..messages import Route, WeightPiece
from .neighbours import BrokenChain, Neighbours


class Replica(NamedTuple):
    """A trainer's copy of a bucket."""

    form: BucketForm
    tensors: list[torch.Tensor]
    # The ids of the tensors.
    identities: frozenset[int]
    size: int

    @staticmethod
    def of(form: BucketForm, tensors: list[torch.Tensor]) -> Replica:
        return Replica(form, tensors, frozenset(map(id, tensors)), sum(tensor.nbytes for tensor in tensors))


class Arrivals(Weights):
    """On a GPU, a bucket is written on its connection's stream, for which the model's stream then waits. The host does not.

    Args:
        route: Has the edge on which they come, and the one on which they go on.
        arriving: The buckets to fill, in the order of their arrival.
        relayed: Those that the next trainer lacks, in the same order. Some may be here already.
    """

    def __init__(
        self,
        neighbours: Neighbours,
        route: Route,
        arriving: Sequence[Replica],
        relayed: Sequence[Replica],
        device: torch.device,
        clock: Clock,
    ) -> None:
        self._neighbours, self._route, self._device, self._clock = neighbours, route, device, clock
        self._arriving = collections.deque(arriving)
        self._relayed = collections.deque(relayed)
        self._pending = {identity for replica in arriving for identity in replica.identities}
        self._ready = mark(device) if arriving else None
        self._source: Connection | None = None

    def outstanding(self) -> list[list[torch.Tensor]]:
        return [replica.tensors for replica in self._arriving]

    def wait_for(self, tensor: torch.Tensor) -> None:
        """Reads on until the tensor has its values. Raises `BrokenChain`."""
        while id(tensor) in self._pending:
            self.read(1)

    def read(self, count: int | None = None) -> None:
        """Reads so many buckets, or all. Raises `BrokenChain`."""
        try:
            self._pass_on_present()
            for _ in range(len(self._arriving) if count is None else count):
                with self._clock.waiting():
                    self._read_next()
                self._pass_on_present()
        except BrokenChain:
            self._arriving.clear()
            self._relayed.clear()
            self._pending.clear()
            raise

    def check(self) -> None:
        """Raises `BrokenChain` if a lane may have left wrong values. The device must have finished its work."""
        if self._source is not None:
            with self._from_above() as up:
                up.check_lane()

    def _read_next(self) -> None:
        replica = self._arriving.popleft()
        self._pending -= replica.identities
        is_relayed = bool(self._relayed) and self._relayed[0] is replica
        if is_relayed:
            self._relayed.popleft()
        with self._from_above() as up, up.stream.on(self._device):
            wait_for_mark(self._ready, self._device)
            for number in range(replica.form.pieces):
                tensors = self._read_piece(up, members_of(replica.form, replica.tensors, number))
                if is_relayed:
                    self._pass_on([tensors], sum(tensor.nbytes for tensor in tensors))
            written = mark(self._device)
        wait_for_mark(written, self._device)

    def _read_piece(self, up: Connection, members: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        frame = up.receive()
        if frame.body != WeightPiece(self._route.token):
            raise ConnectionError("the message belongs to an abandoned exchange")
        into = flatten(members) if len(members) == 1 and members[0].is_contiguous() else None
        tensors = piece, *indices = up.read_tensors(frame, self._device, into if len(frame.forms) == 1 else None).tensors
        if indices:
            piece = flatten(members) if into is None else into
            piece.index_copy_(0, indices[0].long(), tensors[0].to(piece.dtype))
        if into is None or address_of(piece) != address_of(members[0]):
            write_piece(piece, members)
        return tensors

    @contextlib.contextmanager
    def _from_above(self) -> Iterator[Connection]:
        try:
            self._source = self._neighbours.get(self._route.up)
            yield self._source
        except (OSError, ValueError) as error:
            if self._route.up is None:
                raise
            raise BrokenChain from error

    def _pass_on_present(self) -> None:
        while self._relayed and self._pending.isdisjoint(self._relayed[0].identities):
            replica = self._relayed.popleft()
            self._pass_on(([piece] for piece in pieces_of(replica.form, replica.tensors)), replica.size)

    def _pass_on(self, pieces: Iterable[list[torch.Tensor]], size: int) -> None:
        route = self._route
        # If the edge is gone, the next trainer notices that itself.
        with contextlib.suppress(BrokenChain):
            packets = (Packet(WeightPiece(route.token), tensors, by_lane=route.has_lane_down) for tensors in pieces)
            self._neighbours.get(route.down).send(packets, self._device, size < SMALL_BYTES)
