"""Notices tensors of a script that share a parameter's memory. A split gives the parameters other memory, and leaves those behind."""

import itertools
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from ...differences import report_difference
from ...errors import examples
from ...introspection import storage_address
from ...user_code import user_variables

# The first items of a list or a dictionary show what it holds.
_ITEMS = 8


def report_aliases(objects: Sequence[Any]) -> None:
    """Call it before the attached objects are split."""
    trained = (p for value in objects if isinstance(value, nn.Module) for p in value.parameters() if p.requires_grad)
    addresses = {storage_address(parameter) for parameter in trained if type(parameter) is nn.Parameter} - {0}
    names = [name for name, value in user_variables().items() if not addresses.isdisjoint(map(storage_address, _tensors_in(value)))]
    if names:
        report_difference(
            f"the tensors in {examples(names)} share memory with parameters, and do not follow them once the model is split; "
            "use the parameters themselves"
        )


def _tensors_in(value: Any) -> list[torch.Tensor]:
    items = value if type(value) in (list, tuple) else [value]
    if issubclass(type(value), dict):
        items = dict.values(value)
    return [item for item in itertools.islice(items, _ITEMS) if type(item) is torch.Tensor]
