"""Copies samples and streams, so that reading them an extra time leaves no trace."""

import copy
import dataclasses
import types
from collections import UserDict, deque
from typing import Any

import torch
from torch.utils.data import IterableDataset

from .generators import MAX_PARTS, is_generator

_IMMUTABLE = {int, float, bool, str, bytes, type(None)}


def copy_sample(value: Any) -> Any:
    """Unlike `copy.deepcopy`, this copies only the viewed part of a tensor's storage, and shares objects of unknown types."""
    if isinstance(value, torch.Tensor):
        return value.clone()
    if isinstance(value, bytearray) or hasattr(type(value), "__array_interface__"):
        return copy.copy(value)
    if isinstance(value, dict | UserDict):
        copied = copy.copy(value)
        for key, item in value.items():
            copied[key] = copy_sample(item)
        return copied
    if type(value) in (list, tuple, deque):
        return copy.copy(value) if set(map(type, value)) <= _IMMUTABLE else type(value)(map(copy_sample, value))
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*map(copy_sample, value))
    if hasattr(value, "__dict__") and (dataclasses.is_dataclass(type(value)) or isinstance(value, types.SimpleNamespace)):
        record = copy.copy(value)
        vars(record).update(copy_sample(vars(value)))
        return record
    return value


def _can_copy(kind: Any) -> bool:
    """A copy with a finalizer would close the files that it shares with the original."""
    has_only_attributes = kind.__new__ is object.__new__ and not getattr(kind, "__slots__", ())
    return has_only_attributes and not (hasattr(kind, "__del__") or issubclass(kind, torch.nn.Module))


def copy_stream(value: Any, copies: dict[int, Any] | None = None) -> Any:
    """Returns a stream with counters, buffers and generators of its own. It shares the data with the original."""
    copies = {} if copies is None else copies
    if id(value) in copies:
        return copies[id(value)]
    is_stream = isinstance(value, IterableDataset) or (hasattr(type(value), "__iter__") and hasattr(type(value), "load_state_dict"))
    if is_generator(value) and value is not torch.default_generator:
        copies[id(value)] = copy.deepcopy(value)
    elif type(value) in (list, deque, dict, set):
        copied = copies[id(value)] = copy.copy(value)
        if len(value) <= MAX_PARTS and not isinstance(value, set):
            for key in value if isinstance(value, dict) else range(len(value)):
                copied[key] = copy_stream(value[key], copies)
    elif is_stream and _can_copy(type(value)):
        copied = copies[id(value)] = object.__new__(type(value))
        vars(copied).update({name: copy_stream(item, copies) for name, item in vars(value).items()})
    return copies.get(id(value), value)
