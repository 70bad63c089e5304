"""The script's side of exact batch normalization. It gets each trainer's sums, and passes on those of all other parts."""

from collections.abc import Callable, Sequence

import torch

from ..checks.normalization import Moments, Sums
from ..copies.streams import Clock
from .trainers import Request

# The gradients of each layer's weight and bias in one backward pass, for all rows.
Totals = dict[int, torch.Tensor]


class MissingPart(BaseException):
    """Ends the script's part of a forward pass that a trainer has given up. A model's own `except Exception` does not catch it."""

    def __init__(self, request: Request) -> None:
        super().__init__()
        self.request = request


class Hub(Sums):
    """It serves one pass.

    Args:
        find_totals: Computes all parts of a backward pass here. That stands in for a part that is missing.
        is_complete: Whether all parts have a request.
    """

    def __init__(
        self,
        requests: Sequence[Request],
        clock: Clock,
        patience_seconds: float,
        find_totals: Callable[[], Totals] = dict,
        is_complete: bool = True,
    ) -> None:
        self.totals: Totals = {}
        self._requests, self._clock, self._patience_seconds = list(requests), clock, patience_seconds
        self._find_totals, self._is_complete, self._has_all_totals = find_totals, is_complete, False
        # A single trainer needs only the script's sums, so neither end waits for a round trip.
        self._is_pair = is_complete and len(requests) == 1
        self._is_closed = False
        for request in requests:
            request.trainer.exchanging = request.id

    def moments(self, layer: int, own: Moments) -> Moments:
        vectors = [own.as_vector()]
        for request, vector in self._gather(layer, vectors[0]).items():
            if vector is None:
                raise MissingPart(request)
            vectors.append(vector)
        for index, request in enumerate(() if self._is_pair else self._requests, 1):
            request.trainer.sums.send(request.id, layer, torch.stack([*vectors[:index], *vectors[index + 1 :]]))
        return own.combined(torch.stack(vectors))

    def gradients(self, layer: int, own: torch.Tensor) -> torch.Tensor:
        if self._is_closed:
            raise RuntimeError("a backward pass has reached only the script's rows of a divided call with batch normalization")
        total = own.flatten().cpu().double()
        gathered = self._gather(layer, total)
        present = {request: vector for request, vector in gathered.items() if vector is not None}
        if len(present) < len(gathered):
            self._is_complete, self._requests = False, list(present)
            for request in gathered.keys() - present.keys():
                request.trainer.end_exchange(request.id)
        if not (self._is_complete or self._has_all_totals):
            self.totals.update(self._find_totals() | self.totals)
            self._has_all_totals = True
        total = sum(present.values(), total) if self._is_complete else self.totals.get(layer, own * 0).flatten().cpu().double()
        for request, vector in () if self._is_pair else present.items():
            request.trainer.sums.send(request.id, layer, total - vector)
        self.totals[layer] = total.to(own).view_as(own)
        return self.totals[layer]

    def close(self) -> None:
        """Releases any trainer that waits for a layer which the script's part has not had."""
        while self._requests:
            request = self._requests.pop()
            request.trainer.end_exchange(request.id)
        self._find_totals, self._is_closed = dict, True

    def _gather(self, layer: int, own: torch.Tensor) -> dict[Request, torch.Tensor | None]:
        for request in self._requests if self._is_pair else ():
            request.trainer.sums.send(request.id, layer, own)
        with self._clock.waiting():
            found = [r.trainer.sums.receive(r.id, layer, len(own), r.patience(self._patience_seconds)) for r in self._requests]
        return {request: None if rows is None else rows[0] for request, rows in zip(self._requests, found, strict=True)}
