"""Shows the check of the loss a statistic of the whole batch that has no effect yet, such as KTO's clamped divergence."""

import contextlib
from typing import Any

import torch

from gradmesh_engine.compat.patching import replaced
from gradmesh_engine.interface import Computation

# The trials themselves show the effect of a larger value. It may also be a count that the loss divides by, which a cut can follow.
_NEGLIGIBLE = 1e-2


def tracing_gathered(accelerator: Any, computing: Computation) -> contextlib.AbstractContextManager[None]:
    """Encloses a micro-batch. In a trial, it notes whether the backward pass reaches a number that the script has gathered."""
    if not computing.step.is_trial:
        return contextlib.nullcontext()
    stock_gather = accelerator.gather

    def on_gradient(_gradient: torch.Tensor) -> None:
        computing.coupling = "the loss uses a statistic that it gathers over the whole batch"

    def gather(tensor: Any) -> Any:
        value = stock_gather(tensor)
        is_number = isinstance(value, torch.Tensor) and value.dim() == 0 and value.is_floating_point()
        if not (is_number and not value.requires_grad and value < _NEGLIGIBLE):
            return value
        traced = value.clone().requires_grad_()
        traced.register_hook(on_gradient)
        return traced.clone()

    return replaced(accelerator, gather=gather)
