"""Patches the functions that open files from C++ or Rust, for which Python has no audit events. It imports none of their libraries."""

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from ..waits import saving

# The module and the name of each function, and the position and the name of its parameter for the path.
NATIVE_WRITERS = [
    ("torch.serialization", "save", 1, "f"),
    ("torch", "save", 1, "f"),
    ("torch.jit", "save", 1, "f"),
    ("torch.jit", "ScriptModule.save", 1, "f"),
    ("torch.jit", "RecursiveScriptModule.save", 1, "f"),
    ("safetensors", "serialize_file", 1, "filename"),
    ("tokenizers", "Tokenizer.save", 1, "path"),
    ("cv2", "imwrite", 0, "filename"),
    ("soundfile", "write", 0, "file"),
    ("pyarrow.parquet", "write_table", 1, "where"),
    ("pyarrow.parquet", "ParquetWriter.__init__", 1, "where"),
    ("pyarrow.feather", "write_feather", 1, "dest"),
    ("torch.profiler", "profile.export_chrome_trace", 1, "path"),
]
NATIVE_READERS = [
    ("safetensors", "safe_open", 0, "filename"),
    ("torch.jit", "load", 0, "f"),
    ("cv2", "imread", 0, "filename"),
    ("soundfile", "read", 0, "file"),
    ("pyarrow", "memory_map", 0, "path"),
    ("pyarrow.parquet", "read_table", 0, "source"),
    ("pyarrow.feather", "read_table", 0, "source"),
]
_REPLACING = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
_H5PY_FLAGS = {"r": os.O_RDONLY, "w": _REPLACING}


class _AfterImport:
    """A finder for `sys.meta_path` that calls functions with modules as soon as those have run.

    A library can thus be patched without importing it, which would slow down every script that does not use it.
    """

    def __init__(self) -> None:
        self.patches: dict[str, list[Callable[[ModuleType], None]]] = {}

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self.patches:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        if spec is None or spec.loader is None:
            return spec
        run = spec.loader.exec_module

        def run_and_patch(module: ModuleType) -> None:
            run(module)
            if module.__name__ == name:
                for patch in self.patches[name]:
                    patch(module)

        spec.loader.exec_module = run_and_patch  # type: ignore[method-assign]
        return spec


_finder = _AfterImport()
_locators: list[Callable[[Any, int], Any]] = []


def after_import(name: str, patch: Callable[[ModuleType], None]) -> None:
    """Calls `patch` with a module once the script has imported it, before other modules can copy its names."""
    if name in sys.modules:
        return patch(sys.modules[name])
    _finder.patches.setdefault(name, []).append(patch)
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)


def redirect_native_opens(locate: Callable[[Any, int], Any]) -> None:
    """Lets `locate` replace the path that a function of `report_native_opens` is about to use."""
    _locators.append(locate)


def _located(path: Any, flags: int) -> Any:
    for locate in _locators:
        path = locate(path, flags)
    return path


def report_native_opens(report: Callable[[Any, int], None]) -> None:
    """Calls `report` with the path, or the open file, that one of these functions is about to use, and with the flags of `os.open`."""
    # A function that has two names must stay one object, or it could not be pickled.
    wrappers: dict[Callable[..., Any], Callable[..., Any]] = {}

    def patch(name: str, position: int, keyword: str, flags: int, module: ModuleType) -> None:
        class_name, _, name = name.rpartition(".")
        owner = getattr(module, class_name, None) if class_name else module
        original = getattr(owner, name, None)
        if original is None or original in wrappers.values():
            return

        @functools.wraps(original, updated=())
        def reporting(*args: Any, **kwargs: Any) -> Any:
            path = _located(args[position] if len(args) > position else kwargs.get(keyword), flags)
            report(path, flags)
            if len(args) > position:
                args = (*args[:position], path, *args[position + 1 :])
            elif keyword in kwargs:
                kwargs[keyword] = path
            with saving.running() if flags & os.O_WRONLY else contextlib.nullcontext():
                return original(*args, **kwargs)

        # `safe_open` is a class, which libraries name in annotations such as `safe_open | None`.
        wrapper = _standing_for(original, reporting) if isinstance(original, type) else reporting
        setattr(owner, name, wrappers.setdefault(original, wrapper))

    for functions, flags in [(NATIVE_WRITERS, _REPLACING), (NATIVE_READERS, os.O_RDONLY)]:
        for module, name, position, keyword in functions:
            after_import(module, functools.partial(patch, name, position, keyword, flags))
    after_import("h5py", functools.partial(_report_hdf5_files, report))


def _report_hdf5_files(report: Callable[[Any, int], None], h5py: ModuleType) -> None:
    original = h5py.File.__init__

    @functools.wraps(original)
    def initialize(self: object, name: object, mode: str = "r", *args: Any, **kwargs: Any) -> None:
        flags = _H5PY_FLAGS.get(mode, os.O_RDWR | os.O_CREAT)
        name = _located(name, flags)
        report(name, flags)
        original(self, name, mode, *args, **kwargs)

    h5py.File.__init__ = initialize


def open_hdf5_files() -> list[Any]:
    """Returns the `h5py.File`s that are open for writing. HDF5 keeps a part of each in memory until it is flushed."""
    h5py = sys.modules.get("h5py")
    if h5py is None:
        return []
    return [file for file in map(h5py.File, h5py.h5f.get_obj_ids(types=h5py.h5f.OBJ_FILE)) if file.mode != "r"]


def keep_resolved_paths_below(folders: Callable[[], tuple[str, tuple[str, ...]]]) -> None:
    """Keeps `os.path.realpath` and `Path.resolve` from following a link from below a root to the same path in an original folder.

    A script would otherwise get a path in the user's project, and its writes would bypass the private folder.

    Args:
        folders: Returns that root and the original folders.
    """
    original = os.path.realpath

    @functools.wraps(original)
    def realpath(filename: Any, **kwargs: Any) -> Any:
        root, originals = folders()
        real = original(filename, **kwargs)
        has_left = isinstance(real, str) and real.startswith(originals) and os.path.abspath(filename).startswith(root)
        return root + real if has_left and original(root + real) == real else real

    os.path.realpath = realpath
    # In Python 3.10, pathlib keeps a reference of its own.
    accessor = getattr(sys.modules.get("pathlib"), "_NormalAccessor", None)
    if accessor is not None:
        accessor.realpath = staticmethod(realpath)


def _standing_for(original: type, create: Callable[..., Any]) -> type:
    """Returns a class whose instances are those of `original`, which allows no subclass."""

    class StandIn(type):
        def __call__(cls, *args: Any, **kwargs: Any) -> Any:
            return create(*args, **kwargs)

        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, original)

    return StandIn(original.__name__, (), {"__doc__": original.__doc__})


def default_store(c10d: ModuleType) -> Any:
    """Returns the store of the default process group, given the module `torch.distributed.distributed_c10d`."""
    return c10d._get_default_store()
