"""Intercepts the calls of a model's layers, so that a pipeline's stage can run the model's own `forward` without rewriting it."""

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn

from ..compat.torch_tensors import base_of
from .link import describe_tensor

# It gets the layer's name, a function that calls the layer, and the arguments by position or name.
Interceptor = Callable[[str, Callable[["Arguments"], Any], "Arguments"], Any]
Arguments = dict[int | str, Any]
# The position or name of an argument, and the index of a tensor among those in it.
Place = tuple[int | str, int]


def intercept(layer: nn.Module, name: str, interceptor: Interceptor) -> Callable[[], None]:
    """Returns the function that ends the interception. A hook could not skip the layer, and would run inside its checkpointing."""
    kind = type(layer)

    def call(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
        def proceed(arguments: Arguments) -> Any:
            by_name = {key: value for key, value in arguments.items() if isinstance(key, str)}
            return kind.__call__(self, *(arguments[index] for index in range(len(args))), **by_name)

        return interceptor(name, proceed, dict([*enumerate(args), *kwargs.items()]))

    layer.__class__ = type(kind.__name__, (kind,), {"__call__": call, "__module__": kind.__module__})
    return lambda: setattr(layer, "__class__", kind)


def map_tensors(value: Any, change: Callable[[torch.Tensor], Any]) -> Any:
    """Applies a function to the tensors in nested tuples, lists and dictionaries. Other objects stay as they are."""
    if isinstance(value, torch.Tensor):
        return change(value)
    if type(value) is dict:
        return {key: map_tensors(item, change) for key, item in value.items()}
    if type(value) in (tuple, list):
        return type(value)(map_tensors(item, change) for item in value)
    return value


def plain_tensors(value: Any) -> list[torch.Tensor]:
    """Returns the tensors that `map_tensors` reaches."""
    found: list[torch.Tensor] = []
    map_tensors(value, found.append)
    return found


def places_in(arguments: Arguments) -> Iterator[tuple[Place, torch.Tensor]]:
    for key, value in arguments.items():
        for index, tensor in enumerate(plain_tensors(value)):
            yield (key, index), tensor


def with_values(arguments: Arguments, values: dict[Place, torch.Tensor]) -> Arguments:
    """Gives arguments other values. It writes into a tensor that is no view, so that the caller has them too, as in `x + layer(x)`."""
    changed = {}
    for place, tensor in places_in(arguments):
        if place not in values:
            continue
        if base_of(tensor) is None:
            changed[id(tensor)] = tensor.detach_().copy_(values[place])
        else:
            changed[id(tensor)] = values[place].clone()
    return {key: map_tensors(value, lambda tensor: changed.get(id(tensor), tensor)) for key, value in arguments.items()}


def outline_of(output: Any) -> Any:
    """Describes a layer's output in JSON, without the values of its tensors. It raises a TypeError for other kinds of objects."""
    if isinstance(output, torch.Tensor):
        return describe_tensor(output)
    if type(output) in (tuple, list):
        return {type(output).__name__: [outline_of(item) for item in output]}
    if type(output) is dict and all(isinstance(key, str) for key in output):
        return {"dict": {key: outline_of(item) for key, item in output.items()}}
    if output is None or isinstance(output, int | float | str):
        return output
    raise TypeError(f"a layer returned a value of type {type(output).__name__}, which the next stage cannot stand in for")


def placeholder_of(outline: Any, device: torch.device) -> Any:
    """Stands in for an output that another stage has computed. It holds NaN, so that a use of its values cannot go unnoticed."""
    if not isinstance(outline, dict):
        return outline
    if "shape" in outline:
        dtype = getattr(torch, outline["dtype"])
        return torch.full(outline["shape"], torch.nan if dtype.is_floating_point else 0, dtype=dtype, device=device)
    if "dict" in outline:
        return {key: placeholder_of(item, device) for key, item in outline["dict"].items()}
    ((kind, items),) = outline.items()
    return (tuple if kind == "tuple" else list)(placeholder_of(item, device) for item in items)


def constant_like(tensor: torch.Tensor, value: float, device: torch.device) -> torch.Tensor:
    """Returns a tensor of the same shape and type that takes no memory."""
    return torch.full((), value if tensor.is_floating_point() else 0, dtype=tensor.dtype, device=device).expand(tensor.shape)
