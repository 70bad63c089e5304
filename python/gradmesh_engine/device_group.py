"""Sums gradients with the other trainers of a node. It is the other side of `DeviceExchange` in actors/training/engines/device-exchange.ts.

The group is not PyTorch's default one, so the model's code does not see it, and libraries do not take it for a distributed launch.
"""

import contextlib
import json
import os
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from .backends import library_for, open_backend
from .protocol import Group, Message, from_message
from .transfers import Transfers


class DeviceGroup:
    def __init__(
        self, device: torch.device, transfers: Transfers, bounds: list[int], arrays: Callable[[], tuple[torch.Tensor, torch.Tensor]]
    ) -> None:
        """`bounds` are those of the parameters' buckets, from the number of parameters down to 0.

        `arrays` returns the gradients on the device and in the arena, without the four numbers after them.
        """
        self._device, self._transfers, self._bounds, self._arrays = device, transfers, bounds, arrays
        self._group: Any = None
        self._rank, self._size = 0, 1
        self._pipes: list[str] = []

    @property
    def is_open(self) -> bool:
        return self._group is not None

    def handle(self, request: Group) -> Message:
        """Answers a request `group`. Requests do not overlap, even if they arrive in different threads.

        An error is part of the reply, because it is no fault of the model's code, which continues if the group cannot be formed.
        """
        try:
            value = self._run(request)
            if self._device.type == "cuda" and self.is_open and request.call != "probe":
                # NCCL only queues its work, and the trainer's watchdog must see when that hangs.
                torch.cuda.current_stream(self._device).synchronize()
            return {"value": value}
        except Exception as error:
            return {"problem": str(error).strip().partition("\n")[0] or type(error).__name__}

    def _run(self, request: Group) -> Any:
        call = request.call
        if call == "probe":
            return {"library": library_for(self._device), "buckets": self._buckets()}
        if call == "open":
            return {"sum": self._open(request, self._device), "pipes": self._start_thread()}
        if call == "close":
            return self._close(self._device)
        own, host = self._arrays()
        mine = self._slice(len(own), self._rank)
        if call == "allGather":
            self._transfers.copy(own[mine], host[mine], "toDevice")
            return self._all_gather(own)
        buckets = [(0, len(own))] if request.buckets is None else request.buckets
        for bucket in (slice(start, end) for start, end in buckets if start < end):
            if request.empty:
                own[bucket].zero_()
            if call == "allreduce":
                dist.all_reduce(own[bucket], group=self._group)
            else:
                self._reduce_scatter(own, bucket)
        # A bucket lies in one or two slices, so a copy after each bucket would make the members download one after the other.
        if call == "reduceScatter" and request.is_last:
            self._transfers.pin(host[mine])
            self._transfers.copy(host[mine], own[mine], "fromDevice")
        return None

    def _buckets(self) -> list[tuple[int, int]] | None:
        """The running statistics come last, because a script has them only when its step ends."""
        if len(self._bounds) == 2:
            return None
        return [*zip(self._bounds[1:], self._bounds, strict=False), (self._bounds[0], len(self._arrays()[0]))]

    def _start_thread(self) -> list[str]:
        """Starts the thread that sums buckets during a step, unless it runs. Returns the paths of the trainer's ends of its pipes."""
        if not self._pipes:
            requests, replies = os.pipe(), os.pipe()
            # The trainer asks only for buckets that the device has finished, so this stream need not wait for another one.
            stream = torch.cuda.Stream(self._device, priority=-1) if self._device.type == "cuda" else None
            threading.Thread(target=self._serve, args=(requests[0], replies[1], stream), daemon=True).start()
            self._pipes = [f"/proc/{os.getpid()}/fd/{descriptor}" for descriptor in (requests[1], replies[0])]
        return self._pipes

    def _serve(self, reading: int, writing: int, stream: Any) -> None:
        with open(reading, "rb") as requests, contextlib.nullcontext() if stream is None else torch.cuda.stream(stream):
            for line in requests:
                message = json.loads(line)
                reply = self.handle(from_message(Group, message | {"message": message}))
                os.write(writing, json.dumps(reply).encode() + b"\n")

    def _open(self, request: Group, device: torch.device) -> list[float]:
        self._rank, self._size = request.rank, request.size
        timeout = timedelta(milliseconds=request.timeout_ms)
        self._group = open_backend(os.path.join(request.folder, "store"), self._rank, self._size, device, timeout)
        known = torch.tensor(request.known, dtype=torch.float32, device=device)
        self._reduce_scatter(known, slice(0, len(known)))
        self._all_gather(known)
        # A wrong result may hold NaN, which JSON does not have.
        result: list[float] = known.nan_to_num().tolist()
        return result

    def _close(self, device: torch.device) -> None:
        group, self._group = self._group, None
        if group is not None and device.type == "cuda":
            # An orderly shutdown would wait for the other members.
            group.abort()

    def _slice(self, length: int, rank: int) -> slice:
        share = length // self._size
        return slice(rank * share, length if rank == self._size - 1 else (rank + 1) * share)

    def _reduce_scatter(self, values: torch.Tensor, bucket: slice) -> None:
        """Gives each member the sum of the part of a bucket that lies in its slice."""
        for rank in range(self._size):
            part = values[_overlap(bucket, self._slice(len(values), rank))]
            if len(part) > 0:
                dist.reduce(part, group=self._group, group_dst=rank)

    def _all_gather(self, values: torch.Tensor) -> None:
        """The libraries need equal shares, so the last member broadcasts its remainder."""
        share = len(values) // self._size
        even, remainder = values[: share * self._size], values[share * self._size :]
        if len(even) > 0:
            dist.all_gather_into_tensor(even, even[self._rank * share : (self._rank + 1) * share], group=self._group)
        if len(remainder) > 0:
            dist.broadcast(remainder, group=self._group, group_src=self._size - 1)


def _overlap(a: slice, b: slice) -> slice:
    return slice(max(a.start, b.start), min(a.stop, b.stop))
