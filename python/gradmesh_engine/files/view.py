"""Shows a script its private folder as it would see the user's project: with files in place of borrowed links, and without run folders."""

from __future__ import annotations

import contextlib
import os
import stat
import sys
import traceback

from .audit import is_own_work, own_work
from .borrowed import BORROWED
from .earlier import EarlierResults
from .journal import Journal


class PrivateView:
    """The `View` of compat/folders.py. gradmesh's own work sees the disk as it is."""

    def __init__(self, journal: Journal, earlier: EarlierResults) -> None:
        self._journal = journal
        self._earlier = earlier
        self._root = os.path.join(journal.root, "")
        # The names in each folder that gradmesh has made. files/projects/run-folders.ts chooses them.
        self._hidden: dict[str, set[str]] | None = None
        self._dangling: set[str] | None = None

    def supply(self, path: str) -> bool:
        if is_own_work() or not self._earlier.may_be_missing:
            return False
        with own_work():
            return self._earlier.supply(path)

    def status_of_link(self, path: str) -> os.stat_result | None:
        if is_own_work():
            return None
        with own_work(), contextlib.suppress(OSError):
            target = os.readlink(path)
            # A link into the private folder stands for a file that is still on its way.
            if target.startswith(BORROWED) and not os.path.normpath(target).startswith(self._journal.folder + os.sep):
                status = os.lstat(target)
                return status if stat.S_ISREG(status.st_mode) else None
        return None

    def before_listing(self, folder: str) -> frozenset[str] | None:
        if is_own_work():
            return None
        with own_work(), contextlib.suppress(OSError, ValueError):
            if os.path.abspath(folder).startswith(self._root):
                self._earlier.supply_listing(folder)
                real = os.path.realpath(folder)
                unused = (name for name in self._hidden_in(real) if self._is_unused(os.path.join(real, name)))
                return frozenset([*unused, *self._earlier.run_folders_in(real), *self._links_to_skip(real)])
        return None

    def _links_to_skip(self, folder: str) -> list[str]:
        """A copy of the code lacks the files that have not travelled, and so must not fail at a link to one."""
        if self._dangling is None:
            self._dangling = self._journal.paths("dangling")
        links = [link for link in self._dangling if os.path.dirname(link) == folder]
        if not (links and _copies_code(self._earlier)):
            return []
        for link in links:
            self._earlier.supply(os.path.realpath(link))
        return [os.path.basename(link) for link in links if not os.path.exists(link)]

    def _hidden_in(self, folder: str) -> set[str]:
        if self._hidden is None:
            hidden: dict[str, set[str]] = {}
            for path in self._journal.paths("hidden"):
                hidden.setdefault(os.path.dirname(path), set()).add(os.path.basename(path))
            self._hidden = hidden
        return self._hidden.get(folder, set())

    def _is_unused(self, path: str) -> bool:
        """A folder appears once the script has written there."""
        if not os.path.isdir(path):
            return True
        hidden, runs = self._hidden_in(path), self._earlier.run_folders_in(path)
        entries = [entry for entry in os.scandir(path) if entry.name not in runs]
        return all(
            self._is_unused(entry.path) if entry.name in hidden else entry.is_symlink() and os.readlink(entry).startswith(BORROWED)
            for entry in entries
        )


def _copies_code(earlier: EarlierResults) -> bool:
    """Whether the caller is `shutil.copytree`, which follows links, for the project or a folder with Python files."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()) if frame.f_globals.get("__name__") == "shutil")
    calls = [frame.f_locals for frame in frames if frame.f_code.co_name == "copytree"]
    if not calls or calls[-1]["symlinks"]:
        return False
    top = os.fsdecode(calls[-1]["src"])
    return earlier.path_in_project(top) == "" or any(name.endswith(".py") for name in os.listdir(top))
