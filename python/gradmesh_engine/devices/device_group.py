"""Sums gradients with other trainers. It is the other side of `DeviceExchange` in training/engines/device-exchange.ts.

The group is not PyTorch's default one, so the model's code does not see it, and libraries do not take it for a distributed launch.
"""

import contextlib
import json
import os
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from ..node.protocol import Group, from_message
from ..node.replies import GroupProbe, GroupReply, OpenedGroup
from .backends import POLL, Rendezvous, discard, form_group, library_for, open_backend, reason_of, wait_for
from .mixed_array import MixedArray
from .transfers import Transfers


class _Span:
    """Aborts a group that spans nodes when the trainer creates a file. The threads that answer requests may be inside a collective."""

    def __init__(self, abort_file: str, device: torch.device) -> None:
        self.group: Any = None
        self.is_aborted = self.is_closed = False
        threading.Thread(target=self._watch, args=(abort_file, device), daemon=True).start()

    def check(self) -> None:
        if self.is_aborted:
            raise RuntimeError("the group was aborted, because a member did not answer")

    def _watch(self, abort_file: str, device: torch.device) -> None:
        while not (self.is_closed or os.path.exists(abort_file)):
            time.sleep(POLL.total_seconds())
        # An aborted kernel ends with wrong values, so the flag comes first.
        self.is_aborted = True
        group, self.group = self.group, None
        if group is not None and not self.is_closed:
            discard(group, device)


