"""Gives all trainers of a job the same `runs/expN`.

Each trainer runs the script from its top. One that looks for the next free number would find the folder that the first trainer has made,
and take the number after it. Its folder becomes a link to the first one, so that the job's results are in one place.
"""

from __future__ import annotations

import os
import re
import shutil

from .borrowed import BORROWED, expand
from .journal import Journal

_NUMBERED = re.compile(r"(.*(?:run|exp|experiment|trial|version|train))[-_]?(\d*)", re.IGNORECASE)
_LOG_SUFFIXES = (".csv", ".tsv", ".jsonl", ".log", "log.txt", "results.txt")


class NumberedFolders:
    """Follows the folders that a script makes before its first step."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._series: set[tuple[str, str]] = set()
        # The first trainer's folder for each of this trainer's, and the one of those that is not a link at the moment.
        self._first: dict[str, str] = {}
        self._pending: str | None = None

    def before_mkdir(self, path: str) -> None:
        for folder in self._first:
            if path.startswith(folder + os.sep) and os.path.islink(folder):
                # The call would fail if the first trainer has made the same subfolder.
                os.remove(folder)
                os.makedirs(os.path.dirname(path))
                self._pending = folder
                return
        parent, name = os.path.split(path)
        series = _series_of(name)
        # A script that makes several folders of a series means each of them.
        if series is None or (parent, series[0]) in self._series or not os.path.isdir(parent):
            return
        stem, number = series
        self._series.add((parent, stem))
        if os.path.lexists(path):
            return
        siblings = {_series_of(entry.name): entry for entry in os.scandir(parent)}
        # The second folder after `exp` is `exp1` or `exp2`.
        if (stem, number - 1) not in siblings and (number > 2 or (stem, -1) not in siblings):
            return
        given = self._journal.given()
        own = [entry for key, entry in siblings.items() if key is not None and key[0] == stem and entry.path not in given]
        own = [entry for entry in own if entry.is_dir(follow_symlinks=False)]
        if len(own) == 1:
            self._first[path] = own[0].path
            self._pending = path

    def before_replacing(self, path: str) -> None:
        """A script that would empty the first trainer's log gets a folder of its own after all, with links to the other files."""
        if not path.endswith(_LOG_SUFFIXES) or not os.path.isfile(path) or os.path.getsize(path) == 0:
            return
        for folder in [folder for folder in self._first if path.startswith(folder + os.sep) and os.path.islink(folder)]:
            os.remove(folder)
            expand(BORROWED + self._first.pop(folder).lstrip(os.sep), folder, folder, self._journal)

    def settle(self) -> None:
        """Replaces the folder with its link. An audit event comes before its call, so this has to wait for the next one."""
        folder, self._pending = self._pending, None
        # The folder stays if another program has written to it.
        if folder is None or not os.path.isdir(folder) or any(files for _, _, files in os.walk(folder)):
            return
        shutil.copytree(folder, self._first[folder], dirs_exist_ok=True)
        shutil.rmtree(folder)
        os.symlink(os.path.basename(self._first[folder]), folder)
        # The link is no result, and the journal has one time for it however often it is made.
        os.utime(folder, (0, 0), follow_symlinks=False)
        self._journal.add("given", folder)


def _series_of(name: str) -> tuple[str, int] | None:
    match = _NUMBERED.fullmatch(name)
    if match is None:
        return None
    return match[1], int(match[2] or -1)
