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
        self._stream = torch.cuda.Stream(device, priority=-1)

    def transfer(self, values: torch.Tensor, is_sender: bool) -> None:
        """Returns when the bytes have crossed. Other streams go on meanwhile. Raises `ConnectionError` if the lane is closed."""
        group = self._group
        if group is not None:
            self._stream.wait_stream(torch.cuda.current_stream(self.device))
            try:
                with torch.cuda.stream(self._stream):
                    # An aborted collective may leave anything in its tensor, which must not be a weight of the script.
                    dist.broadcast(
                        values.clone() if is_sender else values, group=group, group_src=self._rank if is_sender else 1 - self._rank
                    )
                self._stream.synchronize()
            except dist.DistError as error:
                raise ConnectionError("NCCL has failed") from error
        # An aborted collective ends with wrong values.
        if self._group is None:
            raise ConnectionError("the connection was closed")

    def close(self) -> None:
        """Also ends a transfer that waits for the other member."""
        with self._lock:
            group, self._group = self._group, None
        if group is not None:
            discard(group, self.device)
