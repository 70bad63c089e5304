"""Marks a framework's loader that cannot be asked for chosen samples, and cuts the batches that it yields."""

import copy
import numbers
from collections.abc import Iterable, Iterator, MutableMapping
from typing import Any

import torch
from torch.utils.data import DataLoader

from ..errors import UsageError
from .copies import copy_sample
from .reader import data_loader_in, data_loaders_in


class IteratedLoader(DataLoader[Any]):
    """Each trainer iterates over the `source` as one process would. See script/loaders/iterated.py.

    Args:
        count: The number of batches in an epoch.
        parts: The loaders of which the source consists.
    """

    def __init__(self, source: Iterable[Any], count: int, parts: list[Any]) -> None:
        super().__init__(range(count))  # type: ignore[arg-type]
        self.source = source
        self.parts = parts
        self.data_loaders = [inner for part in parts for inner in data_loaders_in(part)]
        samplers = [sampler for inner in self.data_loaders for sampler in (inner.sampler, inner.batch_sampler)]
        samplers = [*(getattr(sampler, "sampler", None) for sampler in samplers), *samplers]
        self.samplers = list({id(sampler): sampler for sampler in samplers if sampler is not None}.values())

    def __iter__(self) -> Any:
        return iter(self.source)


def reads_chosen_samples(loader: Any) -> bool:
    try:
        return data_loader_in(loader).batch_sampler is not None
    except UsageError:
        return False


def count_rows(batch: Any) -> int | None:
    """Returns the number of samples if all of a batch has one row for each. The check of the loss shows whether they are independent."""
    lengths = set(_lengths_in(batch))
    return lengths.pop() or None if len(lengths) == 1 else None


def copy_rows(batch: Any, rows: slice) -> Any:
    """Copies some samples of a batch for which `count_rows` has a number."""
    if _has_rows(batch):
        return copy_sample(batch[rows])
    if isinstance(batch, MutableMapping):
        part = copy.copy(batch)
        part.update({key: copy_rows(item, rows) for key, item in batch.items()})
        return part
    if isinstance(batch, list | tuple):
        items = [copy_rows(item, rows) for item in batch]
        return type(batch)(*items) if hasattr(batch, "_fields") else type(batch)(items)
    return copy_sample(batch)


def _has_rows(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return value.dim() > 0 and value.layout == torch.strided
    if type(value) in (list, tuple):
        return len(value) > 0 and all(isinstance(item, str | numbers.Number) for item in value)
    return type(value).__name__ == "ndarray" and value.ndim > 0


def _lengths_in(value: Any) -> Iterator[int | None]:
    """Yields None for an object that may hold samples in a way of its own."""
    if _has_rows(value):
        yield len(value)
    elif isinstance(value, MutableMapping | list | tuple):
        for item in value.values() if isinstance(value, MutableMapping) else value:
            yield from _lengths_in(item)
    elif not (value is None or isinstance(value, str | numbers.Number) or getattr(value, "ndim", None) == 0):
        yield None
