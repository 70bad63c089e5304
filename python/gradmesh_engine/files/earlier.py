"""Gets a result of an earlier job from the user's machine when a script on another one looks for it.

training/trainer/script/earlier-results.ts is the other side. Once the script has reached its epochs, that lists the results in the file
`earlier` of the private folder. It answers a file in `wanted` by deleting it. What the script misses before then goes into the journal, and
the script starts again if one of those is a result.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
import uuid

from .journal import Journal
from .left_behind import LeftBehind

_POLL_SECONDS = 0.01
# A script that misses more paths at its top examines its data.
_MAX_MISSED = 2000


class EarlierResults:
    """The results that are missing in the copy `project`.

    Args:
        is_starting: Whether the list of results is still to come.
    """

    def __init__(self, journal: Journal, project: str, is_starting: bool) -> None:
        self._journal = journal
        self._project = os.path.join(project, "")
        self._misses_left = _MAX_MISSED if is_starting else 0
        # The paths that the script has not asked for, and the folders that it has not listed.
        self._paths: set[str] = set()
        self._folders: set[str] = set()
        self._runs: list[str] = []
        self.left_behind = LeftBehind(journal, self._project)
        self._load()

    @property
    def may_be_missing(self) -> bool:
        return self._misses_left > 0 or bool(self._paths or self._folders or self.left_behind)

    def end_start(self) -> None:
        self._misses_left = 0
        self.left_behind.end_start()
        self._load()

    def supply(self, given: str, is_read: bool = False) -> bool:
        """Waits for a path that the script needs, or for the folder that it would be in. Returns whether it has waited."""
        if self._misses_left > 0:
            self._journal.note_settings(given)
        path = self.path_in_project(given) if self.may_be_missing and not os.path.lexists(given) else None
        if path is None:
            return False
        if self.left_behind and path not in self._paths and self.left_behind.examine(path, is_read):
            return True
        if path not in self._paths and self._misses_left > 0 and not self._journal.has("missed", self._project + path):
            self._misses_left -= 1
            with contextlib.suppress(OSError):
                self._journal.add("missed", self._project + path)
        while path and path not in self._paths:
            path = os.path.dirname(path)
        if not path or os.path.lexists(self._project + path):
            return False
        self._ask(path, lists=False)
        self._paths.discard(path)
        if self.left_behind and not os.path.lexists(given):
            self.left_behind.examine(self.path_in_project(given) or path, is_read)
        return True

    def supply_listing(self, given: str) -> None:
        """Waits for the entries of a folder that the script is about to list."""
        path = self.path_in_project(given) if self.may_be_missing else None
        if path and self._misses_left > 0 and not self._journal.has("listed", self._project + path):
            self._misses_left -= 1
            with contextlib.suppress(OSError):
                self._journal.add("listed", self._project + path)
        if path in self._folders:
            self._ask(path, lists=True)
            self._folders.discard(path)
            self.left_behind.fill_series(path)
        if self.left_behind and path is not None:
            self.left_behind.before_listing(path)

    def run_folders_in(self, folder: str) -> set[str]:
        """Returns the names in a real folder that are run folders on the user's machine."""
        return {os.path.basename(run) for run in self._runs if os.path.dirname(run) == folder}

    def _load(self) -> None:
        with contextlib.suppress(FileNotFoundError), open(os.path.join(self._journal.folder, "earlier"), "rb") as listing:
            listed = json.load(listing)
            self._runs = [self._project + run for run in listed["runs"]]
            for path in listed["paths"]:
                while path:
                    self._paths.add(path)
                    path = os.path.dirname(path)
                    self._folders.add(path)

    def path_in_project(self, given: str) -> str | None:
        with contextlib.suppress(OSError, ValueError):
            path = os.path.join(os.path.abspath(given), "")
            if path.startswith(self._project) and (path := os.path.join(os.path.realpath(path), "")).startswith(self._project):
                return path[len(self._project) : -1]
        return None

    def _ask(self, path: str, lists: bool) -> None:
        request = os.path.join(self._journal.folder, "wanted", uuid.uuid4().hex)
        with open(f"{request}.part", "w") as file:
            json.dump({"path": path, "lists": lists}, file)
        os.rename(f"{request}.part", request)
        while os.path.exists(request):
            time.sleep(_POLL_SECONDS)
