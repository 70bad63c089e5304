"""Keeps a script from writing through the links of its stand-in project. actors/projects/mirror.ts has made them."""

import os
import shutil
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from ..files.writes import Writes

# Windows lacks this module. It imports this file, without using it, when a script runs under plain `python`.
with suppress(ImportError):
    import fcntl

# The kernel follows no more links than this either.
_MAX_LINKS = 40


class MirroredWrites(Writes):
    """Before each write, it replaces the links on the way that lead out of the stand-in.

    Args:
        folder: The folder that has the stand-in's root.
    """

    def __init__(self, folder: str, journal: str, folders: Sequence[str], arguments: Sequence[str]) -> None:
        super().__init__(journal, folders, arguments)
        self._root = os.path.join(os.path.realpath(folder), "root", "")
        self._lock_path = os.path.join(folder, "mirror.lock")
        # The threads that are replacing a link. What they write for that is not the script's.
        self._replacing: set[int] = set()

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if threading.get_ident() in self._replacing:
            return
        if event == "os.rename":
            self._note("", arguments[0])
        super()._audit(event, arguments)

    def _note(self, letter: str, target: Any, follows_link: bool = False, appends: bool = False) -> None:
        if isinstance(target, str | bytes | os.PathLike):
            path = os.path.abspath(os.fsdecode(target))
            if not (letter == "d" and os.path.isdir(path)):
                self._detach(path, changes_content=letter == "f")
        super()._note(letter, target, follows_link, appends)

    def _detach(self, path: str, changes_content: bool, links: int = 0) -> None:
        """A link to a file can stay if the file is only removed or replaced."""
        current, names = os.sep, path.split(os.sep)[1:]
        for index, name in enumerate(names):
            current = os.path.join(current, name)
            if not os.path.islink(current) or links == _MAX_LINKS:
                continue
            if not (current.startswith(self._root) and self._leads_out(current)):
                target = os.path.join(os.path.dirname(current), os.readlink(current), *names[index + 1 :])
                return self._detach(os.path.normpath(target), changes_content, links + 1)
            if os.path.isdir(current) or (changes_content and os.path.isfile(current)):
                self._replace(current)

    def _leads_out(self, path: str) -> bool:
        return os.path.islink(path) and not os.path.realpath(path).startswith(self._root)

    def _replace(self, link: str) -> None:
        """Replaces a link to a folder with a folder of links, and one to a file with a copy."""
        self._replacing.add(threading.get_ident())
        try:
            with open(self._lock_path, "w") as lock:
                # Another trainer may be about to do the same.
                fcntl.flock(lock, fcntl.LOCK_EX)
                if not self._leads_out(link):
                    return
                original, temporary = os.path.realpath(link), f"{self._lock_path}.{os.getpid()}"
                if os.path.isdir(original):
                    os.mkdir(temporary)
                    for name in os.listdir(original):
                        os.symlink(os.path.join(original, name), os.path.join(temporary, name))
                else:
                    shutil.copy2(original, temporary)
                os.remove(link)
                os.rename(temporary, link)
        finally:
            self._replacing.discard(threading.get_ident())
