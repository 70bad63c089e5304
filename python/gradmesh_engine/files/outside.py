"""Notes what a script writes outside its project. files/working/outside.ts finds the results among that."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
import time
from collections.abc import Sequence

from .journal import Journal
from .logs import OutsideLogs

_LIBRARY_VARIABLE = re.compile("_HOME$|CACHE|^GRADMESH_")
# Hugging Face's cache may be in any folder, and native code reads it.
_HUB_CACHE = re.compile("/(models|datasets)--")


class OutsideWrites:
    def __init__(self, journal: Journal, arguments: Sequence[str]) -> None:
        self._journal = journal
        self.logs = OutsideLogs(journal)
        values = (argument.rpartition("=")[2] for argument in arguments)
        self.named = [as_prefix(os.path.expanduser(value)) for value in values if value.startswith(("/", "../", "~/"))]
        # The paths that have been noted since `take_news`, and whether anything else has happened that the node should know.
        self._fresh: set[str] = set()
        self._has_news = False
        # The paths that the script has written since it began its steps.
        self._written: set[str] = set()
        self._temporary = as_prefix(os.environ.get("TMPDIR", "/tmp"))
        # The node's state folder has `jobs/JOB` and `projects/NAME`.
        jobs = os.path.dirname(journal.job_folder)
        state = os.path.dirname(jobs) if os.path.basename(jobs) == "jobs" else journal.job_folder
        self._of_node = (as_prefix(state), as_prefix(os.path.dirname(journal.folder)), "/dev/", "/run/user/", "/run/lock/")

    def add(self, path: str, is_written: bool = True, appends: bool = False) -> None:
        """Notes a real path with the time, which shows later whether the script has changed what it has opened."""
        if path in self._written:
            return self.logs.note_write(path, appends)
        if not self._may_be_result(path):
            return
        if is_written:
            self.logs.note_write(path, appends)
            self._fresh.add(path)
            self._written.add(path)
            self._journal.add("outside", path, 1000 * time.time())
        if self._place_of(path) is not None:
            self._journal.add("named", path, 1000 * time.time())

    def note_removal(self, path: str) -> None:
        """Makes news of a path that the script removes, and of its next write there."""
        if path in self._written:
            inner = {other for other in list(self._written) if other.startswith(path + os.sep)} if os.path.isdir(path) else set()
            self._written -= {path, *inner}
            self._has_news |= path not in self._fresh

    def take_news(self) -> bool:
        """Returns whether the script's places may have changed since the last call. A file that is gone again changes nothing."""
        fresh, self._fresh = self._fresh, set()
        has_news, self._has_news = self._has_news, False
        return has_news or any(map(os.path.lexists, list(fresh)))

    def begin_steps(self, step: int) -> None:
        """Makes every further write news, and notes the logs that the script has open, to which it writes without any event."""
        # Windows lacks this module, and imports this file when a script runs under plain `python`.
        import fcntl

        self._written = set()
        self.logs.begin_steps(step)
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with contextlib.suppress(OSError):
                path, flags = os.readlink(f"/proc/self/fd/{descriptor}"), fcntl.fcntl(descriptor, fcntl.F_GETFL)
                is_log = flags & (os.O_WRONLY | os.O_APPEND) and os.path.isfile(path) and not path.endswith(".lock")
                if is_log and path in self._journal.paths("outside"):
                    self._journal.add("growing", path)
                    self._has_news = True

    def add_private(self, path: str) -> None:
        """Notes a path in the overlay of a trial, all of which comes back."""
        self._journal.add("named", path, 1000 * time.time())

    def counts(self, path: str) -> bool:
        """Whether only the main trainer may change a real path. Caches and temporary files are each machine's own."""
        return not path.startswith(self._of_node) and not _HUB_CACHE.search(path) and self._may_be_result(path)

    def temporary_entry_of(self, path: str) -> str | None:
        """Returns the file or folder at the top of the job's temporary folder that has a real path."""
        name = path.removeprefix(self._temporary).partition(os.sep)[0]
        return self._temporary + name if path.startswith(self._temporary) and not path.startswith(self._of_node) else None

    def _place_of(self, path: str) -> str | None:
        return next((place for place in self.named if os.path.join(path, "").startswith(place)), None)

    def _may_be_result(self, path: str) -> bool:
        is_private = path.startswith(self._journal.root + os.sep)
        if not is_private and os.path.join(path, "").startswith((self._temporary, self._journal.folder, "/proc/", "/sys/", os.devnull)):
            return False
        place = self._place_of(path)
        leads_to_place = any(other.startswith(path + os.sep) for other in self.named)
        if place is None and (leads_to_place or self._belongs_to_library(path)):
            return False
        # Libraries keep their caches and settings in hidden folders.
        top = self._journal.root if is_private else os.path.dirname(self._journal.folder)
        return "/." not in path.removeprefix(top if place is None else place[:-1])

    def _belongs_to_library(self, path: str) -> bool:
        """Variables such as `HF_HOME` and `TRITON_CACHE_DIR` move a cache out of its hidden folder, and gradmesh's name its own."""
        folders = [os.environ.get(name, "") for name in os.environ if _LIBRARY_VARIABLE.search(name)]
        prefixes = _prefixes_of(*folders, os.path.join(sys.prefix, "lib"))
        return os.path.join(path.removeprefix(self._journal.root), "").startswith(prefixes)


@functools.lru_cache(maxsize=1)
def _prefixes_of(*folders: str) -> tuple[str, ...]:
    """Resolving these for each write would take much longer than the write."""
    return tuple(as_prefix(folder) for folder in folders if os.path.isabs(folder))


def as_prefix(folder: str) -> str:
    return os.path.join(os.path.realpath(folder), "")
