"""Lets a thread copy and add on a GPU without waiting for the kernels that the model has queued since."""

import contextlib
import functools
import threading
from typing import Any

import torch


def own_stream(device: torch.device) -> contextlib.AbstractContextManager[Any]:
    """Gives the calling thread another stream for the duration of the block."""
    if device.type != "cuda":
        return contextlib.nullcontext()
    # The allocator caches memory for each stream, so threads of one kind share theirs.
    return torch.cuda.stream(_stream_of(device, threading.current_thread().name))


@functools.cache
def _stream_of(device: torch.device, _thread: str) -> Any:
    return torch.cuda.Stream(device, priority=-1)


def mark(device: torch.device) -> Any:
    """Returns an event that follows the work which this thread has queued, or None for a CPU."""
    return torch.cuda.current_stream(device).record_event() if device.type == "cuda" else None


def wait_for_mark(event: Any, tensor: torch.Tensor) -> None:
    """Lets this thread's stream use a tensor that another stream has computed before the event."""
    if event is not None and tensor.is_cuda:
        stream = torch.cuda.current_stream(tensor.device)
        stream.wait_event(event)
        tensor.record_stream(stream)
