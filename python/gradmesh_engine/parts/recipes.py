"""Describes how to obtain a tensor's values, so that a process can forget them and compute them again. recording.py writes the recipes."""

import ctypes
import math
import os
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from ..compat.torch_tensors import tree_leaves, tree_map_only
from ..errors import UsageError


class File:
    """An open file, which stays readable if it is deleted."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.descriptor = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self.descriptor)


class Content:
    """The bytes of a storage at one moment."""

    def compute(self) -> torch.UntypedStorage:
        """Returns a new storage, which the caller may change."""
        raise NotImplementedError


@dataclass(eq=False)
class View:
    """A tensor whose storage has a content."""

    content: Content
    dtype: torch.dtype
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int = 0

    @staticmethod
    def of(tensor: torch.Tensor, content: Content) -> View:
        return View(content, tensor.dtype, tuple(tensor.shape), tensor.stride(), int(tensor.storage_offset()))

    @staticmethod
    def dense(content: Content, dtype: torch.dtype, shape: tuple[int, ...]) -> View:
        return View(content, dtype, shape, _dense_stride(shape))

    def on(self, storage: torch.UntypedStorage) -> torch.Tensor:
        return torch.empty(0, dtype=self.dtype, device="cpu").set_(storage, self.offset, self.shape, self.stride)

    def read(self, rows: slice | None = None) -> torch.Tensor:
        """Returns a new tensor with a range of the first dimension. Of a file, it reads only that range."""
        content, is_dense = self.content, self.stride == _dense_stride(self.shape)
        if is_dense and isinstance(content, Cast) and (self.shape, self.dtype, self.offset) == (content.source.shape, content.dtype, 0):
            return content.source.read(rows).to(self.dtype)
        if is_dense and isinstance(content, FileRange) and self.shape:
            start, stop, _ = (rows or slice(None)).indices(self.shape[0])
            shape = (max(0, stop - start), *self.shape[1:])
            position = content.position + (self.offset + start * self.stride[0]) * self.dtype.itemsize
            part = FileRange(content.file, position, math.prod(shape) * self.dtype.itemsize)
            return View.dense(part, self.dtype, shape).on(part.compute())
        whole = self.on(content.compute())
        tensor = whole if rows is None else whole[rows]
        is_compact = tensor.is_contiguous() and tensor.nbytes == tensor.untyped_storage().nbytes()
        return tensor if is_compact else tensor.clone(memory_format=torch.contiguous_format)


@dataclass(eq=False)
class Uninitialized(Content):
    size: int

    def compute(self) -> torch.UntypedStorage:
        return torch.zeros(self.size, dtype=torch.uint8, device="cpu").untyped_storage()


@dataclass(eq=False)
class FileRange(Content):
    file: File
    position: int
    size: int

    def compute(self) -> torch.UntypedStorage:
        storage = torch.empty(self.size, dtype=torch.uint8, device="cpu").untyped_storage()
        memory = memoryview((ctypes.c_char * self.size).from_address(storage.data_ptr()))
        done = 0
        while done < self.size:
            count = os.preadv(self.file.descriptor, [memory[done:]], self.position + done)
            if count == 0:
                raise UsageError(f"{self.file.path} ends before its tensors do; copy or download it again")
            done += count
        return storage


@dataclass(eq=False)
class Cast(Content):
    """A dense copy of a tensor."""

    source: View
    dtype: torch.dtype

    def compute(self) -> torch.UntypedStorage:
        return self.source.read().to(self.dtype).untyped_storage()


class Call:
    """An operator with its arguments, among which views stand for tensors, and the global state that its result depends on."""

    def __init__(self, operator: Callable[..., Any], arguments: Any, is_random: bool) -> None:
        self._operator = operator
        self._arguments = tree_map_only(torch.Generator, lambda generator: generator.clone_state(), arguments)
        self._random_state = torch.get_rng_state() if is_random else None
        self._default_dtype = torch.get_default_dtype()

    def run(self, storages: dict[Content, torch.UntypedStorage]) -> list[Any]:
        """Returns the flattened results. `storages` has the contents that are already computed."""

        def restore(value: Any) -> Any:
            if isinstance(value, torch.Generator):
                return value.clone_state()
            if value.content not in storages:
                storages[value.content] = value.content.compute()
            return value.on(storages[value.content])

        args, kwargs = tree_map_only((View, torch.Generator), restore, self._arguments)
        random_state, default_dtype = torch.get_rng_state(), torch.get_default_dtype()
        try:
            torch.set_default_dtype(self._default_dtype)
            if self._random_state is not None:
                torch.set_rng_state(self._random_state)
            with torch.no_grad(), torch.autocast("cpu", enabled=False):
                return list(tree_leaves(self._operator(*args, **kwargs)))
        finally:
            torch.set_default_dtype(default_dtype)
            torch.set_rng_state(random_state)


@dataclass(eq=False)
class Returned(Content):
    call: Call
    index: int

    def compute(self) -> torch.UntypedStorage:
        storage: torch.UntypedStorage = self.call.run({})[self.index].untyped_storage()
        return storage


@dataclass(eq=False)
class Changed(Content):
    """What an operator has made of a content by writing to it."""

    call: Call
    before: Content

    def compute(self) -> torch.UntypedStorage:
        # A loop over the rows of a tensor makes a chain that is too long for recursion.
        changes = [self]
        while isinstance(changes[-1].before, Changed):
            changes.append(changes[-1].before)
        storage = changes[-1].before.compute()
        for change in reversed(changes):
            change.call.run({change.before: storage})
        return storage


def is_plain_copy(options: dict[str, Any]) -> bool:
    """Whether a `Cast` can stand for the copy of a dense CPU tensor that an operator makes with these keyword arguments."""
    stays_on_host = torch.device(options.get("device") or "cpu").type == "cpu" and not options.get("pin_memory")
    return stays_on_host and options.get("memory_format") in (None, torch.preserve_format, torch.contiguous_format)


def _dense_stride(shape: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(math.prod(shape[index + 1 :]) for index in range(len(shape)))
