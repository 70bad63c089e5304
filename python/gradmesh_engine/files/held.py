"""Follows the files that a script keeps open for writing, so that another trainer can continue them."""

from __future__ import annotations

import contextlib
import enum
import gc
import io
import os
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from .journal import Journal

_DESCRIPTORS = "/proc/self/fd"
_BUFFERS = (io.BufferedWriter, io.BufferedRandom)


class Use(enum.IntEnum):
    """`HELD` in files/projects/journal.ts has the same values."""

    CLOSED = 0
    BINARY = 1
    TEXT = 2
    APPENDING = 3


@dataclass
class _Held:
    descriptor: int
    use: Use
    path: str = ""
    # The size and the time of the file when it was last looked at.
    version: tuple[int, int] | None = None
    objects: weakref.WeakSet[Any] = field(default_factory=weakref.WeakSet)


class HeldFiles:
    """The open files among the real paths that `is_watched` accepts. It is true if there are any."""

    def __init__(self, journal: Journal | None, is_watched: Callable[[str], bool]) -> None:
        self._journal = journal
        self._is_watched = is_watched
        # The key is a descriptor and an inode.
        self._files: dict[tuple[int, int], _Held] = {}

    def __bool__(self) -> bool:
        return bool(self._files)

    def flush(self) -> set[str]:
        """Writes out what Python has buffered, and returns the files that have changed since the last call."""
        self._find()
        changed = set()
        for held in self._files.values():
            # Another thread may have closed the file, and a full disk fails the script's own next write.
            with contextlib.suppress(OSError, ValueError):
                for file in held.objects:
                    file.flush()
                status = os.fstat(held.descriptor)
                if held.version != (status.st_size, status.st_mtime_ns):
                    changed.add(held.path)
                held.version = (status.st_size, status.st_mtime_ns)
        return changed

    def texts(self) -> set[str]:
        """Returns the files that the script adds to at their ends, as of the last `flush`."""
        return {held.path for held in self._files.values() if held.use is not Use.BINARY}

    def move_to_ends(self) -> None:
        """Lets the script write on after the lines that its texts have got from another trainer."""
        for held in self._files.values():
            for file in held.objects:
                with contextlib.suppress(OSError, ValueError):
                    # An appending file writes at the end anyway, but a rotating log also asks for its position.
                    if held.use is not Use.BINARY:
                        file.seek(0, os.SEEK_END)

    def _find(self) -> None:
        # Windows lacks this module, and imports this file when a script runs under plain `python`.
        import fcntl

        before = {held.path for held in self._files.values()}
        found = {}
        for descriptor in map(int, os.listdir(_DESCRIPTORS)):
            with contextlib.suppress(OSError):
                path = os.readlink(f"{_DESCRIPTORS}/{descriptor}")
                if not self._is_watched(path):
                    continue
                flags, status = fcntl.fcntl(descriptor, fcntl.F_GETFL), os.fstat(descriptor)
                if flags & os.O_ACCMODE == os.O_RDONLY or status.st_nlink == 0:
                    continue
                key = (descriptor, status.st_ino)
                found[key] = self._files.get(key) or _Held(descriptor, Use.APPENDING if flags & os.O_APPEND else Use.BINARY)
                found[key].path = path
        # The script may have opened the same file again, and have got the same descriptor.
        _find_objects([held for key, held in found.items() if key not in self._files or _is_reopened(held)])
        self._files = found
        if self._journal is None:
            return
        uses = {held.path: held.use for held in found.values()}
        with contextlib.suppress(OSError):
            self._journal.add_all("held", {path: int(uses.get(path, Use.CLOSED)) for path in before ^ uses.keys()})


def _is_reopened(held: _Held) -> bool:
    return held.use is Use.TEXT and all(file.closed for file in held.objects)


def _find_objects(files: list[_Held]) -> None:
    """An audit event does not have the object that `open` returns, so this asks the garbage collector."""
    if not files:
        return
    by_descriptor = {held.descriptor: held for held in files}
    for candidate in gc.get_objects():
        kind = type(candidate)
        is_compressed = kind.__name__ in ("GzipFile", "BZ2File", "LZMAFile")
        if kind is not io.TextIOWrapper and kind not in _BUFFERS and not is_compressed:
            continue
        with contextlib.suppress(OSError, ValueError, KeyError, AttributeError):
            held = by_descriptor[candidate.fileno()]
            if is_compressed:
                held.use = Use.BINARY
            elif kind in _BUFFERS:
                held.objects.add(candidate)
            elif type(candidate.buffer) in _BUFFERS:
                held.objects.add(candidate)
                held.use = max(held.use, Use.TEXT)
