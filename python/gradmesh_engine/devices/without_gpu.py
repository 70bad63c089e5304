"""Lets the submitting node check code that names a GPU, although the check has none."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode


def keep_on_host() -> None:
    """Enters `OnTheHost` for the rest of this thread's life, if PyTorch was built for GPUs and sees none."""
    if (torch.version.cuda or torch.version.hip) and not torch.cuda.is_available():
        OnTheHost().__enter__()  # type: ignore[no-untyped-call]


class OnTheHost(TorchFunctionMode):
    """While it is active, tensors that are created on a GPU, or moved to one, stay on the host."""

    def __torch_function__(self, function: Callable[..., Any], _types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        if function is torch.Tensor.cuda or function is torch.Tensor.pin_memory:
            return args[0]
        if function is torch.Tensor.to and len(args) > 1 and _is_gpu(args[1]):
            args = (args[0], "cpu", *args[2:])
        if _is_gpu(kwargs.get("device")):
            kwargs["device"] = "cpu"
        return function(*args, **kwargs)


def _is_gpu(device: Any) -> bool:
    return type(device) is int or (isinstance(device, str | torch.device) and str(device).startswith("cuda"))
