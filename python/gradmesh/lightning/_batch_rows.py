"""Notices changes of a batch of any type, and copies some of its samples."""

import copy
import numbers
import zlib
from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any

import torch

from gradmesh_engine.compat.torch import version_of
from gradmesh_engine.interface import bytes_of, copy_rows, count_rows

# An object may refer to its dataset or to itself.
_MAX_DEPTH = 6


class BatchContents:
    """What a batch has held at one time. It reads no tensor on a GPU."""

    def __init__(self, batch: Any) -> None:
        self._batch = batch
        # The values are kept, so that no new one can get the id of an old one.
        self._values = list(_values_in(batch))
        self._marks = list(map(_mark_of, self._values))

    def has_changed(self) -> bool:
        return list(map(_mark_of, _values_in(self._batch))) != self._marks


def rows_of(batch: Any, count: int, rows: slice, depth: int = _MAX_DEPTH) -> Any:
    """Copies some of a batch's `count` samples, also from the attributes of an object.

    Raises:
        ValueError: If a part of the batch does not have one row for each sample.
    """
    if batch is None or isinstance(batch, str | numbers.Number) or getattr(batch, "ndim", None) == 0:
        return batch
    if isinstance(batch, torch.Tensor) and batch.requires_grad:
        raise ValueError("the parts of a batch cannot share a graph")
    has_only_tensors = all(type(value) is torch.Tensor and not value.requires_grad for value in _tensors_in(batch))
    if has_only_tensors and count_rows(batch) == count:
        return copy_rows(batch, rows)
    if isinstance(batch, torch.Tensor) and count_rows(batch) == count:
        # Slicing drops the type of torchvision's images and masks.
        part = batch[rows].clone().as_subclass(type(batch))
        vars(part).update(vars(batch))
        return part
    if depth == 0 or hasattr(batch, "ndim") or count_rows(batch) not in (None, count):
        raise ValueError("the batch has values for another number of samples")
    if isinstance(batch, list | tuple):
        items = [rows_of(item, count, rows, depth - 1) for item in batch]
        return type(batch)(*items) if hasattr(batch, "_fields") else type(batch)(items)
    if not (isinstance(batch, MutableMapping) or hasattr(batch, "__dict__")):
        raise ValueError("the batch has an object of an unknown kind")
    record = copy.copy(batch)
    fields = record if isinstance(record, MutableMapping) else vars(record)
    fields.update({key: rows_of(item, count, rows, depth - 1) for key, item in fields.items()})
    return record


def copy_of(batch: Any) -> Any:
    """Unlike `copy.deepcopy`, this accepts a tensor that a hook has computed from the weights."""
    return copy.deepcopy(batch, {id(tensor): tensor.clone() for tensor in _tensors_in(batch)})


def have_same_form(first: Any, second: Any) -> bool:
    """Whether two batches have the same numbers, and tensors of the same lengths. A tensor without a dimension may count the samples."""

    def form_of(batch: Any) -> list[object]:
        lengths = [len(tensor) if tensor.ndim > 0 else object() for tensor in _tensors_in(batch)]
        return lengths + [value for value in _values_in(batch) if isinstance(value, numbers.Number)]

    return form_of(first) == form_of(second)


def has_graph(batch: Any) -> bool:
    return any(tensor.grad_fn is not None for tensor in _tensors_in(batch))


def _tensors_in(batch: Any) -> Iterator[torch.Tensor]:
    return (value for value in _values_in(batch) if isinstance(value, torch.Tensor))


def _values_in(value: Any, depth: int = _MAX_DEPTH) -> Iterator[Any]:
    yield value
    if depth == 0 or isinstance(value, torch.Tensor | str | numbers.Number) or (callable(value) and not hasattr(value, "__getitem__")):
        return
    if isinstance(value, Mapping):
        items = [*value.keys(), *value.values()]
    elif isinstance(value, list | tuple):
        items = list(value)
    else:
        slots = [name for kind in type(value).__mro__ for name in vars(kind).get("__slots__", ()) if not name.startswith("__")]
        items = [*getattr(value, "__dict__", {}).values(), *(getattr(value, name, None) for name in slots)]
    for item in items:
        yield from _values_in(item, depth - 1)


def _mark_of(value: Any) -> object:
    if isinstance(value, torch.Tensor):
        # A change through `data` or NumPy leaves the version as it is.
        is_readable = value.is_cpu and value.layout == torch.strided and not value.is_nested
        return id(value), version_of(value), value.requires_grad, is_readable and zlib.crc32(bytes_of(value.detach()))
    if hasattr(type(value), "__array_interface__"):
        return zlib.crc32(value.tobytes())
    return id(value)
