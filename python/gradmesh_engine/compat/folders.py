"""Patches the functions of `os` that examine paths and list folders. Python has no hook that could change their results."""

from __future__ import annotations

import errno
import fnmatch
import functools
import os
import re
import stat
import sys
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any, Protocol


class View(Protocol):
    """Says how a script's folders differ from what is on the disk."""

    def supply(self, path: str) -> bool:
        """Is told of a path that is missing. Returns whether it may exist now."""

    def status_of_link(self, path: str) -> os.stat_result | None:
        """Returns the status of the file for which a link stands, or None for an ordinary link."""

    def before_listing(self, folder: str) -> frozenset[str] | None:
        """Returns the names to leave out, or None if the folder is an ordinary one."""


class BuiltIn:
    """Like a built-in function, and unlike one in Python, it does not become a method if a class keeps it."""

    def __init__(self, original: Callable[..., Any], replacement: Callable[..., Any], module: str = "os") -> None:
        functools.update_wrapper(self, original, updated=())
        self.__module__ = module
        self._name, self._replacement = original.__name__, replacement

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._replacement(*args, **kwargs)

    def __reduce__(self) -> str:
        return self._name


class _Link:
    """An `os.DirEntry` of a link, which may stand for a file."""

    def __init__(self, entry: os.DirEntry[Any], view: View) -> None:
        self._entry, self._view = entry, view

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)

    def __fspath__(self) -> Any:
        return self._entry.path

    def is_symlink(self) -> bool:
        return self._view.status_of_link(os.fsdecode(self._entry.path)) is None

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return self._entry.is_file() and (follow_symlinks or not self.is_symlink())

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return self._entry.stat(follow_symlinks=follow_symlinks or not self.is_symlink())


class _Scan:
    """The iterator of `os.scandir`."""

    def __init__(self, entries: Any, hidden: frozenset[str], view: View) -> None:
        self._entries, self._hidden, self._view = entries, hidden, view

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        entry = next(self._entries)
        while self._hidden and os.fsdecode(entry.name) in self._hidden:
            entry = next(self._entries)
        return _Link(entry, self._view) if entry.is_symlink() else entry

    def __enter__(self) -> _Scan:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries.close()


def present_folders_through(view: View) -> None:
    """Patches `os.stat`, `os.lstat`, `os.readlink`, `os.listdir` and `os.scandir`. Calls with a descriptor stay as they are."""
    originals: dict[str, Any] = {name: getattr(os, name) for name in ("stat", "lstat", "readlink", "listdir", "scandir")}

    def examine(original: Callable[..., os.stat_result], path: Any, **options: Any) -> os.stat_result:
        if isinstance(path, int) or options.get("dir_fd") is not None:
            return original(path, **options)
        try:
            status = original(path, **options)
        except FileNotFoundError:
            if not view.supply(os.fsdecode(path)):
                raise
            status = original(path, **options)
        return (stat.S_ISLNK(status.st_mode) and view.status_of_link(os.fsdecode(path))) or status

    def readlink(path: Any, **options: Any) -> Any:
        target = originals["readlink"](path, **options)
        if options.get("dir_fd") is None and view.status_of_link(os.fsdecode(path)) is not None:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), path)
        return target

    def hidden_in(path: Any) -> frozenset[str] | None:
        return view.before_listing(os.curdir if path is None else os.fsdecode(path)) if _is_path(path) else None

    def listdir(path: Any = None) -> Any:
        hidden, names = hidden_in(path), originals["listdir"](path)
        return [name for name in names if os.fsdecode(name) not in hidden] if hidden else names

    def scandir(path: Any = None) -> Any:
        hidden, entries = hidden_in(path), originals["scandir"](path)
        return entries if hidden is None else _Scan(entries, hidden, view)

    replacements: dict[str, Callable[..., Any]] = {name: functools.partial(examine, originals[name]) for name in ("stat", "lstat")}
    replacements.update(readlink=readlink, listdir=listdir, scandir=scandir)
    for name, replacement in replacements.items():
        replace_in_os(name, replacement)


def filter_of_listing(callers: Iterable[FrameType]) -> Callable[[str], object] | None:
    """Returns what `glob` or `Path.glob` will keep of the listing that they are making. For `**`, that matches only the name `/`."""
    for frame in callers:
        name = frame.f_code.co_name if frame.f_globals.get("__name__") == "glob" else None
        if name in ("_rlistdir", "select_recursive_step"):
            return "/".__eq__
        if name == "_glob1" or name == "select_wildcard":
            match = frame.f_locals["match"] if name == "select_wildcard" else re.compile(fnmatch.translate(frame.f_locals["pattern"])).match
            return match and (lambda entry, match=match: entry != "/" and match(entry))
    return None


def replace_in_os(name: str, replacement: Callable[..., Any]) -> None:
    original = getattr(os, name)
    function = BuiltIn(original, replacement)
    # pathlib keeps references of its own up to Python 3.10, and glob does in Python 3.13.
    holders = [getattr(sys.modules.get("pathlib"), "_NormalAccessor", None), getattr(sys.modules.get("glob"), "_StringGlobber", None)]
    for owner in (os, *holders):
        if getattr(owner, name, None) is original:
            setattr(owner, name, function)
    for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
        if original in functions:
            functions.add(function)


def _is_path(value: object) -> bool:
    return value is None or isinstance(value, (str, bytes, os.PathLike))
