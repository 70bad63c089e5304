"""Notes what a script writes outside its project. files/working/outside.ts finds the results among that."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
import time
from collections.abc import Sequence

from ..user_code import is_users_save
from .audit import own_work
from .journal import Journal
from .logs import OutsideLogs

# A name such as `PROJECT_HOME` may be the user's own, and lead to results.
_LIBRARY_VARIABLE = re.compile(r"^(XDG_\w+|HF\w*|\w*TORCH\w*|\w*TRANSFORMERS|KERAS|TRITON|PYG|CUDA|ROCM|JAVA)_HOME$|CACHE|^GRADMESH_")
# Hugging Face's cache may be in any folder, and native code reads it.
_HUB_CACHE = re.compile("/(models|datasets)--")
# These hidden names are no results in any folder: caches, repositories, locks, and the files of NFS and of gradmesh.
_HIDDEN_ANYWHERE = re.compile(r"/\.(cache|git|locks|([^/]*[._-])?lock|nfs[^/]*|gradmesh[^/]*)(/|$)")
# The standard folders of programs in the home folder.
_OF_PROGRAMS = (".config", ".local")
_RESULT_SUFFIXES = (".csv", ".tsv", ".jsonl", ".txt", ".log", ".pt", ".pth", ".ckpt", ".safetensors", ".npy", ".npz", ".pkl", ".png")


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
        self._home = as_prefix(os.path.expanduser("~"))
        # The results that the user's own code has saved in hidden folders of the home folder.
        self._hidden_results: set[str] = set()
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

    def exempt_places(self) -> list[str]:
        """Returns the files and folders that a trial's programs may change."""
        places = [sys.prefix, *_library_folders(), *_hidden_entries_of(self._home)]
        # A variable may name a folder that also has the script's results.
        results = (self._home, *self.named)
        places = [place for place in places if not any(other.startswith(as_prefix(place)) for other in results)]
        return [*self._of_node, self._journal.folder, self._temporary, "/proc", *places]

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
        if place is not None:
            return not _HIDDEN_ANYWHERE.search(path, len(place) - 1) and ("/." in place or not self._is_setting(path))
        if not is_private and path.startswith(self._of_node):
            return "/." not in path.removeprefix(os.path.dirname(self._journal.folder))
        known = path.removeprefix(self._journal.root)
        return not _HIDDEN_ANYWHERE.search(known) and not self._is_setting(known)

    def _is_setting(self, path: str) -> bool:
        """Libraries keep their caches and settings under hidden names in the home folder, and their locks under such names in /tmp."""
        if not path.startswith(self._home + "."):
            return path.startswith("/tmp/.") and path.count(os.sep) == 2
        top, _, inner = path.removeprefix(self._home).partition(os.sep)
        if top not in _OF_PROGRAMS and inner.endswith(_RESULT_SUFFIXES) and is_users_save(sys._getframe()):
            self._hidden_results.add(path)
        return path not in self._hidden_results

    def _belongs_to_library(self, path: str) -> bool:
        """Variables such as `HF_HOME` and `TRITON_CACHE_DIR` move a cache out of its hidden folder, and gradmesh's name its own."""
        prefixes = _prefixes_of(*_library_folders(), os.path.join(sys.prefix, "lib")) + _moved_settings_of(self._home)
        return os.path.join(path.removeprefix(self._journal.root), "").startswith(prefixes)


def _library_folders() -> list[str]:
    return list(filter(os.path.isabs, (os.environ.get(name, "") for name in os.environ if _LIBRARY_VARIABLE.search(name))))


def _hidden_entries_of(home: str) -> list[str]:
    try:
        return [home + name for name in os.listdir(home) if name.startswith(".")]
    except OSError:
        return []


@functools.cache
def _moved_settings_of(home: str) -> tuple[str, ...]:
    """Returns the hidden folders to which links such as `~/.triton` lead, as they often do where the home folder is small."""
    with own_work():
        targets = [as_prefix(entry) for entry in _hidden_entries_of(home) if os.path.islink(entry)]
    return tuple(target for target in targets if "/." in target)


@functools.lru_cache(maxsize=1)
def _prefixes_of(*folders: str) -> tuple[str, ...]:
    """Resolving these for each write would take much longer than the write."""
    return tuple(as_prefix(folder) for folder in folders)


def as_prefix(folder: str) -> str:
    return os.path.join(os.path.realpath(folder), "")
