"""Runs code that creates large tensors, while only those of the current operator take memory.

The tensors are ordinary CPU tensors, so the code needs no changes and draws the same random numbers as without the recorder. The recorder
notes how each storage got its content, gives the storage's pages back to the kernel, and computes them again when an operator reads them.
Tensors in mapped files, as safetensors loads them, are not read at all, and neither are plain copies of them.
"""

import ctypes
import gc
import mmap
import os
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from ..compat.torch_tensors import COPYING, DispatchMode, is_composite, tree_leaves, tree_map_only, without_dispatch_modes, written_tensors
from ..errors import UsageError
from .recipes import Call, Cast, Changed, Content, File, FileRange, Returned, Uninitialized, View, is_plain_copy

# Smaller storages stay in memory.
MIN_RECORDED_BYTES = 2**16
_PROBE_BYTES = 256

_aten = torch.ops.aten
_ALLOCATING = {_aten.empty, _aten.empty_like, _aten.empty_strided, _aten.new_empty, _aten.new_empty_strided}
_OVERWRITING = {_aten.normal_, _aten.uniform_, _aten.fill_, _aten.zero_, _aten.copy_}
# The methods that give access to a tensor's memory without an operator.
_EXPOSING = {"numpy", "tolist", "data_ptr", "share_memory_", "__array__", "__dlpack__", "__reduce_ex__", "__repr__"}


@dataclass
class _Record:
    content: Content
    # The content that the storage has after its pages were given back, if it is a mapped file.
    mapped: Content | None = None
    # Some of the storage's bytes after its pages were given back. It is None while the storage holds its content.
    probe: bytes | None = None


class Recorder(DispatchMode):
    """A context manager. After it has ended, `view_of` gives recipes, and `finish` must be called before any tensor is used."""

    def __init__(self) -> None:
        super().__init__()
        self._records: weakref.WeakKeyDictionary[torch.UntypedStorage, _Record] = weakref.WeakKeyDictionary()
        # The large storages that stay in memory, because their content has no recipe.
        self._kept: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()
        self._resident: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()
        self._files = _MappedFiles()
        self._exposure = _ExposureWatch(self._keep)

    def __enter__(self) -> Recorder:
        self._exposure.__enter__()  # type: ignore[no-untyped-call]
        super().__enter__()  # type: ignore[no-untyped-call]
        return self

    def __exit__(self, *details: Any) -> None:
        super().__exit__(*details)  # type: ignore[no-untyped-call]
        self._exposure.__exit__(*details)  # type: ignore[no-untyped-call]

    def view_of(self, tensor: torch.Tensor) -> View | None:
        """Returns the recipe of a tensor, or None if the tensor itself holds its values."""
        record = self._record_of(tensor)
        if record is None:
            return None
        _check_untouched(tensor.untyped_storage(), record)
        return View.of(tensor, record.content)

    def finish(self) -> None:
        """Gives the tensors that still exist their values."""
        if self._records:
            gc.collect()
        for storage, record in list(self._records.items()):
            self._restore(storage, record)
        self._records.clear()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if _reads_no_values(func):
            return func(*args, **kwargs)
        if func.overloadpacket in _ALLOCATING:
            return self._defer(func(*args, **kwargs), None)
        copy = self._defer_copy(func, args, kwargs)
        if copy is not None:
            return copy
        return self._run(func, args, kwargs)

    def _defer(self, tensor: torch.Tensor, content: Content | None) -> torch.Tensor:
        if _is_large(tensor):
            storage = tensor.untyped_storage()
            record = self._records.setdefault(storage, _Record(Uninitialized(storage.nbytes())))
            record.content = content or record.content
            self._release(storage, record)
        return tensor

    def _defer_copy(self, func: Any, args: Any, kwargs: Any) -> torch.Tensor | None:
        """Records a copy or a conversion of a whole tensor without computing it, and returns its result."""
        if func is _aten.copy_.default:
            target, source = args[:2]
            if self._record_of(target) is None or not _fills_storage(target) or source.shape != target.shape:
                return None
            view = self.view_of(source)
            return None if view is None else self._defer(target, Cast(view, target.dtype))
        view = self.view_of(args[0]) if func in COPYING else None
        if view is None:
            return None
        source, dtype = args[0], kwargs.get("dtype") or args[0].dtype
        if not source.is_contiguous() or not is_plain_copy(kwargs) or source.numel() * dtype.itemsize < MIN_RECORDED_BYTES:
            return None
        return self._defer(torch.empty(source.shape, dtype=dtype, device="cpu"), Cast(view, dtype))

    def _run(self, func: Any, args: Any, kwargs: Any) -> Any:
        tensors = [value for value in tree_leaves((args, kwargs)) if isinstance(value, torch.Tensor)]
        written = written_tensors(func, args, kwargs)
        recorded: dict[torch.UntypedStorage, _Record] = {}
        for tensor in tensors:
            record = self._record_of(tensor)
            if record is not None:
                recorded[tensor.untyped_storage()] = record
        if recorded:
            self._release_others(set(recorded))
        # An operator with the argument `out` may resize it.
        has_recipe = len(written) <= 1 and "out" not in kwargs and torch.Tag.inplace_view not in func.tags
        has_recipe = has_recipe and all(_is_plain(t) and (not _is_large(t) or t.untyped_storage() in recorded) for t in tensors)
        changed = recorded.get(written[0].untyped_storage()) if has_recipe and written else None
        if changed is not None and func.overloadpacket in _OVERWRITING and len(recorded) == 1 and _overwrites(written[0], tensors):
            changed.content, changed.probe = Uninitialized(written[0].nbytes), None
            self._resident.add(written[0].untyped_storage())
        for storage, record in recorded.items():
            self._restore(storage, record)
        if not has_recipe or (written and changed is None):
            for tensor in written:
                self._keep(tensor)
            return func(*args, **kwargs)
        arguments = tree_map_only(torch.Tensor, lambda tensor: self.view_of(tensor) or tensor.detach().clone(), (args, kwargs))
        call = Call(func, arguments, is_random=torch.Tag.nondeterministic_seeded in func.tags)
        result = func(*args, **kwargs)
        if changed is not None:
            changed.content = Changed(call, changed.content)
            return result
        created = {t.untyped_storage(): index for index, t in enumerate(tree_leaves(result)) if _is_large(t)}
        for storage in created.keys() - recorded.keys():
            self._records[storage] = _Record(Returned(call, created[storage]))
            self._resident.add(storage)
        if created:
            self._release_others({*created, *recorded})
        return result

    def _record_of(self, tensor: torch.Tensor) -> _Record | None:
        if not _is_large(tensor):
            return None
        storage = tensor.untyped_storage()
        if storage not in self._records and storage not in self._kept:
            content = self._files.range_of(storage)
            if content is None:
                self._kept.add(storage)
            else:
                self._records[storage] = _Record(content, mapped=content)
        return self._records.get(storage)

    def _keep(self, tensor: torch.Tensor) -> None:
        record = self._record_of(tensor)
        if record is not None:
            storage = tensor.untyped_storage()
            self._restore(storage, record)
            del self._records[storage]
            self._resident.discard(storage)
            self._kept.add(storage)

    def _restore(self, storage: torch.UntypedStorage, record: _Record) -> None:
        _check_untouched(storage, record)
        if record.probe is not None and record.content is not record.mapped:
            with without_dispatch_modes():
                computed = record.content.compute()
            ctypes.memmove(storage.data_ptr(), computed.data_ptr(), storage.nbytes())
        record.probe = None
        self._resident.add(storage)

    def _release_others(self, needed: set[torch.UntypedStorage]) -> None:
        for storage in set(self._resident) - needed:
            self._release(storage, self._records[storage])

    def _release(self, storage: torch.UntypedStorage, record: _Record) -> None:
        start, end = _whole_pages(storage)
        # The library is opened only here, because Windows, which cannot do that, imports this module under plain `python`.
        ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), mmap.MADV_DONTNEED)
        record.probe = ctypes.string_at(start, _PROBE_BYTES)
        self._resident.discard(storage)


