"""Notes what a script writes outside its project. files/working/outside.ts brings back what is at a place that an argument names."""

from __future__ import annotations

import functools
import os
import re
import sys
import time
from collections.abc import Sequence

from .journal import Journal

_LIBRARY_VARIABLE = re.compile("_HOME$|CACHE|^GRADMESH_")


class OutsideWrites:
    def __init__(self, journal: Journal, arguments: Sequence[str]) -> None:
        self._journal = journal
        values = (argument.rpartition("=")[2] for argument in arguments)
        self.named = [as_prefix(os.path.expanduser(value)) for value in values if value.startswith(("/", "../", "~/"))]
        # Whether a path has been noted since somebody reset this.
        self.has_news = False
        self._temporary = as_prefix(os.environ.get("TMPDIR", "/tmp"))

    def add(self, path: str, is_written: bool = True) -> None:
        """Notes a real path with the time, which shows later whether the script has changed what it has opened."""
        if self._journal.has("outside", path):
            return
        is_private = path.startswith(self._journal.root + os.sep)
        if not is_private and path.startswith((self._temporary, self._journal.folder, "/proc/", "/sys/", os.devnull)):
            return
        place = next((place for place in self.named if os.path.join(path, "").startswith(place)), None)
        leads_to_place = any(other.startswith(path + os.sep) for other in self.named)
        if place is None and (leads_to_place or self._belongs_to_library(path)):
            return
        # Libraries keep their caches and settings in hidden folders.
        top = self._journal.root if is_private else os.path.dirname(self._journal.folder)
        if "/." in path.removeprefix(top if place is None else place[:-1]):
            return
        if is_written:
            self.has_news = True
            self._journal.add("outside", path, 1000 * time.time())
        if place is not None:
            self._journal.add("named", path, 1000 * time.time())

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
