"""Watches the files that a script opens, through Python's audit events.

This package imports nothing heavy, because `mesh run` loads it into every Python process.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import threading
from collections.abc import Sequence
from typing import Any

from ..compat.writers import keep_resolved_paths_below, report_native_opens
from .awaited import AwaitedFiles
from .borrowed import Effect, take_over
from .journal import Journal
from .numbered import NumberedFolders

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR
# For each audit event that changes a path: the indices of that path and of the descriptor from which it counts, and the effect.
_CHANGING_EVENTS: dict[str, tuple[int, int | None, Effect]] = {
    "os.rename": (1, 3, "name"),
    "os.link": (1, 3, "name"),
    "os.symlink": (1, 2, "name"),
    "os.remove": (0, 1, "name"),
    "os.rmdir": (0, 1, "name"),
    "shutil.rmtree": (0, 1, "replaces"),
    "os.truncate": (0, None, "changes"),
    "sqlite3.connect": (0, None, "changes"),
}
_STATUS_EVENTS = {"os.utime", "os.chmod"}
_STARTING_EVENTS = {"os.system", "subprocess.Popen"}
_EVENTS = frozenset({"open", "os.mkdir", *_CHANGING_EVENTS, *_STATUS_EVENTS, *_STARTING_EVENTS})
_CHECKPOINT = re.compile(r"\.(pt|pth|pth\.tar|ckpt|safetensors|bin|h5|keras|onnx|distcp|pkl|joblib|npz)$")
# Libraries download models into these.
_CACHE = re.compile(r"/(\.cache|hub|models--[^/]+)/")
_counts = threading.local()


def writes_of_thread() -> int:
    """Returns how often the calling thread has begun to change a file while it was watched."""
    return int(getattr(_counts, "writes", 0))


class Writes:
    """What this process has written since its files were last saved.

    Args:
        journal: The path of the job's journal.
        folders: The folders whose files are saved. The first is the working directory.
        arguments: The script's arguments. What it writes at a path among them is named if it is outside those folders.
        unites_runs: Whether a new `runs/expN` stands for the one that another trainer has made, until `end_preamble` is called.

    Attributes:
        paths: The files and folders that it has created, replaced or removed. Those that it has only appended to are not among them.
        has_appended: Whether it has opened an existing file to append to it.
        has_started_program: Whether it has started another program, which may write anything.
    """

    def __init__(self, journal: str, folders: Sequence[str], arguments: Sequence[str], unites_runs: bool = False) -> None:
        self.paths: set[str] = set()
        self.has_appended = self.has_started_program = False
        self._journal = Journal(journal)
        self._awaited = AwaitedFiles(self._journal.folder)
        self._numbered = NumberedFolders(self._journal) if unites_runs else None
        self._folders = tuple(_as_prefix(folder) for folder in folders)
        self._originals = tuple(folder.removeprefix(self._journal.root) for folder in self._folders[:1])
        self._temporary = _as_prefix(os.environ.get("TMPDIR", "/tmp"))
        values = (argument.rpartition("=")[2] for argument in arguments)
        self._named = tuple(_as_prefix(value) for value in values if value.startswith(("/", "../")))
        self._thread = threading.local()

    def install(self) -> None:
        """Starts to watch this process and its forks."""

        def on_event(event: str, arguments: tuple[Any, ...]) -> None:
            if event in _EVENTS:
                self._audit(event, arguments)

        sys.addaudithook(on_event)
        keep_resolved_paths_below(self._journal.root, self._originals)
        report_native_opens(lambda path, flags: self._audit("open", (path, None, flags)))

    def clear(self) -> None:
        self.paths = set()
        self.has_appended = self.has_started_program = False

    def end_preamble(self) -> None:
        """Says that the script has begun to train, so that the folders which it makes from now on are its own."""
        if self._numbered is not None:
            self._numbered.settle()
        self._numbered = None

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        # What this class writes is not the script's.
        if getattr(self._thread, "is_auditing", False):
            return
        self._thread.is_auditing = True
        try:
            if self._numbered is not None:
                self._numbered.settle()
            self._dispatch(event, arguments)
        finally:
            self._thread.is_auditing = False

    def _dispatch(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in _STARTING_EVENTS:
            self.has_started_program = True
            return self._awaited.wait_for_all(self._folders)
        index, descriptor, effect = _CHANGING_EVENTS.get(event, (0, None, "changes"))
        path = _path_of(arguments[index])
        # A path that counts from a folder's descriptor comes from `shutil.rmtree`, which has an event of its own.
        has_descriptor = descriptor is not None and descriptor < len(arguments) and arguments[descriptor] not in (None, -1)
        if path is None or has_descriptor:
            return
        if event == "open":
            self._before_open(path, flags=arguments[2])
        elif event == "os.mkdir":
            self._before_mkdir(path)
        elif event in _STATUS_EVENTS:
            self._take_over(path, effect)
        else:
            if event == "os.rename":
                self._before_write(os.fsdecode(arguments[0]), "changes")
            self._before_write(path, effect)

    def _before_open(self, path: str, flags: int) -> None:
        if not flags & _WRITE_FLAGS:
            self._awaited.wait_for(path)
        elif flags & os.O_EXCL:
            self._before_write(path, "name")
        elif flags & os.O_TRUNC:
            if self._numbered is not None:
                self._numbered.before_replacing(os.path.abspath(path))
            self._before_write(path, "replaces")
        else:
            self._before_write(path, "changes", appends=bool(flags & os.O_APPEND))

    def _before_mkdir(self, given: str) -> None:
        is_new = not os.path.isdir(given)
        path = self._take_over(given, "name") if is_new else os.path.realpath(given)
        if not self._is_saved(path):
            return
        if is_new:
            self.paths.add(path)
        if self._numbered is not None:
            self._numbered.before_mkdir(os.path.abspath(given))

    def _before_write(self, given: str, effect: Effect, appends: bool = False) -> None:
        _counts.writes = writes_of_thread() + 1
        path = self._take_over(given, effect)
        # A full disk fails the script's own call too, with a better message.
        with contextlib.suppress(OSError):
            if not self._is_saved(path):
                self._note_outside(given, path)
            elif appends and os.path.exists(path):
                self.has_appended = True
                self._journal.add("appended", path, os.path.getsize(path))
            else:
                self.paths.add(path)
                self._journal.add("appended" if appends else "rewritten", path)

    def _take_over(self, given: str, effect: Effect) -> str:
        """Returns the real path. An error fails the script's call, which would otherwise change one of the user's files."""
        if effect == "changes":
            self._awaited.wait_for(given)
        path = given if os.path.isabs(given) else os.path.join(os.getcwd(), given)
        path = path.rstrip(os.sep) or os.sep
        take_over(path, effect, self._journal)
        if effect != "name":
            return os.path.realpath(path)
        parent, name = os.path.split(path)
        return os.path.join(os.path.realpath(parent), name)

    def _note_outside(self, given: str, path: str) -> None:
        named = [folder[:-1] for folder in self._named if os.path.join(path, "").startswith(folder)]
        is_checkpoint = _CHECKPOINT.search(path) is not None and _CACHE.search(path) is None
        is_near_project = path.startswith((self._journal.root, *self._originals)) and _CACHE.search(path) is None
        # The engine writes the job's model next to the private folder.
        is_ours = path.startswith(os.path.dirname(self._journal.folder) + os.sep) and not path.startswith(self._journal.root)
        is_temporary = is_ours or path.startswith(self._temporary)
        if path.startswith("/dev/") and not is_checkpoint:
            return
        if named:
            self._journal.add("outside", named[0])
        elif not is_temporary and (is_checkpoint or is_near_project or not os.path.isabs(given)):
            self._journal.add("outside", path)

    def _is_saved(self, path: str) -> bool:
        return path.startswith(self._folders)


def _as_prefix(folder: str) -> str:
    return os.path.join(os.path.realpath(folder), "")


def _path_of(target: object) -> str | None:
    """Returns None for a descriptor or an open file, and for Python's bytecode."""
    if not isinstance(target, (str, bytes, os.PathLike)):
        return None
    path = os.fsdecode(target)
    return None if "__pycache__" in path or path in ("", ":memory:") else path
