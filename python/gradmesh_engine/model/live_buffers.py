"""Copies the buffers of a script's model to and from a flat array, and leaves them in their own memory."""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import nn

from ..compat.torch import BatchNorm, copy_all, own_buffers, version_of
from .buffers import Owner, buffer_owners, is_shareable
from .tensors import Slot, lay_out, total_of

# A reserved place adds to the traffic of each step, so large masks get none.
_MAX_RESERVED = 4096


@dataclass
class _Place:
    slot: Slot
    owners: list[Owner]
    # It has the buffer's memory, unless the buffer has changed its shape or type.
    data: torch.Tensor

    @property
    def is_bound(self) -> bool:
        tensor = self.owners[0].tensor
        return tensor is not None and tensor.data_ptr() == self.data.data_ptr() and tensor.shape == self.data.shape


class LiveBuffers:
    """It has the layout of `Buffers`, unless it reserves places or gets `further` buffers from outside the model.

    A small buffer that is not persistent gets a place even if its values cannot be shared. It may come from `torch.empty`, and the layout
    must not depend on what a process happens to have in that memory.

    Attributes:
        statistics: The names of those that belong to batch normalization.
        dtype: A type that holds the values of all of them.
    """

    def __init__(self, model: nn.Module, device: torch.device, further: Sequence[tuple[torch.Tensor, list[Owner]]]) -> None:
        self.device = device
        shared: list[tuple[torch.Tensor, list[Owner]]] = []
        self._constants: list[tuple[Owner, torch.Tensor, int]] = []
        self._reserved: list[tuple[Owner, torch.Tensor, int]] = []
        self._large: list[tuple[Owner, torch.Tensor, int]] = []
        for tensor, owners in buffer_owners(model):
            if is_shareable(tensor, owners):
                shared.append((tensor, owners))
            elif _is_reserved(tensor, owners):
                shared.append(placeholder(owners[0].name, tensor, tensor.device))
                self._reserved.append((owners[0], tensor, version_of(tensor)))
            elif not owners[0].persistent and tensor.numel() > _MAX_RESERVED and not tensor.is_inference():
                self._large.append((owners[0], tensor, version_of(tensor)))
            elif owners[0].persistent:
                self._constants.append((owners[0], tensor, version_of(tensor)))
        shared += further
        shared.sort(key=lambda pair: str(pair[0].dtype))
        self.slots = lay_out([(owners[0].name, tensor) for tensor, owners in shared])
        self.total = total_of(self.slots)
        self._places = [_Place(slot, owners, tensor.data) for slot, (tensor, owners) in zip(self.slots, shared, strict=True)]
        self._runs = [list(run) for _, run in itertools.groupby(self._places, lambda place: place.data.dtype)]
        self.statistics = {place.slot.name for place in self._places if isinstance(place.owners[0].module, BatchNorm)}
        has_wide = any(_is_wide(slot.tensor) and slot.name not in self.statistics for slot in self.slots)
        self.dtype = torch.float64 if has_wide and device.type != "mps" else torch.float32

    def values(self) -> torch.Tensor:
        return self.read(torch.empty(self.total, dtype=self.dtype, device=self.device))

    def read(self, into: torch.Tensor) -> torch.Tensor:
        self._follow_replacements()
        for run in self._runs:
            into[run[0].slot.offset : run[-1].slot.end].copy_(torch.cat([place.data.flatten().to(self.device) for place in run]))
        return into

    def load(self, values: torch.Tensor) -> None:
        """A buffer keeps a value of which `values` has only the rounded form."""
        self._follow_replacements()
        values = values.to(self.device)
        if values.dtype != self.dtype:
            exact = self.values()
            values = torch.where(exact.to(values.dtype) == values, exact, values)
        for run in self._runs:
            flat, dtype = values[run[0].slot.offset : run[-1].slot.end], run[0].data.dtype
            parts = (flat if dtype.is_floating_point else flat.round()).to(dtype).split([place.data.numel() for place in run])
            # Nothing can write to an expanded tensor.
            pairs = [(place.data, part) for place, part in zip(run, parts, strict=True) if not _is_expanded(place.data)]
            copy_all([(data, part if data.dim() == 1 else part.view_as(data)) for data, part in pairs])

    def covered(self) -> set[int]:
        """Returns the addresses of the buffers that a float32 array holds exactly."""
        self._follow_replacements()
        places = [place for place in self._places if place.is_bound]
        return {place.data.data_ptr() for place in places if place.slot.name in self.statistics or _is_float32(place.data)}

    def unshared_changes(self) -> list[str]:
        """Returns the persistent buffers that have changed in a way that the array cannot hold."""
        names = [owner.name for owner, tensor, version in self._constants if _has_changed(owner, tensor, version)]
        return names + [place.slot.name for place in self._places if place.owners[0].persistent and not place.is_bound]

    def take_filled(self) -> list[str]:
        """Returns, once, the buffers with a reserved place whose first change gave them ordinary values. They still are not shared."""
        changed = [entry[0] for entry in self._reserved if _has_changed(*entry)]
        if changed:
            self._reserved = [entry for entry in self._reserved if not _has_changed(*entry)]
        return [owner.name for owner in changed if owner.tensor is not None and is_shareable(owner.tensor, [owner])]

    def take_written(self) -> list[str]:
        """Returns, once, the large buffers without a place that have been written to. A cache is replaced instead."""
        names = [owner.name for owner, tensor, version in self._large if owner.tensor is tensor and version_of(tensor) != version]
        self._large = [entry for entry in self._large if entry[0].tensor is entry[1] and entry[0].name not in names]
        return names

    def bound(self) -> set[int]:
        self._follow_replacements()
        return {place.data.data_ptr() for place in self._places if place.is_bound}

    def _follow_replacements(self) -> None:
        for place in self._places:
            tensor = None if place.is_bound else place.owners[0].tensor
            if tensor is None:
                continue
            if tensor.shape == place.slot.shape and (tensor.dtype == place.data.dtype or place.data.is_floating_point()):
                # The module may have assigned a part of its batch, which `load` must not overwrite.
                copy = tensor.detach().to(place.data.dtype, copy=True)
                place.data = copy.data
                for owner in place.owners:
                    own_buffers(owner.module)[owner.key] = copy
            elif tensor.untyped_storage().data_ptr() == place.data.untyped_storage().data_ptr():
                place.data = place.data.clone()


