"""Notes the paths that a script writes to, so that its node can tell them from other files. actors/snapshots/written-files.ts reads them.

The journal is a file to which all processes of a job append. A record has a letter, a path and a null byte. The letter is `f` for a file,
`d` for a folder with its files, `t` for a whole tree, and `o` for a path outside the project.

This module imports nothing heavy, because `mesh run` loads it into every Python process.
"""

import contextlib
import os
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from ..compat.writers import report_native_writes

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR
# The audit events that make a path, each with the journal's letter and the index of that path among the event's arguments.
_CREATING_EVENTS = {"os.mkdir": ("d", 0), "os.rename": ("t", 1), "os.link": ("f", 1), "os.symlink": ("f", 1), "sqlite3.connect": ("f", 0)}
_REMOVING_EVENTS = {"os.remove", "os.rmdir", "shutil.rmtree"}
_STARTING_EVENTS = {"os.system", "subprocess.Popen"}
_EVENTS = frozenset({"open", *_CREATING_EVENTS, *_REMOVING_EVENTS, *_STARTING_EVENTS})

# Logs, and files that nothing has reported, are looked for this often. A slow search makes the pause longer.
_MIN_PAUSE_SECONDS = 10
_MAX_PAUSE_SECONDS = 300
_PAUSE_PER_COST = 100
# The time for copying large files does not count against an allowance.
_MAX_COUNTED_SECONDS = 0.3


class Writes:
    """What this process has written since its files were last saved.

    Attributes:
        paths: The files and folders that it has created, replaced or removed. Those that it has only appended to are not among them.
        has_appended: Whether it has opened an existing file to append to it.
        has_started_program: Whether it has started another program, which may write anything.
    """

    def __init__(self, journal: str, folders: Sequence[str], arguments: Sequence[str]) -> None:
        self.paths: set[str] = set()
        self.has_appended = self.has_started_program = False
        self._journal = journal
        self._folders = tuple(os.path.join(os.path.realpath(folder), "") for folder in folders)
        self._temporary = os.path.join(os.path.realpath(os.environ.get("TMPDIR", "/tmp")), "")
        values = (argument.rpartition("=")[2] for argument in arguments)
        self._named = tuple(os.path.join(os.path.realpath(value), "") for value in values if value.startswith(("/", "../")))
        self._noted: set[str] = set()

    def install(self) -> None:
        """Starts to watch this process and its forks."""

        def on_event(event: str, arguments: tuple[Any, ...]) -> None:
            if event in _EVENTS:
                self._audit(event, arguments)

        sys.addaudithook(on_event)
        report_native_writes(lambda path: self._note("f", path, follows_link=True))

    def clear(self) -> None:
        self.paths = set()
        self.has_appended = self.has_started_program = False

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            path, _, flags = arguments
            if flags & _WRITE_FLAGS and path != self._journal:
                self._note("f", path, follows_link=True, appends=bool(flags & os.O_APPEND))
        elif event in _CREATING_EVENTS:
            letter, index = _CREATING_EVENTS[event]
            self._note(letter, arguments[index])
        elif event in _STARTING_EVENTS:
            self.has_started_program = True
        elif arguments[1] in (None, -1):
            # A path that counts from a folder's descriptor comes from `shutil.rmtree`, which has an event of its own.
            self._note("", arguments[0])

    def _note(self, letter: str, target: Any, follows_link: bool = False, appends: bool = False) -> None:
        # An error here would fail the script's own call, which gives the better message if the path is at fault.
        with contextlib.suppress(OSError, TypeError, ValueError):
            given = os.fsdecode(target)
            parent, name = os.path.split(os.path.abspath(given))
            path = os.path.realpath(given) if follows_link else os.path.join(os.path.realpath(parent), name)
            if "__pycache__" in path:
                return
            if not self._is_in_project(path):
                named = [folder[:-1] for folder in self._named if os.path.join(path, "").startswith(folder)]
                if (named or not os.path.isabs(given)) and letter == "f" and not path.startswith("/dev/"):
                    self._append("o" + (named[0] if named else path))
                return
            if (appends or letter == "d") and os.path.exists(path):
                self.has_appended |= appends
            else:
                self.paths.add(path)
            if letter:
                self._append(letter + path)

    def _is_in_project(self, path: str) -> bool:
        """The job's temporary folder does not count, even if it is inside the project."""
        holders = [folder for folder in self._folders if path.startswith(folder)]
        return any(folder.startswith(self._temporary) or not path.startswith(self._temporary) for folder in holders)

    def _append(self, record: str) -> None:
        if record in self._noted:
            return
        with open(self._journal, "ab", buffering=0) as journal:
            journal.write(os.fsencode(record) + b"\0")
        self._noted.add(record)


@dataclass
class _Allowance:
    """How long a script may wait for the snapshots of one kind of change: some seconds, and then a share of its running time."""

    seconds: float
    share: float
    is_wanted: bool = False

    def is_due(self, running_seconds: float) -> bool:
        return self.is_wanted and self.seconds + self.share * running_seconds >= 0


class Pace:
    """Decides after which steps a script waits for a snapshot of its files.

    A change is saved at once while that costs little. A file that is replaced after every step waits for the next regular snapshot.
    """

    def __init__(self, writes: Writes, clock: Callable[[], float] = time.monotonic) -> None:
        self._writes, self._clock = writes, clock
        self._started = clock()
        self._regular_at = self._started + _MIN_PAUSE_SECONDS
        # A busy log must not use up the time that checkpoints need.
        self._for_files, self._for_logs = _Allowance(10, 0.02), _Allowance(2, 0.01)
        self._previous: set[str] = set()

    def after_step(self, save: Callable[[], object]) -> None:
        """Calls `save` if a snapshot is due."""
        self._for_files.is_wanted |= not self._writes.paths <= self._previous
        self._for_logs.is_wanted |= self._writes.has_appended
        self._previous = self._writes.paths
        self._writes.clear()
        now = self._clock()
        due = [allowance for allowance in (self._for_files, self._for_logs) if allowance.is_due(now - self._started)]
        if not due and now < self._regular_at:
            return
        self._for_files.is_wanted = self._for_logs.is_wanted = False
        save()
        cost = self._clock() - now
        if due:
            due[0].seconds -= min(cost, _MAX_COUNTED_SECONDS)
        else:
            self._regular_at = now + cost + min(max(_MIN_PAUSE_SECONDS, _PAUSE_PER_COST * cost), _MAX_PAUSE_SECONDS)
