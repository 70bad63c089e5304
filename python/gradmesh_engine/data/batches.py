"""A batch as the arguments of a module."""

import copy
import itertools
from collections.abc import Iterator, Mapping, MutableMapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

import torch
from torch import nn

from ..compat.torch import uncompiled, version_of
from ..devices import transfers
from ..node.channel import shared_tensor
from ..node.protocol import BatchSpec, SharedTensor
from ..user_functions import signature_of
from .weighting import IGNORED


@dataclass
class Batch:
    count: int
    args: list[Any]
    kwargs: dict[str, Any]
    target: Any
    # Whether the target comes from a dictionary, as in the datasets of Hugging Face models that compute their own loss.
    named_target: bool = False
    # For a batch on a GPU: the same batch on the host, and the version that the target had when it was uploaded.
    original: tuple[Batch, int] | None = None

    def uploaded_from(self, original: Batch) -> Batch:
        return replace(self, original=(original, version_of(self.target))) if isinstance(self.target, torch.Tensor) else self

    @property
    def on_host(self) -> Batch:
        """The batch to inspect the labels in, which on a GPU would wait for the forward pass. The module may have changed them there."""
        return self.original[0] if self.original is not None and self.original[1] == version_of(self.target) else self

    def on_device(self, labels: torch.Tensor) -> torch.Tensor:
        """Returns labels that were derived from `on_host` on this batch's device."""
        if labels is self.on_host.target:
            return cast(torch.Tensor, self.target)
        return labels if self.on_host is self else transfers.to_device(labels, self.target.device)

    def part(self, start: int, end: int) -> Batch:
        """Copies a range of the samples."""
        cut = partial(slice_batch, count=self.count, start=start, end=end)
        return replace(self, count=end - start, args=[cut(value) for value in self.args], kwargs=cut(self.kwargs), target=cut(self.target))


class Signature:
    """Decides how a module is called with named inputs."""

    def __init__(self, model: nn.Module) -> None:
        try:
            parameters = list(signature_of(uncompiled(model).forward).parameters.values())
        except ValueError:
            parameters = []  # TorchScript modules have no signature, and are called with positional arguments.
        named = [p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
        self.names = {p.name for p in named if p.kind != p.POSITIONAL_ONLY}
        self._required = [p.name for p in named if p.default is p.empty]
        self.takes_any = any(p.kind == p.VAR_KEYWORD for p in parameters)
        self.takes_only_keywords = self.takes_any and all(p.kind in (p.KEYWORD_ONLY, p.VAR_KEYWORD) for p in parameters)

    def match(self, inputs: list[str]) -> tuple[list[str], list[str]]:
        """Returns the inputs to pass by position and those to pass by name. Any others are not used."""
        by_name = [name for name in inputs if name in self.names]
        others = [name for name in inputs if name not in self.names]
        wanted = sum(name not in by_name for name in self._required)
        if wanted == 0 and self.takes_any and (by_name or len(inputs) > 1 or self.takes_only_keywords):
            return [], inputs
        return others[: max(wanted, 0 if by_name else 1)], by_name

    def batch(self, count: int, inputs: Mapping[str, Any], target: Any, named_target: bool = False) -> Batch:
        by_position, by_name = self.match(list(inputs))
        return Batch(count, [inputs[name] for name in by_position], {name: inputs[name] for name in by_name}, target, named_target)


def shared_batch(request: BatchSpec, signature: Signature, device: torch.device, tokens: bool) -> Batch:
    """Returns a batch that the trainer has read. With `tokens`, a single input holds token ids even if it is stored as floats."""

    def tensor(entry: SharedTensor, is_index: bool = False) -> torch.Tensor:
        values = shared_tensor(entry["place"], getattr(torch, entry["type"])).view(entry["shape"])
        return values.long() if is_index or not values.is_floating_point() else values

    target = tensor(request["labels"]) if "labels" in request else None
    if target is not None and not target.is_floating_point():
        target = target.masked_fill(target < 0, IGNORED)
    inputs = {name: tensor(entry, tokens and len(request["inputs"]) == 1) for name, entry in request["inputs"].items()}
    host = signature.batch(request["count"], inputs, target)
    parts = [host.args, host.kwargs, target]
    batch = Batch(host.count, *transfers.map_values(parts, lambda value: None if value is None else transfers.to_device(value, device)))
    return batch.uploaded_from(host) if transfers.has_streams(device) else batch


def tensors_in(value: Any) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from tensors_in(item)


def slice_batch(value: Any, count: int, start: int, end: int) -> Any:
    """Copies a range of a batch's `count` samples. Tensors and lists that do not have one entry per sample are kept whole."""
    if isinstance(value, torch.Tensor):
        return (value[start:end] if value.shape[:1] == (count,) else value).clone()
    if isinstance(value, Mapping):
        items = {key: slice_batch(item, count, start, end) for key, item in value.items()}
        if not isinstance(value, MutableMapping):
            return items
        sliced = copy.copy(value)
        sliced.update(items)
        return sliced
    if not isinstance(value, list | tuple):
        return value
    has_rows = all(isinstance(item, torch.Tensor) and item.shape[:1] == (count,) for item in value)
    if len(value) == count and not has_rows:
        return value[start:end]
    entries = [slice_batch(item, count, start, end) for item in value]
    is_named_tuple = hasattr(value, "_fields")
    return type(value)(*entries) if is_named_tuple else type(value)(entries)


def has_sample_rows(value: Any, count: int) -> bool:
    """Whether each tensor of a batch has one row per sample, so that `slice_batch` gives a batch of fewer samples."""
    return all(len(tensor) == count for tensor in tensors_in(value) if tensor.ndim > 0)


def are_equal(first: Any, second: Any) -> bool:
    """Whether two batches have the same tensors."""
    pairs = itertools.zip_longest(tensors_in(first), tensors_in(second))
    return all(a is not None and b is not None and a.shape == b.shape and _dense(a).isclose(_dense(b), 0, 0, True).all() for a, b in pairs)


def _dense(tensor: torch.Tensor) -> torch.Tensor:
    return tensor if tensor.layout == torch.strided else tensor.to_dense()