class _ExposureWatch(TorchFunctionMode):
    def __init__(self, on_exposed: Callable[[torch.Tensor], None]) -> None:
        super().__init__()
        self._on_exposed = on_exposed

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", None) in _EXPOSING:
            self._on_exposed(args[0])
        return func(*args, **(kwargs or {}))


class _MappedFiles:
    """Finds the file behind a storage. A mapping that is older than this object does not count, because it may have been changed."""

    def __init__(self) -> None:
        self._older = set(_private_mappings())
        self._opened: dict[tuple[str, str], File] = {}

    def range_of(self, storage: torch.UntypedStorage) -> FileRange | None:
        address = storage.data_ptr()
        for line in _private_mappings():
            addresses, _, position, _, inode, path = line.split(maxsplit=5)
            start, end = (int(text, 16) for text in addresses.split("-"))
            if start <= address <= end - storage.nbytes() and line not in self._older and os.path.isfile(path):
                if (path, inode) not in self._opened:
                    self._opened[path, inode] = File(path)
                return FileRange(self._opened[path, inode], int(position, 16) + address - start, storage.nbytes())
        return None


def _private_mappings() -> list[str]:
    return [line for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines() if " rw-p " in line and " /" in line]


def _whole_pages(storage: torch.UntypedStorage) -> tuple[int, int]:
    start, end = storage.data_ptr(), storage.data_ptr() + storage.nbytes()
    return start + -start % mmap.PAGESIZE, end - end % mmap.PAGESIZE


def _check_untouched(storage: torch.UntypedStorage, record: _Record) -> None:
    if record.probe is not None and record.probe != ctypes.string_at(_whole_pages(storage)[0], _PROBE_BYTES):
        raise UsageError("a tensor was changed by another thread or by native code while the module was built; initialize it in one thread")


def _is_plain(value: Any) -> bool:
    if type(value) not in (torch.Tensor, torch.nn.Parameter):
        return False
    return bool(value.is_cpu and value.layout == torch.strided and not (value.is_quantized or value.is_conj() or value.is_neg()))


def _is_large(value: Any) -> bool:
    return _is_plain(value) and value.untyped_storage().nbytes() >= max(MIN_RECORDED_BYTES, 2 * mmap.PAGESIZE)


def _fills_storage(tensor: torch.Tensor) -> bool:
    return bool(tensor.is_contiguous() and tensor.nbytes == tensor.untyped_storage().nbytes())


def _overwrites(target: torch.Tensor, arguments: list[torch.Tensor]) -> bool:
    return _fills_storage(target) and sum(tensor.untyped_storage() is target.untyped_storage() for tensor in arguments) == 1


def _reads_no_values(func: Any) -> bool:
    if torch.Tag.inplace_view in func.tags:
        return func.overloadpacket not in (_aten.resize_, _aten.resize_as_)
    # In inference mode, operators such as `to` arrive here, which are declared as views but may copy.
    return bool(func.is_view) and not is_composite(func)
