"""The form in which one operator on a trainer's rows travels. host/row_operators.py sends it, and computes the script's rows likewise."""

from collections.abc import Iterator, Sequence
from typing import Any

import torch


def separate(arguments: dict[str, Any]) -> tuple[dict[str, Any], list[torch.Tensor]]:
    """Returns the arguments with `...` in place of each tensor, and the tensors."""
    tensors: list[torch.Tensor] = []
    return {name: _outline_of(value, tensors) for name, value in arguments.items()}, tensors


def _outline_of(value: Any, tensors: list[torch.Tensor]) -> Any:
    if isinstance(value, torch.Tensor):
        tensors.append(value)
        return ...
    return [_outline_of(item, tensors) for item in value] if isinstance(value, list | tuple) else value


def _filled(value: Any, tensors: Iterator[Any]) -> Any:
    return next(tensors) if value is ... else [_filled(item, tensors) for item in value] if isinstance(value, list) else value


def operate(operator: Any, outline: dict[str, Any], tensors: Sequence[Any]) -> Any:
    remaining = iter(tensors)
    arguments = {name: _filled(value, remaining) for name, value in outline.items()}
    # A part may lie in memory otherwise than its whole tensor.
    if operator.__name__.startswith(("view.", "_unsafe_view.")):
        return arguments["self"].reshape(arguments["size"])
    return operator(**arguments)
