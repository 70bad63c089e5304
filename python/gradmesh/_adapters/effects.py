"""Finds out what the computation of a batch has changed in a script's objects, and takes that back."""

import contextlib
import functools
import io
import numbers
import operator
import sys
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from types import FunctionType, MethodType, ModuleType
from typing import Any

import torch
from torch import nn
from torch.utils.data import Dataset

from gradmesh_engine.compat.torch import own_buffers, version_of
from gradmesh_engine.interface import is_generator, set_state, state_of
from gradmesh_engine.introspection import Walk, is_numpy_array, refill

from .own_variables import Attributes

_MAX_DEPTH = 6
# The items of a longer container are data, so only the container itself is watched.
_MAX_ITEMS = 256
# A change of a larger array is noticed, but cannot be taken back. Of NumPy's arrays, only about so many values are compared.
_MAX_COPIED_VALUES = 2**16
_MAX_COMPARED_VALUES = 2**22
_SCALARS = (type(None), int, float, str, bytes, numbers.Number)
_MODULE_INTERNALS = frozenset(vars(nn.Module()))
# The objects of these packages run the loop, and hold none of its results.
_MACHINERY = {
    *("gradmesh", "gradmesh_engine", "torch", "accelerate", "lightning", "lightning_fabric", "pytorch_lightning"),
    *(sys.stdlib_module_names - {"argparse", "types"}),
}
_ABSENT = object()


@dataclass(frozen=True)
class Place:
    """An attribute, a variable, or an item of a dictionary or a list."""

    holder: Any
    key: Any

    def read(self) -> Any:
        if isinstance(self.holder, list):
            return self.holder[self.key]
        return _items_of(self.holder).get(self.key, _ABSENT)

    def write(self, value: Any) -> None:
        if value is _ABSENT:
            if isinstance(self.holder, dict):
                del self.holder[self.key]
        elif isinstance(self.holder, Attributes):
            self.holder.write(self.key, value)
        else:
            self.holder[self.key] = value


@dataclass(frozen=True)
class Change:
    # The path from a root, which is the same on all trainers.
    label: str
    undo: Callable[[], object] | None
    # The place of a list that is new, or has only got further items.
    grown_list: Place | None = None


class Snapshot:
    """The present values of all that some objects lead to.

    Args:
        roots: The objects, or sets of variables, by their names.
        skipped: Objects that are not looked into.
    """

    def __init__(self, roots: Mapping[str, Any], skipped: Iterable[Any] = ()) -> None:
        self._comparisons: list[Callable[[], list[Change]]] = []
        self._walk = Walk(_MAX_DEPTH, skipped=[*skipped, *roots.values()])
        # Where each value has been found, by its id.
        self._places: dict[int, Place] = {}
        for label, root in roots.items():
            self._add_object(label, root)
        for label, value in self._walk:
            self._add(label, value)

    def changes(self) -> list[Change]:
        return [change for compare in self._comparisons for change in compare()]

    def _follow(self, label: str, items: Iterable[tuple[Any, Any]], holder: Any, distance: int = 1) -> None:
        for key, value in items:
            is_followed = not isinstance(value, _SCALARS) and self._walk.add(f"{label}.{key}", value, distance)
            if is_followed and holder is not None:
                self._places[id(value)] = Place(holder, key)

    def _add(self, label: str, value: Any) -> None:
        if isinstance(value, torch.Tensor):
            self._add_tensor(label, value)
        elif isinstance(value, dict):
            self._comparisons.append(functools.partial(_changed_items, label, value, dict(value)))
            if len(value) <= _MAX_ITEMS:
                self._follow(label, value.items(), value)
        elif isinstance(value, list | tuple | deque | set):
            self._comparisons.append(functools.partial(_changed_sequence, label, value, list(value), self._places.get(id(value))))
            if len(value) <= _MAX_ITEMS:
                self._follow(label, enumerate(value), value if isinstance(value, list) else None)
        elif is_numpy_array(value):
            self._add_array(label, value)
        elif is_generator(value):
            self._watch(label, lambda: state_of(value), functools.partial(set_state, value))
        elif isinstance(value, io.IOBase):
            self._watch(label, lambda: _position_in(value))
        elif _may_hold_results(value):
            self._add_object(label, value)

    def _add_object(self, label: str, value: Any) -> None:
        holder = value if isinstance(value, Attributes) else vars(value)
        items = dict(_items_of(holder))
        self._comparisons.append(functools.partial(_changed_items, label, holder, items))
        if not isinstance(value, nn.Module):
            self._follow(label, items.items(), holder)
            return
        self._follow(label, (item for item in items.items() if item[0] not in _MODULE_INTERNALS), holder)
        self._follow(label, [*value.named_children(), *value.named_parameters(recurse=False)], None, distance=0)
        self._add(label, own_buffers(value))

    def _add_tensor(self, label: str, tensor: torch.Tensor) -> None:
        if type(tensor) not in (torch.Tensor, nn.Parameter) or tensor.layout != torch.strided or tensor.is_meta:
            return
        if tensor.numel() <= _MAX_COPIED_VALUES and not isinstance(tensor, nn.Parameter):
            self._watch(label, lambda: tensor.detach().clone(), lambda before: tensor.data.copy_(before))
        elif not tensor.is_inference():
            self._watch(label, lambda: version_of(tensor))

    def _add_array(self, label: str, array: Any) -> None:
        if array.size <= _MAX_COPIED_VALUES:
            copy = array.copy()
            self._watch(label, array.tobytes, lambda _bytes: operator.setitem(array, ..., copy))
        elif array.flags.writeable:
            stride = array.size // _MAX_COMPARED_VALUES + 1
            self._watch(label, lambda: zlib.crc32(array[::stride].tobytes()))

    def _watch(self, label: str, read: Callable[[], Any], restore: Callable[[Any], object] | None = None) -> None:
        before = read()
        undo = None if restore is None else functools.partial(restore, before)
        self._comparisons.append(lambda: [] if are_same(before, read()) else [Change(label, undo)])


