"""Gives a call of `nn.DataParallel` its own result, with each of its chunks divided among the mesh's devices in turn."""

from collections.abc import Callable
from typing import Any

from torch import nn

from ...compat.torch_calls import plain_call
from ..checks.part import SMALL_BUFFER_BYTES
from ..checks.statistics import Statistics


def divide_chunks(
    wrapper: nn.DataParallel[Any], args: tuple[Any, ...], kwargs: dict[str, Any], divide: Callable[..., list[Any]]
) -> list[Any]:
    """Returns a list with the output, or an empty one if the first chunk that it tries stays whole."""
    module, devices = wrapper.module, wrapper.device_ids
    chunks = list(zip(*wrapper.scatter(args, kwargs, devices[:1] * len(devices)), strict=True))
    if len(chunks) < 2:
        return []
    # All copies begin with the same buffers, and only the first keeps its changes.
    buffers = Statistics([buffer for buffer in module.buffers() if buffer.nbytes < SMALL_BUFFER_BYTES])
    outputs: list[Any] = []
    for own_args, own_kwargs in chunks[:0:-1]:
        with buffers.restoring():
            result = divide(own_args, own_kwargs)
            if not (result or outputs):
                return []
            outputs += result or [plain_call(module, *own_args, **own_kwargs)]
    outputs += divide(*chunks[0]) or [plain_call(module, *chunks[0][0], **chunks[0][1])]
    return [wrapper.gather(outputs[::-1], wrapper.output_device)]
