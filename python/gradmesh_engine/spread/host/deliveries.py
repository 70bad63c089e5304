"""Takes the buckets of gradients that one request brings, each when the script needs it."""

from collections.abc import Iterator, Mapping

import torch

from ..copies.streams import wait_for_mark
from ..doubts import is_out_of_memory
from ..exchange.gradients import Gradients, gradients_in
from .trainers import Request
from .weights import Bucket


class Delivery:
    """A bucket counts only when all of its pieces have arrived, so a lost trainer leaves each bucket either whole or missing.

    Args:
        buckets: The tensors of each bucket that may come.
        delivered: It gets the buckets that have been taken.
    """

    def __init__(
        self,
        request: Request,
        buckets: Mapping[Bucket, list[torch.Tensor]],
        delivered: set[Bucket],
        patience_seconds: float = float("inf"),
    ) -> None:
        self._request, self._buckets, self._delivered, self._patience_seconds = request, buckets, delivered, patience_seconds
        # The buckets that were taken before the host knew whether their lane had held, each with its flag.
        self._unconfirmed: dict[Bucket, torch.Tensor] = {}
        self._is_spoiled = False

    def take(self, bucket: Bucket, is_added: bool = False) -> Gradients | None:
        """Waits for a bucket's gradients. Returns None if the request has ended without them.

        Args:
            is_added: Whether they are only added to `grad`. They may then be sparse, and zeros may stand in for what a lane has spoiled,
                until `confirm` takes the bucket back.
        """
        request = self._request
        request.wait(self._patience_seconds, until=lambda: self._has_arrived(bucket))
        with request.trainer.waiting.changed:
            arrivals = request.gradients.pop(bucket.form.id) if self._has_arrived(bucket) else []
            request.trainer.waiting.changed.notify_all()
        for piece, ready in arrivals:
            wait_for_mark(ready, request.device, piece.tensors())
        pieces = [piece for piece, _ in arrivals]
        if flags := [piece.is_valid for piece in pieces if piece.is_valid is not None]:
            is_valid = torch.stack(flags).all()
            if is_added:
                self._unconfirmed[bucket] = is_valid
                pieces = [piece._replace(values=piece.values.masked_fill_(~is_valid, 0)) for piece in pieces]
            elif not is_valid:
                self._is_spoiled = True
                return None
        try:
            gradients = gradients_in(bucket.form, self._buckets[bucket], pieces, is_added) if pieces else None
        except (RuntimeError, IndexError, ValueError) as error:
            if is_out_of_memory(error):
                raise
            request.trainer.close()
            self._is_spoiled = True
            return None
        if gradients is not None:
            self._delivered.add(bucket)
        return gradients

    def remaining(self) -> Iterator[tuple[Bucket, Gradients]]:
        """Yields the buckets that have not been taken, as they arrive, until the request has ended."""
        while True:
            self._request.wait(self._patience_seconds, until=self._next_bucket)
            with self._request.trainer.waiting.changed:
                bucket = self._next_bucket()
            if bucket is None:
                return
            if (gradients := self.take(bucket)) is not None:
                yield bucket, gradients

    def confirm(self) -> None:
        """Takes back the buckets that a lane has spoiled. It waits once for the GPU."""
        flags = torch.stack(list(self._unconfirmed.values())).tolist() if self._unconfirmed else []
        spoiled = [bucket for bucket, is_valid in zip(self._unconfirmed, flags, strict=True) if not is_valid]
        self._delivered.difference_update(spoiled)
        self._is_spoiled |= bool(spoiled)
        self._unconfirmed = {}

    def has_failed(self) -> bool:
        """Whether it is known that some gradients will not come."""
        request = self._request
        return self._is_spoiled or (request.is_done and (request.reply is None or request.failure() is not None))

    def _has_arrived(self, bucket: Bucket) -> bool:
        return len(self._request.gradients.get(bucket.form.id, ())) >= bucket.form.pieces

    def _next_bucket(self) -> Bucket | None:
        return next(filter(self._has_arrived, self._buckets), None)
