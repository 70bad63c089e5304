"""Chooses the parameters that `--shard` gathers in 16 bits.

Autocast rounds the weight of a linear layer before it multiplies, and keeps the rounded copy for the backward pass. If such weights were
gathered in float32, each part would end its forward pass with a 16-bit copy of the whole model. Rounding them before they are gathered
gives the same numbers. All other parameters keep their type, because autocast may compute with them in float32.
"""

from functools import partial
from typing import Any

import torch
from torch import nn

from ..compat.torch import own_parameters
from ..errors import logger

# The types in which a unit may gather those weights. None stands for their own.
GATHER_TYPES = (None, torch.bfloat16, torch.float16)


def autocast_type(device: torch.device) -> torch.dtype | None:
    """Returns the type to which autocast rounds at present."""
    dtype = torch.get_autocast_dtype(device.type)
    return dtype if torch.is_autocast_enabled(device.type) and dtype in GATHER_TYPES else None


def is_rounded_by_autocast(parameter: nn.Parameter, owners: list[tuple[nn.Module, str]]) -> bool:
    """Whether a parameter is the weight of one linear layer. A subclass with its own `forward` may use the weight otherwise."""
    (layer, key), *others = owners
    is_linear = type(layer).forward is nn.Linear.forward or type(layer).__name__ == "Conv1D"
    return is_linear and key == "weight" and not others and parameter.dtype == torch.float32


def allow_calls_without_autocast(name: str, layer: nn.Module) -> None:
    """Lets a layer compute in float32 inside a block that was entered with autocast, as the routers of some models do."""
    rounded: list[Any] = []
    warn = [partial(logger.warning, f"with --shard, '{name}' is rounded to 16 bits, although its layer runs without autocast")]

    def widen(layer: nn.Module, _inputs: Any) -> None:
        weight = own_parameters(layer)["weight"]
        if weight is None or weight.dtype not in GATHER_TYPES or autocast_type(weight.device) is not None:
            return
        if warn:
            warn.pop()()
        rounded.append(weight)
        own_parameters(layer)["weight"] = weight.float()  # type: ignore[assignment]

    def restore(layer: nn.Module, *_: Any) -> None:
        if rounded:
            own_parameters(layer)["weight"] = rounded.pop()

    layer.register_forward_pre_hook(widen)
    layer.register_forward_hook(restore, always_call=True)
