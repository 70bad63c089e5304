"""Groups the script's tensors into buckets, and notices which have changed.

A write through `data` or by a fused optimizer leaves no other sign, so this reads all values. A tensor stays in the bucket that it has got
first, whichever modules use it, until a member of that bucket is freed or gets another form.
"""

import itertools
import math
import operator
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import nn

from ...compat.torch_calls import address_of, unobserved
from ..checks.part import SMALL_BUFFER_BYTES
from ..copies.buckets import BucketForm, checksum_of, pieces_of
from ..copies.wire import form_of
from ..messages import Allocation, Freed
from .casts import Cast

# Tensors of one kind are copied at each change if they have less than this together. So are small buffers, which a part may change.
_ALWAYS_COPIED_BYTES = 4 * 2**20
_TYPE_OF = operator.attrgetter("dtype")


class _Sizes(NamedTuple):
    """The tensors of one kind get about so many `buckets`, each of `least` to `most` bytes. One of `alone` bytes is not copied into one."""

    buckets: int
    least: int
    most: int
    alone: int


# A GPU's cost is in its launches, and a CPU's in its copies. Small pieces also pass a chain of trainers sooner.
_ON_GPU = _Sizes(20, 2**20, 32 * 2**20, 32 * 2**20)
_ON_CPU = _Sizes(64, 2**17, 4 * 2**20, 2**18)


@dataclass
class Entry:
    """What is known of a tensor. `memory` rises whenever it has other memory."""

    key: int
    memory: int = 0
    address: int | None = None
    bucket: Bucket | None = None


@dataclass(eq=False)
class Bucket:
    """It does not keep its tensors alive."""

    form: BucketForm
    references: list[weakref.ref[torch.Tensor]]
    size: int
    is_always_copied: bool
    is_dissolved: bool = False
    # It rises with each change of the values.
    version: int = 0
    # These lists are replaced, and never changed.
    memories: list[int] = field(default_factory=list)
    addresses: list[int] = field(default_factory=list)
    forms: Any = None
    checksums: list[torch.Tensor] = field(default_factory=list)
    # The pieces of the present version, if they have been copied.
    copy: list[torch.Tensor] | None = None
    cast: Cast | None = None

    def is_trained(self) -> bool:
        return getattr(self.references[0](), "requires_grad", False)


@dataclass
class Load:
    """A bucket at one time, with its tensors."""

    bucket: Bucket
    tensors: list[torch.Tensor]
    version: int
    memories: list[int]
    copy: list[torch.Tensor] | None
    # If it is set, it travels in place of the values.
    cast: Cast | None = None
    as_changes: bool = False

    def packets(self) -> Iterator[list[torch.Tensor]]:
        if self.cast is not None:
            return self.cast.packets(self.tensors, self.as_changes)
        return ([piece] for piece in (pieces_of(self.bucket.form, self.tensors) if self.copy is None else self.copy))

    def allocations(self, memories: dict[int, int], device: torch.device) -> list[Allocation]:
        """Returns what a trainer with these memories by key must allocate, and updates them."""
        members = zip(self.bucket.form.keys, self.memories, self.tensors, strict=True)
        moved = [(key, tensor) for key, memory, tensor in members if memories.get(key) != memory]
        memories.update(zip(self.bucket.form.keys, self.memories, strict=True))
        return [Allocation(key, isinstance(tensor, nn.Parameter), form_of(tensor, device)) for key, tensor in moved]


