"""Follows the steps of a script's optimizers, and notices those that the trainers cannot share."""

import functools
import weakref
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from ...compat.torch import version_of
from ...differences import report_difference
from ...wording import other_commands, worded
from .kept_gradients import gradients_of, mark_used


class OptimizerWatch:
    """It is active during the loop over epochs.

    Args:
        unoptimized: The model's parameters that no attached optimizer has. Their gradients are not exchanged.

    Attributes:
        stepped: The ids of the attached optimizers that have stepped since this was last cleared.
    """

    def __init__(self, optimizers: list[Optimizer], unoptimized: dict[str, torch.Tensor]) -> None:
        self._optimizers, self._unoptimized = optimizers, unoptimized
        self.stepped: set[int] = set()
        self._hooks: list[Any] = []
        # The other optimizers that have stepped since the inner loop.
        self._strays: list[Optimizer] = []
        self._own_gradient: tuple[str, torch.Tensor, int] | None = None
        # Each warning appears once.
        self.warn = functools.cache(report_difference)

    @property
    def has_stepped(self) -> bool:
        return bool(self.stepped)

    def begin(self) -> None:
        # A script that fails never removes the global hook, which must not keep its model alive.
        on_step = weakref.WeakMethod(self._on_any_step)

        def on_any_step(optimizer: Optimizer, *_: Any) -> None:
            method = on_step()
            if method is not None:
                method(optimizer)

        self._hooks = [optimizer.register_step_post_hook(self._on_step) for optimizer in self._optimizers]
        self._hooks.append(register_optimizer_step_post_hook(on_any_step))

    def end(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def after_inner_loop(self, is_divided: bool) -> None:
        self._strays = []
        gradients = ((name, p.grad, version_of(p.grad)) for name, p in self._unoptimized.items() if p.grad is not None)
        self._own_gradient = next(gradients, None) if is_divided else None

    def after_step(self) -> None:
        for stray in self._strays:
            # An attached optimizer may wrap another one, as Lookahead does.
            if not (self.has_stepped and _parameter_ids([stray]) <= _parameter_ids(self._optimizers)):
                unknown = worded("is not attached", "is unknown to the Trainer")
                remedy = worded("attach it too", f"use {other_commands()}")
                self.warn(f"the script steps a {type(stray).__name__} that {unknown}, so the trainers do not share it; {remedy}")

    def _on_any_step(self, optimizer: Optimizer) -> None:
        if optimizer in self._optimizers:
            return
        mark_used(gradients_of(optimizer))
        if optimizer not in self._strays:
            self._strays.append(optimizer)

    def _on_step(self, optimizer: Optimizer, *_: Any) -> None:
        mark_used(gradients_of(optimizer))
        self.stepped.add(id(optimizer))
        if self._own_gradient is None:
            return
        (name, gradient, version), self._own_gradient = self._own_gradient, None
        if version_of(gradient) != version:
            self.warn(
                f"the script clips the gradient of '{name}', which is not that of the whole batch, because no attached optimizer has "
                "that parameter; freeze it with requires_grad_(False), or give it to the optimizer with a rate of 0"
            )


def _parameter_ids(optimizers: list[Optimizer]) -> set[int]:
    return {id(p) for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]}
