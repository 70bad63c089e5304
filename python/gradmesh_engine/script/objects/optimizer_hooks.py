"""Runs code at the moment at which an optimizer's gradients are final."""

from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer


def before_update(optimizer: Optimizer, action: Callable[[Optimizer], None]) -> None:
    """Calls `action` in each `optimizer.step()` before the parameters change. Lightning computes the gradients in the step's closure."""

    def hook(_: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        # The first argument is the optimizer itself.
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            action(optimizer)
            return args, kwargs

        def extended() -> Any:
            loss = closure()
            action(optimizer)
            return loss

        if len(args) > 1:
            return (args[0], extended, *args[2:]), kwargs
        return args, kwargs | {"closure": extended}

    optimizer.register_step_pre_hook(hook)
