"""Notices which tensors have changed. A write through `data` or by a fused optimizer leaves no other sign, so this reads all values."""

import itertools
import weakref
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from ...compat.torch_calls import address_of
from .wire import Form, form_of

# A prime, so that swapping two rows of a matrix changes the sums.
_COLUMNS = 509


def checksum_of(tensor: torch.Tensor) -> torch.Tensor:
    """Adds up the tensor's bits in columns. An odd number of rows keeps a change of all signs from cancelling."""
    flat = tensor.detach().permute(form_of(tensor, tensor.device)[2]).contiguous().as_strided([tensor.numel()], [1]).view(torch.uint8)
    rows = len(flat) // (8 * _COLUMNS)
    end = 8 * _COLUMNS * (rows - 1 + rows % 2)
    if rows < 3:
        return flat.clone()
    words = (flat if flat.storage_offset() % 8 == 0 else flat.clone())[:end].view(torch.int64)
    return torch.cat([words.view(-1, _COLUMNS).sum(0).view(torch.uint8), flat[end:]])


@dataclass
class Entry:
    """What is known of a tensor. Trainers know it by `key`."""

    key: int
    # The first rises with each change, and the second when the tensor has other memory.
    version: int = 0
    memory: int = 0
    checksum: torch.Tensor | None = None
    place: tuple[int, Form] | None = None


class TensorTable:
    """Gives the script's tensors keys and versions, without keeping them alive."""

    def __init__(self) -> None:
        # The keys of tensors that have been freed. The owner takes them.
        self.freed: list[int] = []
        self._entries: dict[int, Entry] = {}
        self._keys = itertools.count()

    def entry_of(self, tensor: torch.Tensor) -> Entry:
        if id(tensor) not in self._entries:
            self._entries[id(tensor)] = Entry(next(self._keys))
            weakref.finalize(tensor, self._forget, id(tensor))
        return self._entries[id(tensor)]

    def refresh(self, tensors: Sequence[torch.Tensor], device: torch.device) -> list[Entry]:
        """Brings the versions up to date. It waits once for a GPU."""
        entries = [self.entry_of(tensor) for tensor in tensors]
        on_gpu: list[tuple[Entry, torch.Tensor]] = []
        for tensor, entry in zip(tensors, entries, strict=True):
            place, before = (address_of(tensor), form_of(tensor, device)), entry.checksum
            entry.checksum = checksum_of(tensor)
            if before is None or place != entry.place:
                entry.place, entry.version, entry.memory = place, entry.version + 1, entry.memory + 1
            elif tensor.device == device and device.type != "cpu":
                on_gpu.append((entry, (before != entry.checksum).any()))
            elif not torch.equal(before, entry.checksum):
                entry.version += 1
        if on_gpu:
            for (entry, _), has_changed in zip(on_gpu, torch.stack([flag for _, flag in on_gpu]).tolist(), strict=True):
                entry.version += has_changed
        return entries

    def _forget(self, identity: int) -> None:
        self.freed.append(self._entries.pop(identity).key)