def are_same(first: Any, second: Any) -> bool:
    """Compares numbers, tensors and their containers by value, and anything else by identity."""
    if first is second:
        return True
    if type(first) is not type(second):
        return False
    if type(first) is torch.Tensor and first.layout == second.layout == torch.strided:
        is_alike = (first.shape, first.dtype, first.device) == (second.shape, second.dtype, second.device)
        return is_alike and bool(((first == second) | (first.isnan() & second.isnan())).all())
    if isinstance(first, dict):
        return are_same(list(first.items()), list(second.items()))
    if isinstance(first, list | tuple):
        return len(first) == len(second) and all(map(are_same, first, second))
    return isinstance(first, _SCALARS) and bool(first == second)


def _items_of(holder: Any) -> Mapping[Any, Any]:
    items: Mapping[Any, Any] = holder.read() if isinstance(holder, Attributes) else holder
    return items


def _changed_items(label: str, holder: Any, before: dict[Any, Any]) -> list[Change]:
    now = _items_of(holder)
    changes = []
    for key in {**before, **now}:
        old, new = before.get(key, _ABSENT), now.get(key, _ABSENT)
        if old is new or are_same(old, new):
            continue
        place = Place(holder, key)
        is_new_list = old is _ABSENT and type(new) is list
        changes.append(Change(f"{label}.{key}", functools.partial(place.write, old), place if is_new_list else None))
    return changes


def _changed_sequence(label: str, sequence: Any, before: list[Any], place: Place | None) -> list[Change]:
    has_same_start = len(sequence) >= len(before) and all(map(are_same, before, sequence))
    if has_same_start and len(sequence) == len(before):
        return []

    has_grown = has_same_start and type(sequence) is list
    return [Change(label, functools.partial(refill, sequence, before), place if has_grown else None)]


def _position_in(file: io.IOBase) -> int | None:
    """A pipe and a closed file have none."""
    with contextlib.suppress(OSError, ValueError):
        return file.tell()
    return None


def _may_hold_results(value: Any) -> bool:
    if isinstance(value, nn.Module):
        return True
    if isinstance(value, type | ModuleType | FunctionType | MethodType | Dataset | torch.optim.Optimizer):
        return False
    package = str(type(value).__module__).partition(".")[0]
    return package not in _MACHINERY and type(value).__dictoffset__ != 0