class DeviceGroup:
    def __init__(
        self, device: torch.device, transfers: Transfers, bounds: list[int], arrays: Callable[[], tuple[MixedArray, torch.Tensor]]
    ) -> None:
        """`bounds` are those of the parameters' buckets, from the number of parameters down to 0.

        `arrays` returns the gradients on the device and in the arena, without the four numbers after them.
        """
        self._device, self._transfers, self._bounds, self._arrays = device, transfers, bounds, arrays
        self._group: Any = None
        self._rank, self._size = 0, 1
        self._pipes: list[str] = []
        self._rendezvous: Rendezvous | None = None
        # It exists while the group spans nodes.
        self._span: _Span | None = None
        # The starts of the step's buckets whose slices are on the device already.
        self._uploaded: set[int] = set()
        # It is called once the whole sum has been queued. What it queues too is complete when the request has been answered.
        self.on_summed: Callable[[], None] = lambda: None

    @property
    def is_open(self) -> bool:
        return self._group is not None

    def handle(self, request: Group) -> GroupReply:
        """Answers a request `group`. Only an upload may overlap another request, which then concerns other buckets.

        An error is part of the reply, because it is no fault of the model's code, which continues if the group cannot be formed.
        """
        try:
            value = self._run(request)
            if self._device.type == "cuda" and self.is_open and request.call != "probe":
                # NCCL only queues its work, and the trainer's watchdog must see when that hangs.
                torch.cuda.current_stream(self._device).synchronize()
            if self._span is not None and request.call != "probe":
                self._span.check()
            return {"value": value}
        except Exception as error:
            return {"problem": reason_of(error)}

    def _run(self, request: Group) -> Any:
        call = request.call
        if call == "probe":
            return GroupProbe(library=library_for(self._device), buckets=self._buckets())
        if call == "invite":
            self._rendezvous = Rendezvous()
            return self._rendezvous.invitation
        if call == "open":
            return OpenedGroup(sum=self._open(request), pipes=self._start_thread())
        if call == "close":
            return self._close()
        own, host = self._arrays()
        whole = slice(0, len(host))
        buckets = [whole] if request.buckets is None else [slice(start, end) for start, end in request.buckets if start < end]
        if call == "upload":
            return self._upload(buckets)
        if call == "allGather":
            self._upload(buckets)
            self._uploaded.clear()
            for bucket in buckets:
                self._all_gather(own, bucket)
            self.on_summed()
            return None
        for bucket in buckets:
            for values in own.pooled(bucket):
                if request.empty:
                    values.zero_()
                if call == "allreduce":
                    self._allreduce(values)
            if call == "reduceScatter":
                self._reduce_scatter(own, bucket, bucket if request.divides_buckets else whole)
        if call == "allreduce":
            if request.is_last:
                self.on_summed()
        elif request.divides_buckets:
            self._download(buckets, [slice(*bucket) for bucket in self._buckets() or []])
        elif request.is_last:
            # Unless it is divided itself, a bucket lies in one or two slices, so copying it would make the members download in turn.
            self._download([whole], [whole])
        return None

    def _upload(self, buckets: list[slice]) -> None:
        """Copies this member's shares of the buckets, except for those that it has copied since the last all-gather."""
        own, host = self._arrays()
        for bucket in buckets:
            if bucket.start in self._uploaded:
                continue
            self._uploaded.add(bucket.start)
            for source, target in own.beside(host, self._slice(bucket, self._rank)):
                self._transfers.start_copy(target, source, "toDevice")

    def _download(self, summed: list[slice], divided: list[slice]) -> None:
        """Copies this member's shares of the `summed` ranges. Only its shares of all `divided` ones ever take memory in its arena."""
        own, host = self._arrays()
        self._transfers.pin(host, [self._slice(place, self._rank) for place in divided])
        for place in summed:
            for target, source in own.beside(host, self._slice(place, self._rank), clears_holes=True):
                self._transfers.start_copy(target, source, "fromDevice")

    def _buckets(self) -> list[tuple[int, int]] | None:
        """The running statistics come last, because a script has them only when its step ends."""
        if len(self._bounds) == 2:
            return None
        return [*zip(self._bounds[1:], self._bounds, strict=False), (self._bounds[0], len(self._arrays()[1]))]

    def _start_thread(self) -> list[str]:
        """Starts the thread that sums buckets during a step, unless it runs. Returns the paths of the trainer's ends of its pipes."""
        if not self._pipes:
            requests, replies = os.pipe(), os.pipe()
            # The trainer asks only for buckets that the device has finished, so this stream need not wait for another one.
            stream = torch.cuda.Stream(self._device, priority=-1) if self._device.type == "cuda" else None
            threading.Thread(target=self._serve, name="gradmesh-sums", args=(requests[0], replies[1], stream), daemon=True).start()
            self._pipes = [f"/proc/{os.getpid()}/fd/{descriptor}" for descriptor in (requests[1], replies[0])]
        return self._pipes

    def _serve(self, reading: int, writing: int, stream: Any) -> None:
        with open(reading, "rb") as requests, contextlib.nullcontext() if stream is None else torch.cuda.stream(stream):
            for line in requests:
                message = json.loads(line)
                reply = self.handle(from_message(Group, message | {"message": message}))
                os.write(writing, json.dumps(reply).encode() + b"\n")

    def _open(self, request: Group) -> list[float]:
        self._rank, self._size, device = request.rank, request.size, self._device
        timeout = timedelta(milliseconds=request.timeout_ms)
        known = torch.tensor(request.known, dtype=torch.float32, device=device)
        if request.invitation is None:
            self._group = open_backend(os.path.join(request.folder, "store"), self._rank, self._size, device, timeout)
            whole = slice(0, len(known))
            self._reduce_scatter(MixedArray.of(known), whole, whole)
            self._all_gather(MixedArray.of(known), whole)
        else:
            self._open_across_nodes(request.invitation, request.abort_file, timeout)
            self._allreduce(known)
        # A wrong result may hold NaN, which JSON does not have.
        result: list[float] = known.nan_to_num().tolist()
        return result

    def _open_across_nodes(self, invitation: str, abort_file: str, timeout: timedelta) -> None:
        span = self._span = _Span(abort_file, self._device)

        def connect() -> Any:
            return open_backend(invitation, self._rank, self._size, self._device, timeout, spans_nodes=True)

        self._group = span.group = form_group(connect, self._device, span.check)
        span.check()

    def _close(self) -> None:
        self._uploaded.clear()
        group, span, self._group, self._span, self._rendezvous = self._group, self._span, None, None, None
        if span is not None:
            span.is_closed = True
        if group is not None:
            discard(group, self._device)

    def _allreduce(self, values: torch.Tensor) -> None:
        span = self._span
        if span is None or self._device.type == "cuda":
            dist.all_reduce(values, group=self._group)
            return
        # Gloo may still write to the tensor of a collective that was given up.
        summed = values.clone()
        wait_for(self._group.allreduce([summed]), self._device, lambda: span.is_aborted)
        values.copy_(summed)

    def _slice(self, divided: slice, rank: int) -> slice:
        """Returns a member's share of a range. It is `deviceSlice` of training/collectives/two-level-core.ts."""
        share = (divided.stop - divided.start) // self._size
        return slice(divided.start + rank * share, divided.stop if rank == self._size - 1 else divided.start + (rank + 1) * share)

    def _reduce_scatter(self, values: MixedArray, bucket: slice, divided: slice) -> None:
        """Gives each member the sum of the part of a bucket that lies in its share of the range `divided`."""
        for rank in range(self._size):
            for part in values.pooled(_overlap(bucket, self._slice(divided, rank))):
                dist.reduce(part, group=self._group, group_dst=rank)

    def _all_gather(self, values: MixedArray, divided: slice) -> None:
        """Gives each member all shares of a range."""
        parts = values.pooled(divided)
        if [len(part) for part in parts] == [divided.stop - divided.start]:
            self._gather_equal_shares(parts[0])
            return
        for rank in range(self._size):
            for part in values.pooled(self._slice(divided, rank)):
                dist.broadcast(part, group=self._group, group_src=rank)

    def _gather_equal_shares(self, values: torch.Tensor) -> None:
        """The libraries need equal shares, so the last member broadcasts its remainder."""
        share = len(values) // self._size
        even, remainder = values[: share * self._size], values[share * self._size :]
        if len(even) > 0:
            dist.all_gather_into_tensor(even, even[self._rank * share : (self._rank + 1) * share], group=self._group)
        if len(remainder) > 0:
            dist.broadcast(remainder, group=self._group, group_src=self._size - 1)


def _overlap(a: slice, b: slice) -> slice:
    return slice(max(a.start, b.start), min(a.stop, b.stop))
