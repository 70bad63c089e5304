"""Puts some of a module's layers in evaluation mode for a while."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from torch import Tensor, nn

from ..compat.torch import BatchNorm


@contextlib.contextmanager
def restoring_modes(model: nn.Module) -> Iterator[None]:
    """Gives each layer its own `training` flag again after the block."""
    with contextlib.ExitStack() as undo:
        for layer in model.modules():
            undo.callback(setattr, layer, "training", layer.training)
        yield


@contextlib.contextmanager
def using_running_statistics(model: nn.Module | None, applies: Callable[[Any], bool] = lambda _inputs: True) -> Iterator[list[nn.Module]]:
    """Makes batch normalization use its running statistics, in `model` or else in any module. It yields a list of the affected layers."""
    affected: list[nn.Module] = []

    def before_forward(layer: nn.Module, inputs: Any) -> None:
        if isinstance(layer, BatchNorm) and layer.training and applies(inputs):
            affected.append(layer)
            layer.training = False
            undo.callback(setattr, layer, "training", True)

    with contextlib.ExitStack() as undo:
        if model is None:
            undo.enter_context(nn.modules.module.register_module_forward_pre_hook(before_forward))
        else:
            for layer in model.modules():
                if isinstance(layer, BatchNorm):
                    undo.enter_context(layer.register_forward_pre_hook(before_forward))
        yield affected


def has_one_value_per_channel(inputs: tuple[Tensor, ...]) -> bool:
    return bool(inputs) and inputs[0].numel() == inputs[0].shape[1]
