"""Carries the tensors of batches from forked workers to their parent in shared memory. Only the structure around them is pickled.

The memory is an anonymous file. The tensors that multiprocessing shares itself go through /dev/shm, which is small in containers.
"""

import ctypes
import errno
import io
import os
import pickle
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import get_worker_info

from ..compat.torch import collating_in_private_memory
from ..devices.transfers import is_plain

# The distance between two regions. The file is sparse, so a region takes only the memory of the largest batch that it has held.
_REGION_BYTES = 2**36
_MFD_CLOEXEC = 1
_PYBUF_WRITE = 0x200
# A ctypes array would need a new type for each size.
_view_memory = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)(
    ("PyMemoryView_FromMemory", ctypes.pythonapi)
)

# A tensor's offset in the file, its shape, its strides and its type.
_Place = tuple[int, tuple[int, ...], tuple[int, ...], torch.dtype]


class BatchMemory:
    """Has one region for each batch that is being read or waits to be used. Create it before the workers are forked."""

    def __init__(self) -> None:
        # Python has os.memfd_create only if it was built with a recent C library, which conda's is not.
        descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"gradmesh-batches", _MFD_CLOEXEC)
        if descriptor < 0:
            raise OSError(ctypes.get_errno(), f"cannot create shared memory for batches: {os.strerror(ctypes.get_errno())}")
        self.descriptor: int = descriptor
        weakref.finalize(self, os.close, descriptor)

    def write(self, batch: Any, region: int) -> bytes:
        """Stores a batch's tensors in the region of this number, and returns the rest of the batch for `read_batch`."""
        structure = io.BytesIO()
        try:
            _Writer(structure, self.descriptor, region * _REGION_BYTES).dump(batch)
        except OSError as error:
            # `ulimit -f` also limits anonymous files. The batch then goes through the pipe, which is only slower.
            if error.errno != errno.EFBIG:
                raise
            return pickle.dumps(batch)
        return structure.getvalue()


def read_batch(descriptor: int, structure: bytes, pinned: bool) -> Any:
    """Returns a batch with tensors of its own. Other threads keep running while their contents are copied."""
    return _Reader(io.BytesIO(structure), descriptor, pinned and torch.cuda.is_available()).load()


class CollateIntoMemory:
    """Wraps the `collate_fn` of a DataLoader with workers. Its result turns into the batch when the parent unpickles it."""

    def __init__(self, collate: Callable[[Any], Any], batches_per_worker: int, pinned: bool) -> None:
        self._collate, self._pinned = collate, pinned
        self._memory = BatchMemory()
        # A worker gets a further task only when one of its batches has been received, so it can use its regions in turn.
        self._regions = batches_per_worker + 1
        self._written = 0

    def __call__(self, samples: Any) -> _StoredBatch:
        worker = get_worker_info()
        assert worker is not None
        with collating_in_private_memory():
            batch = self._collate(samples)
        self._written += 1
        structure = self._memory.write(batch, worker.id * self._regions + self._written % self._regions)
        return _StoredBatch(self._memory.descriptor, structure, self._pinned)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._collate, name)


@dataclass
class _StoredBatch:
    descriptor: int
    structure: bytes
    pinned: bool

    def __reduce__(self) -> tuple[Any, ...]:
        return read_batch, (self.descriptor, self.structure, self.pinned)


class _Writer(pickle.Pickler):
    def __init__(self, structure: io.BytesIO, descriptor: int, region: int) -> None:
        super().__init__(structure, pickle.HIGHEST_PROTOCOL)
        self._descriptor, self._end = descriptor, region
        # It holds the tensors too, so that their ids stay unique.
        self._places: dict[int, tuple[torch.Tensor, _Place]] = {}

    def persistent_id(self, value: Any) -> _Place | None:
        if not is_plain(value) or value.numel() == 0:
            return None
        if id(value) not in self._places:
            # A clone has no gaps, and keeps a layout such as channels_last.
            dense = value if value.is_contiguous() else value.clone()
            self._places[id(value)] = value, (self._end, tuple(dense.shape), dense.stride(), dense.dtype)
            self._end += _transfer(os.pwritev, self._descriptor, dense, self._end)
        return self._places[id(value)][1]


class _Reader(pickle.Unpickler):
    def __init__(self, structure: io.BytesIO, descriptor: int, pinned: bool) -> None:
        super().__init__(structure)
        self._descriptor, self._pinned = descriptor, pinned
        self._tensors: dict[int, torch.Tensor] = {}

    def persistent_load(self, place: _Place) -> torch.Tensor:
        offset, shape, strides, dtype = place
        if offset not in self._tensors:
            self._tensors[offset] = torch.empty_strided(shape, strides, dtype=dtype, device="cpu", pin_memory=self._pinned)
            _transfer(os.preadv, self._descriptor, self._tensors[offset], offset)
        return self._tensors[offset]


def _transfer(move: Callable[[int, list[memoryview], int], int], descriptor: int, tensor: torch.Tensor, offset: int) -> int:
    """Reads or writes the memory of a tensor without gaps, and returns its size. One call moves at most 2 GiB."""
    size: int = tensor.numel() * tensor.element_size()
    memory, done = _view_memory(tensor.data_ptr(), size, _PYBUF_WRITE), 0
    while done < size:
        moved = move(descriptor, [memory[done:]], offset + done)
        assert moved > 0, "a worker has written the whole batch"
        done += moved
    return size
