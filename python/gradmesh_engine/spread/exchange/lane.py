"""A group of NCCL with two members, through which a connection sends tensors from one GPU of a machine to another."""

import os
import threading
import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from ...devices.backends import WITHOUT_TEARDOWN, backend_on, discard, form_group, store_at

_FORMING = timedelta(seconds=30)
_WORD_BYTES = 8


def _padded(size: int) -> int:
    return size + -size % _WORD_BYTES


class Lane:
    """It carries one direction at a time, because both members must queue their collectives in the same order.

    Args:
        invitation: That of a `Rendezvous` on this machine.
        rank: 0 at one end, and 1 at the other.
    """

    def __init__(self, invitation: str, rank: int, device: torch.device) -> None:
        self._rank = rank
        self._lock = threading.Lock()
        deadline = time.monotonic() + _FORMING.total_seconds()

        def check() -> None:
            if time.monotonic() > deadline:
                raise TimeoutError(f"a first sum has not finished in {_FORMING.seconds} s")

        # NCCL reads its variables while the group forms. The script and its children must not find them afterwards.
        before = dict(os.environ)
        os.environ.update(WITHOUT_TEARDOWN)
        try:
            self._group: Any = form_group(lambda: backend_on(store_at(invitation, _FORMING), rank, 2, device, _FORMING), device, check)
        finally:
            for name in os.environ.keys() - before.keys():
                del os.environ[name]
            os.environ.update({name: value for name, value in before.items() if os.environ.get(name) != value})
        self.device = device
        self._transfers = 0

    def send(self, values: torch.Tensor, is_valid: torch.Tensor | None) -> None:
        """Queues bytes that nothing else uses on the current stream. With `is_valid`, a checksum follows them."""
        self._transfers += 1
        if is_valid is not None:
            values = torch.cat([values, values.new_zeros(_padded(len(values)) - len(values) + _WORD_BYTES)])
            words = values.view(torch.int64)
            words[-1:] = words.sum() + self._transfers * is_valid
        self._broadcast(values, self._rank)

    def receive(self, size: int, is_checked: bool) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Queues the arrival of so many bytes on the current stream. If they have a checksum, a flag on the GPU says whether it holds.

        The stream can thus use the values before the host knows whether the other member has survived the transfer.
        """
        self._transfers += 1
        values = torch.empty(_padded(size) + _WORD_BYTES if is_checked else size, dtype=torch.uint8, device=self.device)
        self._broadcast(values, 1 - self._rank)
        if not is_checked:
            return values, None
        words = values.view(torch.int64)
        return values[:size], words[:-1].sum() + self._transfers == words[-1]

    def check(self) -> None:
        """Raises `ConnectionError` if the lane is closed. An aborted transfer ends with wrong values."""
        if self._group is None:
            raise ConnectionError("the connection was closed")

    def _broadcast(self, values: torch.Tensor, sender: int) -> None:
        group = self._group
        self.check()
        try:
            dist.broadcast(values, group=group, group_src=sender)
        except dist.DistError as error:
            raise ConnectionError("NCCL has failed") from error

    def close(self) -> None:
        """Also ends a transfer that waits for the other member."""
        with self._lock:
            group, self._group = self._group, None
        if group is not None:
            discard(group, self.device)
