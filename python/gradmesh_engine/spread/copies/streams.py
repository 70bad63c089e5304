"""Orders the work of several streams on a GPU, and times it, without making the host wait. On a CPU, there is nothing to order."""

import contextlib
import time
from collections.abc import Iterable, Iterator
from typing import Any

import torch


class SideStream:
    """A stream for copies and transfers, which then do not wait for the kernels that the model has queued since."""

    def __init__(self) -> None:
        self._streams: dict[torch.device, Any] = {}

    def on(self, device: torch.device) -> contextlib.AbstractContextManager[Any]:
        """Makes it the calling thread's stream for the duration of the block."""
        if device.type != "cuda":
            return contextlib.nullcontext()
        if device not in self._streams:
            self._streams.setdefault(device, torch.cuda.Stream(device, priority=-1))
        return torch.cuda.stream(self._streams[device])


def same_stream(device: torch.device) -> contextlib.AbstractContextManager[Any]:
    """Returns a block in which another thread uses the stream of this one."""
    return torch.cuda.stream(torch.cuda.current_stream(device)) if device.type == "cuda" else contextlib.nullcontext()


def mark(device: torch.device) -> Any:
    """Returns an event that follows the work which this thread has queued, or None for a CPU."""
    return torch.cuda.current_stream(device).record_event() if device.type == "cuda" else None


def wait_for_mark(event: Any, device: torch.device, tensors: Iterable[torch.Tensor] = ()) -> None:
    """Lets this thread's stream go on after the event. The memory of the `tensors` is not reused until that stream has done with them."""
    if device.type == "cuda":
        stream = torch.cuda.current_stream(device)
        if event is not None:
            stream.wait_event(event)
        for tensor in tensors:
            if tensor.is_cuda:
                tensor.record_stream(stream)


def synchronize(device: torch.device) -> None:
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()


class Clock:
    """Measures how long a device computes, and how long it waits for a transfer."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._began = time.perf_counter()
        self._waits: list[tuple[Any, Any]] = []

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        began = self._now()
        try:
            yield
        finally:
            self._waits.append((began, self._now()))

    def stop(self) -> tuple[float, float]:
        """Waits for the device, and returns both times in seconds."""
        synchronize(self._device)
        is_gpu = self._device.type == "cuda"
        waited = sum(began.elapsed_time(ended) / 1000 if is_gpu else ended - began for began, ended in self._waits)
        return max(0.0, time.perf_counter() - self._began - waited), waited

    def _now(self) -> Any:
        if self._device.type != "cuda":
            return time.perf_counter()
        return torch.cuda.current_stream(self._device).record_event(torch.cuda.Event(enable_timing=True))
