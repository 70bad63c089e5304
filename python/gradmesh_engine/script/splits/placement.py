"""Keeps a script from moving a whole model to a device that can hold only a part of it."""

import contextlib
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from ...compat.torch_tensors import intercepting_moves, module_to, move_own_tensors


class DeferredMoves:
    """Until `finish`, `Module.to` and `Module.cuda` only note the device. A module that is called meanwhile moves then."""

    def __init__(self) -> None:
        self._moves: dict[nn.Module, torch.device] = {}
        self._patches = contextlib.ExitStack()
        self._patches.enter_context(intercepting_moves(self._moves.__setitem__))
        self._patches.enter_context(register_module_forward_pre_hook(self._before_call))

    def device_of(self, model: nn.Module) -> torch.device:
        """Returns the device on which the script wants a model."""
        first = next(model.parameters())
        device = torch.device("cpu") if first.is_meta else first.device
        for module, asked in self._moves.items():
            if any(parameter is first for parameter in module.parameters()):
                device = asked
        if device.type == "cuda":
            return torch.device("cuda", torch.cuda.current_device())
        return device

    def finish(self, split: list[nn.Module]) -> None:
        """Ends the patches, and moves all layers except those of the modules in `split`."""
        self._patches.close()
        handled = {layer for model in split for layer in model.modules()}
        for module, device in self._moves.items():
            for layer in set(module.modules()) - handled:
                move_own_tensors(layer, device)
        self._moves.clear()

    def _before_call(self, called: nn.Module, _inputs: Any) -> None:
        for module in list(self._moves):
            if any(layer is called for layer in module.modules()):
                module_to(module, self._moves.pop(module))