class TensorTable:
    def __init__(self) -> None:
        # The tensors and the buckets that have been freed. The owner takes them.
        self.freed: list[Freed] = []
        self._entries: dict[int, Entry] = {}
        self._numbers = itertools.count()

    def keys_of(self, tensors: Sequence[torch.Tensor]) -> list[int]:
        return [self._entry_of(tensor).key for tensor in tensors]

    def buckets_of(self, tensors: Sequence[torch.Tensor]) -> list[Bucket]:
        """Returns the bucket of each tensor."""
        entries = list(map(self._entry_of, tensors))
        kinds: dict[tuple[Any, ...], list[torch.Tensor]] = {}
        for tensor, entry in zip(tensors, entries, strict=True):
            if entry.bucket is None or entry.bucket.is_dissolved:
                is_small_buffer = not isinstance(tensor, nn.Parameter) and tensor.nbytes < SMALL_BUFFER_BYTES
                # Autocast casts the matrices, so a bucket of only those can travel in 16 bits.
                is_matrix = tensor.is_cuda and tensor.ndim > 1 and not is_small_buffer
                kinds.setdefault((is_small_buffer, is_matrix, tensor.requires_grad, tensor.dtype, tensor.device), []).append(tensor)
        for (is_small_buffer, *_), members in kinds.items():
            self._group(members, is_small_buffer)
        return [entry.bucket for entry in entries if entry.bucket is not None]

    def refresh(self, buckets: Sequence[Bucket], copies: bool = False) -> list[Load]:
        """Brings the versions up to date, and leaves out the buckets that have dissolved. It waits once for a GPU.

        Args:
            copies: Whether to copy the trained weights, however large they are.
        """
        found = [(bucket, tensors) for bucket in buckets if (tensors := self._tensors_of(bucket))]
        with unobserved():
            pieces = [self._read(bucket, tensors) for bucket, tensors in found]
            flags = [flag for _, flag in pieces if isinstance(flag, torch.Tensor)]
            on_gpu = iter(torch.stack(flags).tolist() if flags else ())
            for (bucket, tensors), (gathered, flag) in zip(found, pieces, strict=True):
                if next(on_gpu) if isinstance(flag, torch.Tensor) else flag:
                    bucket.version, bucket.copy = bucket.version + 1, None
                if bucket.copy is None and (bucket.is_always_copied or (copies and bucket.is_trained())):
                    own = gathered or pieces_of(bucket.form, tensors)
                    bucket.copy = [piece if len(tensors) > 1 else piece.clone() for piece in own]
        return [Load(bucket, tensors, bucket.version, bucket.memories, bucket.copy) for bucket, tensors in found]

    def _read(self, bucket: Bucket, tensors: list[torch.Tensor]) -> tuple[list[torch.Tensor], bool | torch.Tensor]:
        """Takes new checksums. Returns the pieces if they will be needed again, and whether the values have changed."""
        addresses = list(map(address_of, tensors))
        has_moved = addresses != bucket.addresses
        if has_moved:
            for entry, address in zip(map(self._entry_of, tensors), addresses, strict=True):
                entry.memory, entry.address = entry.memory + (address != entry.address), address
            bucket.addresses, bucket.memories = addresses, [self._entry_of(tensor).memory for tensor in tensors]
        gathered = list(pieces_of(bucket.form, tensors)) if bucket.is_always_copied else []
        before, bucket.checksums = bucket.checksums, list(map(checksum_of, gathered or pieces_of(bucket.form, tensors)))
        if has_moved or tensors[0].is_cpu:
            return gathered, has_moved or not all(map(torch.equal, before, bucket.checksums))
        return gathered, (torch.cat(before) != torch.cat(bucket.checksums)).any()

    def _tensors_of(self, bucket: Bucket) -> list[torch.Tensor]:
        """Returns nothing if the bucket has dissolved."""
        tensors: list[Any] = [reference() for reference in bucket.references]
        if not bucket.is_dissolved and _forms_of(tensors) != bucket.forms:
            bucket.is_dissolved, bucket.copy = True, None
            for tensor in tensors:
                self._entry_of(tensor).address = None
        return [] if bucket.is_dissolved else tensors

    def _group(self, tensors: list[torch.Tensor], is_small_buffer: bool) -> None:
        sizes = _ON_GPU if tensors[0].is_cuda else _ON_CPU
        total = sum(tensor.nbytes for tensor in tensors)
        target = min(max(total // sizes.buckets, sizes.least), sizes.most)
        is_always_copied = is_small_buffer or total < _ALWAYS_COPIED_BYTES
        gathered: list[torch.Tensor] = []
        size = 0
        for tensor in tensors:
            if tensor.nbytes >= min(target, sizes.alone):
                count = min(len(tensor), round(tensor.nbytes / target))
                self._add([tensor], math.ceil(len(tensor) / count) if count > 1 else 0, is_always_copied)
                continue
            gathered.append(tensor)
            size += tensor.nbytes
            if size >= target:
                self._add(gathered, 0, is_always_copied)
                gathered, size = [], 0
        if gathered:
            self._add(gathered, 0, is_always_copied)

    def _add(self, tensors: list[torch.Tensor], piece_rows: int, is_always_copied: bool) -> None:
        pieces = math.ceil(len(tensors[0]) / piece_rows) if piece_rows else 1
        form = BucketForm(next(self._numbers), self.keys_of(tensors), piece_rows, pieces)
        size = sum(tensor.nbytes for tensor in tensors)
        bucket = Bucket(form, list(map(weakref.ref, tensors)), size, is_always_copied, forms=_forms_of(tensors))
        weakref.finalize(bucket, self.freed.append, Freed("bucket", form.id))
        for tensor in tensors:
            self._entry_of(tensor).bucket = bucket

    def _entry_of(self, tensor: torch.Tensor) -> Entry:
        if id(tensor) not in self._entries:
            self._entries[id(tensor)] = Entry(next(self._numbers))
            weakref.finalize(tensor, self._forget, id(tensor))
        return self._entries[id(tensor)]

    def _forget(self, identity: int) -> None:
        entry = self._entries.pop(identity)
        self.freed.append(Freed("tensor", entry.key))
        if entry.bucket is not None:
            entry.bucket.is_dissolved, entry.bucket.copy = True, None


def _forms_of(tensors: list[torch.Tensor]) -> list[Any]:
    readers: list[Any] = [torch.Tensor.size, torch.Tensor.stride, torch.Tensor.get_device, _TYPE_OF]
    return [list(map(reader, tensors)) for reader in readers]
