"""Keeps a script from moving a whole model to a device that can hold only a part of it."""

from typing import Any

import torch
from torch import nn

from ..errors import UsageError

_to, _cuda = nn.Module.to, nn.Module.cuda


class DeferredMoves:
    """Until `finish`, `Module.to` and `Module.cuda` only note the device. A module that is called meanwhile moves then."""

    def __init__(self) -> None:
        self._moves: dict[nn.Module, torch.device] = {}
        self._hook = nn.modules.module.register_module_forward_pre_hook(self._before_call)

        def to(module: nn.Module, *args: Any, **kwargs: Any) -> nn.Module:
            device, dtype, _, memory_format = torch._C._nn._parse_to(*args, **kwargs)
            if device is None or device.type == "meta":
                return _to(module, *args, **kwargs)
            self._moves[module] = device
            changes = {name: value for name, value in (("dtype", dtype), ("memory_format", memory_format)) if value is not None}
            return _to(module, **changes) if changes else module

        def cuda(module: nn.Module, device: Any = None) -> nn.Module:
            return to(module, torch.device("cuda", device) if isinstance(device, int) else device or "cuda")

        nn.Module.to, nn.Module.cuda = to, cuda

    def device_of(self, model: nn.Module) -> torch.device:
        """Returns the device on which the script wants a model."""
        first = next(model.parameters())
        asked = [device for module, device in self._moves.items() if any(parameter is first for parameter in module.parameters())]
        device = asked[-1] if asked else torch.device("cpu") if first.is_meta else first.device
        return torch.device("cuda", torch.cuda.current_device()) if device.type == "cuda" else device

    def finish(self, split: list[nn.Module]) -> None:
        """Moves all modules but those that overlap the ones in `split`."""
        nn.Module.to, nn.Module.cuda = _to, _cuda
        self._hook.remove()
        handled = {inner for model in split for inner in model.modules()}
        for module, device in self._moves.items():
            for inner in set(module.modules()) - handled:
                inner._apply(lambda tensor: tensor.to(device), recurse=False)  # noqa: B023
        self._moves.clear()

    def _before_call(self, called: nn.Module, _inputs: Any) -> None:
        if any(parameter.is_meta for parameter in called.parameters(recurse=False)):
            raise UsageError("the script calls a module of gradmesh.build() before attach(); call it inside the loop over job.epochs()")
        for module in [module for module in self._moves if any(inner is called for inner in module.modules())]:
            if not any(parameter.is_meta for parameter in module.parameters()):
                _to(module, self._moves.pop(module))
