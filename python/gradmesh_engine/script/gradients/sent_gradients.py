"""Hands a script's gradients to a strategy that has an update rule of its own, in the place of the optimizers' steps."""

import torch
from torch.optim import Optimizer

from ...errors import UsageError
from ..objects.attached import Attached
from ..objects.optimizer_hooks import before_update


class SentGradients:
    """Takes each gradient when its optimizer is about to step, so that it is clipped and unscaled. The optimizer then finds none.

    Attributes:
        rate: The learning rate of the latest step. A gradient whose group has another one is scaled to it.
    """

    def __init__(self, attached: Attached) -> None:
        self._attached = attached
        self._taken: dict[int, torch.Tensor] = {}
        self.rate: float | None = None
        for optimizer in attached.optimizers:
            before_update(optimizer, self._take)

    def pop(self, parameter: torch.Tensor) -> torch.Tensor | None:
        """Returns the mean gradient that a parameter's optimizer would have used, with its weight decay."""
        return self._taken.pop(id(parameter), None)

    @torch.no_grad()
    def _take(self, optimizer: Optimizer) -> None:
        if any(group.get("lr") is None for group in optimizer.param_groups):
            raise UsageError(f"the strategy needs a learning rate, but {type(optimizer).__name__} has none; set its lr")
        if not self._taken:
            self.rate = max(
                float(group["lr"]) for other in self._attached.optimizers for group in other.param_groups if group.get("lr") is not None
            )
        # A loss scaler leaves it to a fused optimizer to unscale the gradients, and to skip those that are not finite.
        loss_scale, found_inf = getattr(optimizer, "grad_scale", None), getattr(optimizer, "found_inf", None)
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                gradient, parameter.grad = parameter.grad, None
                if gradient is None or found_inf or not self.rate:
                    continue
                gradient = gradient.float() / (1 if loss_scale is None else loss_scale) * (-1 if group.get("maximize") else 1)
                gradient.add_(parameter, alpha=group.get("weight_decay", 0))
                self._taken[id(parameter)] = gradient.mul_(float(group["lr"]) / self.rate)
