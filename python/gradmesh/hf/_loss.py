"""Hands Hugging Face's Trainer a step's loss, which it checks once for each batch of all trainers."""

import math
from typing import Any

import torch


class _FiniteLoss(torch.Tensor):
    """It answers the Trainer's tests for NaN and infinity without a wait for the GPU. Any other result is an ordinary tensor."""

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in (torch.isnan, torch.isinf):
            return torch.tensor(False, device="cpu")
        return torch.Tensor.__torch_function__(function, (), args, kwargs)  # type: ignore[no-untyped-call]


def loss_on(device: torch.device, value: float) -> torch.Tensor:
    loss = torch.full((), value, device=device)
    return loss.as_subclass(_FiniteLoss) if loss.is_cuda and math.isfinite(value) else loss
