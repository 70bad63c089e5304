"""Finds the plain values in a script's optimizers, schedulers and other attached objects, without calling any of their methods."""

import copy
from argparse import Namespace
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from numbers import Real
from types import SimpleNamespace
from typing import Any, cast

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ...user_code import has_user_class
from ..objects.object_state import PlainObject
from .typed_inputs import short_digest

# These keys of a group choose a kernel, usually by the device, and the saved state suits only its own kernel.
_NO_SETTINGS = ("params", "param_names", "fused", "foreach", "capturable", "differentiable")
# A larger or deeper container holds data and not settings.
_MAX_ITEMS = 1024
_MAX_DEPTH = 3


@dataclass
class Place:
    """The way to one value. It is followed anew each time, because loading a state may replace the containers on it."""

    owner: Any
    path: tuple[str | int, ...]

    @property
    def key(self) -> Any:
        return self.path[-1]

    @property
    def holder(self) -> Any:
        value = self.owner
        for key in self.path[:-1]:
            value = _items_of(value).get(key)
        return _items_of(value)

    def read(self) -> Any:
        return plain_value(self.holder.get(self.key))

    def may_be_name(self, value: Any) -> bool:
        """Outside an optimizer or a scheduler, a string may be a secret, or the name or the folder of one run."""
        return isinstance(value, str) and not isinstance(self.owner, Optimizer | LRScheduler)

    def recorded(self, value: Any) -> str:
        """Returns what a checkpoint's manifest has of a value."""
        return f"#{short_digest(value)}" if self.may_be_name(value) else text_of(value)

    def write(self, value: Any) -> None:
        if isinstance(self.holder[self.key], torch.Tensor):
            self.holder[self.key].fill_(value)
        else:
            self.holder[self.key] = copy.copy(value)


def named_owners(objects: Sequence[Any]) -> dict[str, Any]:
    """Returns the objects by names such as `SGD` and `dict#2`."""
    owners = {id(owner): owner for owner in (value.target if isinstance(value, PlainObject) else value for value in objects)}
    named: dict[str, Any] = {}
    numbers: Counter[str] = Counter()
    for owner in owners.values():
        name = type(owner).__name__
        numbers[name] += 1
        named[f"{name}#{numbers[name]}" if numbers[name] > 1 else name] = owner
    return named


def find_places(objects: Sequence[Any]) -> dict[str, Place]:
    """Returns the places by labels such as `SGD.param_groups[0].lr`."""
    owners = named_owners(objects)
    places: dict[str, Place] = {}
    for name, owner in owners.items():
        for path in _group_paths(owner) if isinstance(owner, Optimizer) else _paths_in(owner, (), set(map(id, owners.values()))):
            places[name + "".join(f".{key}" if isinstance(key, str) else f"[{key}]" for key in path)] = Place(owner, path)
    return places


def text_of(value: Any) -> str:
    """Equal numbers of different types have the same text, and so have a list and a tuple."""
    if isinstance(value, list | tuple | Counter):
        return f"({', '.join(map(text_of, value.elements() if isinstance(value, Counter) else value))})"
    return f"{float(value):.12g}" if isinstance(value, Real) and not isinstance(value, bool) else repr(value)


def _group_paths(optimizer: Optimizer) -> Iterator[tuple[str | int, ...]]:
    for index, group in enumerate(optimizer.param_groups):
        yield from (
            ("param_groups", index, key) for key, value in group.items() if key not in _NO_SETTINGS and plain_value(value) is not None
        )


def _paths_in(holder: Any, path: tuple[str | int, ...], seen: set[int]) -> Iterator[tuple[str | int, ...]]:
    if len(path) >= _MAX_DEPTH or isinstance(holder, torch.nn.Module) or (isinstance(holder, dict | list) and len(holder) > _MAX_ITEMS):
        return
    for key, value in _items_of(holder).items():
        if isinstance(value, torch.Tensor) or not isinstance(key, str | int) or id(value) in seen:
            continue
        if plain_value(value) is not None:
            if not isinstance(holder, list):
                yield (*path, key)
        elif isinstance(value, dict | list | Namespace | SimpleNamespace) or has_user_class(value):
            seen.add(id(value))
            yield from _paths_in(value, (*path, key), seen)


def _items_of(value: Any) -> dict[Any, Any]:
    if isinstance(value, Optimizer):
        return {"param_groups": value.param_groups}
    if isinstance(value, list):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else getattr(value, "__dict__", {})


def plain_value(value: Any) -> Any:
    """Returns a copy of a number, a string or a few numbers, and None for anything else."""
    if isinstance(value, torch.Tensor):
        return value.item() if value.numel() == 1 else None
    if isinstance(value, Counter):
        # `MultiStepLR` keeps its milestones in one.
        are_few = all(isinstance(count, int) for count in value.values()) and value.total() <= _MAX_ITEMS
        return value.copy() if are_few and plain_value(list(value)) is not None else None
    if isinstance(value, list | tuple):
        return copy.copy(value) if len(value) <= _MAX_ITEMS and all(isinstance(item, Real) for item in value) else None
    return value if isinstance(value, str | float) or (isinstance(value, Real) and -(2**64) < cast(int, value) < 2**64) else None
