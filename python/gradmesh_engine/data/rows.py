"""Takes some samples out of a padded batch, whichever dimension of each tensor counts them."""

import copy
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from typing import Any

import torch

from .copies import copy_sample

# An object may refer to its dataset or to itself.
_MAX_DEPTH = 5

# The dimension that counts the samples, by the path of each tensor, array or list. It is None for what all samples share.
SampleAxes = dict[str, int | None]


def _items_of(value: Any) -> dict[Any, Any]:
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    return {} if _is_array(value) or callable(value) else getattr(value, "__dict__", {})


def _is_array(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return value.layout == torch.strided and not value.is_nested
    return type(value).__name__ == "ndarray"


def dense_tensors(batch: Any, depth: int = _MAX_DEPTH) -> list[torch.Tensor]:
    """Returns the tensors of a batch, also from the attributes of an object."""
    if isinstance(batch, torch.Tensor):
        return [batch] if _is_array(batch) else []
    return [tensor for item in _items_of(batch).values() for tensor in dense_tensors(item, depth - 1)] if depth > 0 else []


def find_sample_axes(batches: Sequence[Any], counts: Sequence[int]) -> SampleAxes | None:
    """Compares a batch with its parts, which have these numbers of samples. Returns None unless they are its rows with less padding."""
    is_padded = False

    def axes_of(values: Sequence[Any], path: str, depth: int) -> Iterator[tuple[str, int | None]]:
        nonlocal is_padded
        if all(map(_is_array, values)):
            sizes = list(zip(*(value.shape for value in values), strict=True))
            axis = sizes.index(tuple(counts)) if tuple(counts) in sizes else None
            others = [own for index, own in enumerate(sizes) if index != axis]
            if any(own[0] != max(own[1:]) for own in others):
                raise ValueError("the samples are joined in another way")
            is_padded |= any(min(own) < own[0] for own in others)
            yield path, axis
        elif all(type(value) in (list, tuple) and len(value) == count for value, count in zip(values, counts, strict=True)):
            yield path, 0
        elif depth > 0:
            items = [_items_of(value) for value in values]
            for key in items[0]:
                yield from axes_of([own[key] for own in items], f"{path}/{key}", depth - 1)

    try:
        axes = dict(axes_of(batches, "", _MAX_DEPTH))
    except ValueError, KeyError:
        return None
    return axes if is_padded else None


def take_rows(batch: Any, count: int, rows: list[int], axes: SampleAxes, path: str = "", depth: int = _MAX_DEPTH) -> Any:
    """Copies some of a batch's `count` samples."""
    if _is_array(batch):
        axis = axes.get(path, 0)
        if axis is None or batch.shape[axis : axis + 1] != (count,):
            return copy_sample(batch)
        if not isinstance(batch, torch.Tensor):
            return batch.take(rows, axis)
        if rows == list(range(rows[0], rows[-1] + 1)):
            # Indices would have to be uploaded to a GPU.
            return batch.narrow(axis, rows[0], len(rows)).clone(memory_format=torch.contiguous_format)
        return batch.index_select(axis, torch.tensor(rows, device=batch.device))
    if axes.get(path) == 0 and type(batch) in (list, tuple):
        return type(batch)(copy_sample(batch[row]) for row in rows)
    before = _items_of(batch) if depth > 0 else {}
    items = {key: take_rows(item, count, rows, axes, f"{path}/{key}", depth - 1) for key, item in before.items()}
    if isinstance(batch, list | tuple) and items:
        return type(batch)(*items.values()) if hasattr(batch, "_fields") else type(batch)(items.values())
    if all(items[key] is item for key, item in before.items()):
        return batch
    if isinstance(batch, Mapping) and not isinstance(batch, MutableMapping):
        return items
    record = copy.copy(batch)
    (record if isinstance(record, MutableMapping) else vars(record)).update(items)
    return record


def copy_unpadded(padded: Any, into: Any) -> None:
    """Gives a batch the values that the same samples have in a longer one, such as the tokens that were masked at random."""
    pairs = list(zip(dense_tensors(padded), dense_tensors(into), strict=True))

    def cropped(source: torch.Tensor, shape: torch.Size, is_left_padded: bool) -> torch.Tensor:
        for axis, size in enumerate(shape):
            source = source.narrow(axis, source.shape[axis] - size if is_left_padded else 0, size)
        return source

    def matches(is_left_padded: bool) -> int:
        return sum(int((cropped(source, target.shape, is_left_padded) == target).sum()) for source, target in pairs)

    is_left_padded = matches(True) > matches(False)
    for source, target in pairs:
        target.copy_(cropped(source, target.shape, is_left_padded))
