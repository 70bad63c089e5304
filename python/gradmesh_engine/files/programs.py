"""Gives a program that the script starts files in place of borrowed links, which tar, cp and find would treat differently.

A hard link would cost nothing, but it changes the status of the user's file, and a write through it could not be told from the user's own.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import os
import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

from .borrowed import BORROWED, take_over
from .copies import before_write
from .earlier import EarlierResults
from .journal import Journal

# The most that a trainer copies for the programs of its job, and the most of that for files which no command has named.
_MAX_BYTES = 4 * 2**30
_MAX_UNNAMED_BYTES = 2**28
_MAX_FILES = 5000
_MAX_SCRIPT_BYTES = 100_000
_WORD = re.compile(r"""[^\s;&|()<>="']+""")


class Programs:
    """The programs that one process starts in the copy `project`."""

    def __init__(self, journal: Journal, project: str, earlier: EarlierResults) -> None:
        self._journal = journal
        self._project = os.path.join(project, "")
        self._earlier = earlier
        self._has_copied_unnamed = False
        # The folders that need no further search.
        self._searched: set[str] = set()

    def prepare(self, arguments: list[str], cwd: str, is_users: bool) -> None:
        """Prepares what a command names. One of the user's own code may also look at the rest of the project, as `make` does."""
        if is_users and self._earlier.left_behind and self._earlier.left_behind.is_followed:
            words = arguments if len(arguments) > 1 and arguments[1] != "-c" else _WORD.findall(arguments[-1])
            paths = (self._earlier.path_in_project(os.path.join(cwd, word)) for word in words[1:] if not word.startswith("-"))
            self._earlier.left_behind.before_program(words, [path for path in paths if path])
        for path in self._named_by(arguments, cwd):
            if os.path.isfile(path) and not os.path.islink(path):
                # The program may write there in place.
                before_write(path, self._journal, keeps_content=True)
            # A library passes the working directory to programs such as Git.
            if (is_users or path + os.sep != self._project) and not self._copy(self._links_in(path), _MAX_BYTES):
                self._journal.add("linked", path)
        if is_users and not self._has_copied_unnamed:
            self._has_copied_unnamed = True
            # A file that cannot be copied stays a link, and the program may not need it.
            with contextlib.suppress(OSError):
                self._copy(filter(self._is_worth_copying, self._journal.paths("borrowed")), _MAX_UNNAMED_BYTES)

    def _named_by(self, arguments: list[str], cwd: str) -> Iterator[str]:
        """Yields the real paths in the private folder that a command has, or a shell script in it."""
        words = list(dict.fromkeys([*arguments, *_WORD.findall(" ".join(arguments))]))
        words += [word for script in words for word in _words_of_script(os.path.join(cwd, script))]
        for word in dict.fromkeys(filter(None, words)):
            given = os.path.join(cwd, word)
            is_pattern = "*" in word and "**" not in word and os.path.abspath(given).startswith(self._project)
            if is_pattern:
                self._earlier.supply_listing(os.path.dirname(given))
            for path in glob.glob(given) if is_pattern else [given]:
                self._earlier.supply(path)
                real = os.path.realpath(path) if os.path.exists(path) else ""
                if _is_borrowed(path):
                    real = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
                if real.startswith(self._journal.root + os.sep):
                    yield real

    def _links_in(self, path: str) -> Iterator[str]:
        if not os.path.isdir(path) or os.path.islink(path):
            yield from filter(self._is_worth_copying, [path])
        elif path not in self._searched and os.path.join(path, "").startswith(self._project) and os.access(path, os.R_OK):
            self._searched.add(path)
            self._earlier.supply_listing(path)
            for entry in list(os.scandir(path)):
                yield from self._links_in(entry.path)

    @functools.cached_property
    def _hidden(self) -> set[str]:
        return self._journal.paths("hidden")

    def _is_worth_copying(self, path: str) -> bool:
        """Whether a path is a borrowed link to a file that the script could read, outside the run folders."""
        if not (_is_borrowed(path) and os.path.isfile(path)):
            return False
        target = os.path.normpath(os.readlink(path))
        is_ours = target.startswith(self._journal.folder + os.sep) or os.path.dirname(path) in self._hidden
        return not is_ours and not os.path.islink(target) and os.access(target, os.R_OK)

    def _copy(self, links: Iterable[str], limit: int) -> bool:
        """Copies all of the files, or none. Returns whether they fit."""
        sizes = {}
        for link in links:
            sizes[link] = os.path.getsize(link)
            if len(sizes) > _MAX_FILES:
                return False
        if not sizes:
            return True
        # The size of this file counts for all processes of the script, and it has no content.
        counter = Path(self._journal.folder, "copied-for-programs")
        counter.touch()
        total = counter.stat().st_size + sum(sizes.values())
        if total > limit or 2 * sum(sizes.values()) > shutil.disk_usage(counter).free:
            return False
        os.truncate(counter, total)
        for link in sizes:
            take_over(link, "changes", self._journal)
        return True


def _is_borrowed(path: str) -> bool:
    return os.path.islink(path) and os.readlink(path).startswith(BORROWED)


def _words_of_script(path: str) -> list[str]:
    with contextlib.suppress(OSError, ValueError):
        if path.endswith((".sh", ".bash")) and os.path.getsize(path) <= _MAX_SCRIPT_BYTES:
            return _WORD.findall(Path(path).read_text(errors="replace"))
    return []