def placeholder(name: str, like: torch.Tensor, device: torch.device) -> tuple[torch.Tensor, list[Owner]]:
    """Returns a buffer that takes a place in the layout, and belongs to no module of the script."""
    holder, zeros = nn.Module(), torch.zeros_like(like, device=device)
    holder.register_buffer("zeros", zeros)
    return zeros, [Owner(name, holder, "zeros", persistent=True)]


def _has_changed(owner: Owner, tensor: torch.Tensor, version: int) -> bool:
    return owner.tensor is not tensor or version_of(tensor) != version


def _is_reserved(tensor: torch.Tensor, owners: list[Owner]) -> bool:
    is_ordinary = type(tensor) is torch.Tensor and tensor.layout == torch.strided and not tensor.is_complex()
    return is_ordinary and 0 < tensor.numel() <= _MAX_RESERVED and not any(owner.persistent for owner in owners)


def _is_wide(tensor: torch.Tensor) -> bool:
    return tensor.dtype in (torch.float64, torch.int64, torch.int32)


def _is_float32(tensor: torch.Tensor) -> bool:
    return not _is_wide(tensor) or torch.equal(tensor.float().to(tensor.dtype), tensor)


def _is_expanded(tensor: torch.Tensor) -> bool:
    return not tensor.is_contiguous() and 0 in tensor.stride()
