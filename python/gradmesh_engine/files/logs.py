"""Follows the main trainer's logs outside the project, so that a return to a checkpoint can cut them back.

files/working/outside-logs.ts is the other side.
"""

import os
import threading

from .held import HeldFiles
from .journal import Journal


class OutsideLogs:
    """A log is a file to which the script appends, or a text that it keeps open for writing."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        # The size of each written file before the script's steps first changed it.
        self._before: dict[str, int] = {}
        # The size of each log after the last step that has opened it to append.
        self._ends: dict[str, int] = {}
        self._appended: set[str] = set()
        self._has_written = False
        self._thread: int | None = None
        self._open = HeldFiles(None, self._before.__contains__)

    def note_write(self, path: str, appends: bool) -> None:
        """Call it before the script opens a real path."""
        self._has_written = True
        if path not in self._before:
            self._before[path] = _size_of(path)
        if not appends:
            self._ends.pop(path, None)
        elif path not in self._appended:
            self._appended.add(path)
            # Another thread may have been in the middle of a write when the step ended.
            if path in self._ends and self._ends[path] != _size_of(path) and threading.get_ident() == self._thread:
                self._journal.add("contested", path)

    def begin_steps(self, step: int) -> None:
        """Takes what the logs have now for the work of the steps up to `step`."""
        if self._before:
            self._open.flush()
        self._before.update({path: _size_of(path) for path in list(self._before)})
        self._ends.clear()
        self._thread = threading.get_ident()
        self.after_step(step + 1)

    def after_step(self, step: int) -> None:
        """Writes out what Python has buffered, and notes the new logs."""
        if not (self._has_written or self._open):
            return
        self._has_written = False
        self._open.flush()
        appended, self._appended = self._appended, set()
        held = self._open.texts()
        for path in appended | held:
            self._journal.add("extended", path, self._before[path])
            self._journal.add("unextended", path, step - 1)
        self._ends |= {path: _size_of(path) for path in appended - held}


def _size_of(path: str) -> int:
    try:
        return os.path.getsize(path)
    except OSError:
        return 0
