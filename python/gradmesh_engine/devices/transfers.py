"""Copies between the host and a device. With CUDA, they run beside the computation, and the thread that launches kernels does not wait.

A CUDA copy is asynchronous only if its host memory is pinned. Any other device copies at once.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, Literal

import torch

from ..node.replies import CopiedBytes
from .chunks import chunks_of

# Ranges of an arena that are closer than this many floats may share a page, and are pinned together.
_PIN_GAP = 2**14


def has_streams(device: torch.device) -> bool:
    """PyTorch's ROCm builds call their devices `cuda` too."""
    return bool(device.type == "cuda")


def to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Returns a tensor on the device, without waiting for the kernels that are queued there."""
    if not has_streams(device) or not is_plain(tensor):
        return tensor.to(device)
    # Unlike pin_memory(), this also takes a tensor that has been expanded.
    pinned = tensor if tensor.is_pinned() else torch.empty_like(tensor, pin_memory=True).copy_(tensor)
    return torch.empty_like(pinned, device=device).copy_(pinned, non_blocking=True)


def is_plain(value: Any) -> bool:
    """Whether a value is a tensor on the host that its shape, its strides, its type and its memory describe completely."""
    if type(value) is not torch.Tensor or value.device.type != "cpu" or value.layout != torch.strided or vars(value):
        return False
    return not (value.requires_grad or value.is_quantized or value.is_nested or value.is_conj() or value.is_neg())


def map_values(value: Any, change: Callable[[Any], Any]) -> Any:
    """Copies nested mappings, lists and tuples, and applies `change` to everything else in them."""
    if isinstance(value, Mapping):
        return {key: map_values(item, change) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map_values(item, change) for item in value)
    return change(value)


class Upload:
    """The tensors of a batch on their way to a device. Any thread may start it, while an earlier batch is being computed."""

    def __init__(self, values: Any, device: torch.device, stream: Any) -> None:
        self.on_host = values
        self._device = device
        self._tensors: list[torch.Tensor] = []
        with torch.cuda.stream(stream):
            self._values = map_values(values, self._start)
            self._done = stream.record_event()

    def _start(self, value: Any) -> Any:
        if not is_plain(value):
            return value
        self._tensors.append(to_device(value, self._device))
        return self._tensors[-1]

    def take(self) -> Any:
        """Returns the batch for use on the current stream, which waits for the copies. Values other than plain tensors are not moved."""
        stream = torch.cuda.current_stream(self._device)
        stream.wait_event(self._done)
        for tensor in self._tensors:
            # The allocator would otherwise reuse the memory for the next upload while kernels still read it.
            tensor.record_stream(stream)
        return self._values


class Transfers:
    """Copies ranges of the trainer's arenas, and counts the bytes."""

    def __init__(self, device: torch.device, warn: Callable[[str], None]) -> None:
        self.copied: CopiedBytes = {"toDevice": 0, "fromDevice": 0}
        self.device, self._warn = device, warn
        self._stream = torch.cuda.Stream(device) if has_streams(device) else None
        self._waiter = ThreadPoolExecutor(1, "gradmesh-downloads")
        self._downloads: list[Future[None]] = []
        self._writers: set[Any] = set()
        # Whether copies have been queued that nothing waits for yet.
        self._has_unawaited = False
        # For the address of each arena, its pinned ranges.
        self._pinned: dict[int, list[torch.Tensor]] = {}
        self._refused: set[int] = set()
        # The streams on which `start_read` has queued copies.
        self._reading: set[Any] = set()

    def pin(self, values: torch.Tensor, places: Sequence[slice] | None = None) -> None:
        """Lets the device copy to and from an arena, or some of its ranges, directly. That allocates their pages.

        It replaces the arena's pinned ranges unless those cover the new ones, because a copy must not span pinned and other memory.
        """
        arena = values.untyped_storage().data_ptr()
        if self._stream is None or values.numel() == 0 or arena in self._refused:
            return
        parts = [values] if places is None else [values[place] for place in _joined(places)]
        pinned = self._pinned.setdefault(arena, [])
        if all(any(_covers(before, part) for before in pinned) for part in parts):
            return
        self._unpin(arena)
        for part in parts:
            error = int(torch.cuda.cudart().cudaHostRegister(part.data_ptr(), part.nbytes, 0))
            if error != 0:
                self._refuse(arena, sum(wanted.nbytes for wanted in parts), error)
                return
            pinned.append(part)

    def _unpin(self, arena: int) -> None:
        while self._pinned[arena]:
            torch.cuda.check_error(int(torch.cuda.cudart().cudaHostUnregister(self._pinned[arena].pop().data_ptr())))

    def _refuse(self, arena: int, size: int, error: int) -> None:
        # CUDA reports the error again after the next launch, which must not be one of the module's.
        with contextlib.suppress(RuntimeError):
            torch.ones(1, device=self.device)
        self._unpin(arena)
        self._refused.add(arena)
        self._warn(f"{size} bytes of host memory could not be pinned (CUDA error {error}), so copies to and from the GPU are slower")

    def copy(self, target: torch.Tensor, source: torch.Tensor, direction: Literal["toDevice", "fromDevice"]) -> torch.Tensor:
        """Copies at once. `direction` is `toDevice` or `fromDevice`."""
        self.copied[direction] += 4 * source.numel()
        return target.copy_(source)

    def start_copy(self, target: torch.Tensor, source: torch.Tensor, direction: Literal["toDevice", "fromDevice"]) -> None:
        """Queues a copy on the current stream, for which the caller has to wait."""
        if self._stream is None:
            self.copy(target, source, direction)
            return
        self.copied[direction] += 4 * source.numel()
        _copy_later(target, source)

    def start_read(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns a tensor on the host that has the present values of a small one after `finish_reads`."""
        if not tensor.is_cuda:
            return tensor.detach().to("cpu", copy=True)
        self._reading.add(torch.cuda.current_stream(tensor.device))
        return torch.empty_like(tensor, device="cpu", pin_memory=True).copy_(tensor.detach(), non_blocking=True)

    def finish_reads(self) -> None:
        """Waits for the device, unless no read has been started since the previous call."""
        while self._reading:
            self._reading.pop().synchronize()

    def to_host(self, tensor: torch.Tensor) -> torch.Tensor:
        """Copies a tensor at once, into pinned memory that PyTorch reuses. A tensor on the host is returned as it is."""
        if self._stream is None or tensor.is_cpu or tensor.layout != torch.strided:
            return tensor.cpu()
        return torch.empty_like(tensor, device="cpu", pin_memory=True).copy_(tensor)

    @contextlib.contextmanager
    def overlapping(self) -> Iterator[None]:
        """Encloses calls of `download`, `after_kernels` and `read`. It ends when they have finished, also after an error."""
        try:
            yield
        finally:
            if self._has_unawaited:
                self._await_copies(lambda: None)
            downloads, self._downloads = self._downloads, []
            self._writers.clear()
            wait(downloads)
        for download in downloads:
            download.result()

    def note_writer(self) -> None:
        """Makes later downloads wait for the current stream. A module may compute some of its gradients on streams of its own."""
        if self._stream is not None:
            self._writers.add(torch.cuda.current_stream(self.device))

    def download(self, pairs: list[tuple[torch.Tensor, torch.Tensor]], then: Callable[[], None]) -> None:
        """Copies each pair's second tensor as the kernels launched so far leave it, and calls `then`. Such calls keep their order."""
        self.copied["fromDevice"] += sum(4 * source.numel() for _, source in pairs)
        self._start(pairs, then)

    def download_temporary(self, target: torch.Tensor, source: torch.Tensor) -> None:
        """Like `download`, for a tensor on any device that the caller may drop at once. `after_downloads` waits once for all of them."""
        if self._stream is not None and source.device == self.device:
            self.copied["fromDevice"] += 4 * source.numel()
            self._queue([(target, source)])
            source.record_stream(self._stream)
        else:
            self.copy(target, source, "fromDevice")

    def download_computed(self, target: torch.Tensor, terms: list[torch.Tensor], compute: Callable[..., torch.Tensor]) -> None:
        """Like `download_temporary`, for an elementwise function of dense tensors. Call `order_after_downloads` before they change.

        The stream that copies also computes, so each chunk reuses the memory of the previous one. The allocator would keep the chunks of
        another stream until their copies have finished, and the host is far ahead of those.
        """
        if self._stream is None or terms[0].device != self.device:
            for place, *chunks in chunks_of(target, *terms):
                self.copy(place, compute(*chunks), "fromDevice")
            return
        with self._queueing():
            for place, *chunks in chunks_of(target, *terms):
                self.start_copy(place, compute(*chunks), "fromDevice")
        for term in terms:
            if term.device == self.device:
                term.record_stream(self._stream)

    def order_after_downloads(self) -> None:
        """Makes the current stream wait for the downloads so far. The host does not wait."""
        if self._stream is not None:
            torch.cuda.current_stream(self.device).wait_stream(self._stream)

    def after_kernels(self, then: Callable[[], None]) -> None:
        """Like `download`, but copies nothing."""
        self._start([], then)

    def after_downloads(self, then: Callable[[], None]) -> None:
        """Calls `then` in order with the earlier calls, without waiting for later kernels."""
        if self._has_unawaited:
            self._await_copies(then)
        elif self._downloads:
            self._downloads.append(self._waiter.submit(then))
        else:
            then()

    def read(self, scalars: Sequence[torch.Tensor], then: Callable[[list[float]], None]) -> None:
        """Like `download`, but passes the values of a few scalars to `then`."""
        if self._stream is None:
            return then([scalar.item() for scalar in scalars])
        pairs = [(torch.empty((), dtype=scalar.dtype, device="cpu", pin_memory=True), scalar.detach()) for scalar in scalars]
        self._start(pairs, lambda: then([target.item() for target, _ in pairs]))

    def _start(self, pairs: list[tuple[torch.Tensor, torch.Tensor]], then: Callable[[], None]) -> None:
        if self._stream is None:
            for target, source in pairs:
                target.copy_(source)
            return then()
        self._queue(pairs)
        self._await_copies(then)

    def _queue(self, pairs: list[tuple[torch.Tensor, torch.Tensor]]) -> None:
        with self._queueing():
            for target, source in pairs:
                _copy_later(target, source)

    @contextlib.contextmanager
    def _queueing(self) -> Iterator[None]:
        """Encloses work on the stream that copies, which follows the kernels launched so far."""
        assert self._stream is not None
        self.note_writer()
        for writer in self._writers:
            self._stream.wait_stream(writer)
        self._has_unawaited = True
        with torch.cuda.stream(self._stream):
            yield

    def _await_copies(self, then: Callable[[], None]) -> None:
        self._has_unawaited = False
        # A blocking event lets the waiting thread sleep instead of spin.
        done = torch.cuda.Event(blocking=True)
        with torch.cuda.stream(self._stream):
            done.record()

        def finish() -> None:
            done.synchronize()
            then()

        self._downloads.append(self._waiter.submit(finish))


def _copy_later(target: torch.Tensor, source: torch.Tensor) -> None:
    """A copy is asynchronous only if the device converts the type, for which it needs temporary memory."""
    if target.dtype == source.dtype:
        target.copy_(source, non_blocking=True)
        return
    for target_chunk, source_chunk in chunks_of(target, source):
        if target.is_cpu:
            target_chunk.copy_(source_chunk.to(target.dtype), non_blocking=True)
        else:
            target_chunk.copy_(source_chunk.to(target.device, non_blocking=True))


def _covers(outer: torch.Tensor, inner: torch.Tensor) -> bool:
    return outer.data_ptr() <= inner.data_ptr() and inner.data_ptr() + inner.nbytes <= outer.data_ptr() + outer.nbytes


def _joined(places: Sequence[slice]) -> list[slice]:
    joined: list[slice] = []
    for place in sorted(places, key=lambda place: (place.start, place.stop)):
        if joined and place.start - joined[-1].stop < _PIN_GAP:
            joined[-1] = slice(joined[-1].start, place.stop)
        elif place.start < place.stop:
            joined.append(place)
    return joined
