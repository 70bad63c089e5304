"""Lets a script run the code of a step that other trainers have computed, without training its model."""

import math

import torch
from torch.optim import Optimizer

from ..gradients.sent_gradients import SentGradients
from ..objects.attached import Attached
from ..objects.optimizer_hooks import before_update


class SkippedSteps:
    """In a skipped step, the script finds the latest loss and gradients of zero, which it may clip or unscale.

    Its optimizers find no gradients, because zeros would still apply the momentum and the weight decay.

    Attributes:
        is_skipping: Whether the current step is skipped.
    """

    def __init__(self, attached: Attached, sent_gradients: SentGradients | None) -> None:
        self._attached, self._sent_gradients = attached, sent_gradients
        self.is_skipping = False
        self._loss = math.nan
        for optimizer in attached.optimizers:
            before_update(optimizer, self._remove_gradients)

    def note_loss(self, loss: float) -> None:
        self._loss = loss

    def install(self) -> float:
        """Gives the parameters their gradients, and returns the loss."""
        for slot in self._attached.slots:
            if slot.tensor.requires_grad:
                slot.tensor.grad = torch.zeros_like(slot.tensor)
        return self._loss

    def _remove_gradients(self, optimizer: Optimizer) -> None:
        if not self.is_skipping:
            return
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                parameter.grad = None
                if self._sent_gradients is not None:
                    self._sent_gradients.pop(parameter)
