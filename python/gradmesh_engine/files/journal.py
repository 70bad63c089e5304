"""Tells the node what a script does in its job's private folder. files/projects/journal.ts describes the records."""

import contextlib
import os
import re
from collections.abc import Mapping
from typing import Literal

Kind = Literal[
    "given",
    "bases",
    "modes",
    "borrowed",
    "unexpanded",
    "appended",
    "rewritten",
    "opened",
    "outside",
    "growing",
    "extended",
    "unextended",
    "contested",
    "named",
    "cached",
    "held",
    "aliases",
    "sought",
    "removed",
    "moved",
    "watched",
    "stale",
    "mapped",
    "hidden",
    "missed",
    "listed",
    "needed",
    "discarded",
    "gone",
    "tracked",
    "settings",
    "linked",
    "temporary",
    "commands",
    "dangling",
]
# files/projects/secret-files.ts has the same names.
_ENV_FILE = re.compile(r"\.env(\..*)?|.+\.env|\.envrc")


class Journal:
    """A file to which all processes of a job on one node append.

    Attributes:
        folder: The private folder.
        root: The folder in it that stands for the root of the file system.
        job_folder: The job's folder on this node.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._noted: set[tuple[Kind, str]] = set()
        self.folder = os.path.dirname(os.path.realpath(path))
        self.root = os.path.join(self.folder, "root")
        holder = f"{self.folder}.holder"
        self.job_folder = os.path.dirname(os.readlink(holder) if os.path.islink(holder) else self.folder)

    def add(self, kind: Kind, path: str, value: float = 0) -> None:
        if (kind, path) in self._noted:
            return
        self.add_all(kind, {path: value})
        self._noted.add((kind, path))

    def has(self, kind: Kind, path: str) -> bool:
        return (kind, path) in self._noted

    def add_all(self, kind: Kind, values: Mapping[str, float | str]) -> None:
        if values:
            with open(self._path, "ab", buffering=0) as journal:
                journal.write(os.fsencode("".join(f"{kind} {value} {path}\0" for path, value in values.items())))

    def note_settings(self, given: str) -> None:
        """Gets a path that the script reads or misses. A file such as `.env` counts also outside the project."""
        if ".env" in given and _ENV_FILE.fullmatch(os.path.basename(given)):
            with contextlib.suppress(OSError):
                self.add("settings", os.path.abspath(given))

    def note_program(self) -> None:
        """Says that the script starts a program, whose deletions the hook cannot see. A record for each would be too many."""
        with open(os.path.join(self.folder, "program"), "a") as marker:
            os.utime(marker.fileno())

    def forget(self) -> None:
        """Lets `add` repeat its records."""
        self._noted = set()

    def add_given(self, path: str, status: os.stat_result) -> None:
        """Notes that a path is no result of the script while it has this status."""
        self.add_all("given", {path: status.st_mtime_ns / 1e6})
        self.add_all("modes", {path: status.st_mode & 0o777})

    def add_base(self, path: str, status: os.stat_result) -> None:
        """Notes the size, the inode and the change time of a given file."""
        self.add_all("bases", {path: f"{status.st_size},{status.st_ino}-{status.st_ctime_ns}"})

    def paths(self, kind: Kind) -> set[str]:
        with open(self._path, "rb") as journal:
            records = os.fsdecode(journal.read()).split("\0")
        return {record.split(" ", 2)[-1] for record in records if record.startswith(f"{kind} ")}
