"""Keeps a script on another machine from missing the files of the user's that have not travelled, if no trainer of the job can send them.

files/projects/left-behind.ts describes those files. What the script removes of them is removed on the user's machine too. If it needs one,
it stops. At its start it may still download what it has missed, so that is judged when it reaches its epochs.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import linecache
import mmap
import os
import re
import shlex
import stat
import sys
import traceback
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from ..compat.folders import filter_of_listing
from ..user_code import is_user_file
from .audit import own_work
from .journal import Journal
from .variables import stop_script

# Other calls that examine a path, such as `shutil.copy` and `Path.resolve`, often precede a write that replaces the file.
_QUESTIONS = ("exists", "lexists", "isfile", "is_file", "isdir", "is_dir")
# These match the lines from a question about a folder on. The answer decides only whether the script makes the folder, or clears it.
_MAKES_FOLDER = re.compile(r"\s*if not [^\n]*:[^\n]*(\n\s*(print|log).*)?\n?.*\b(mkdir|makedirs)\(.*\n(?!\s*(break|return)\b)")
_CLEARS_FOLDER = re.compile(r"\s*if (?!not )[^\n]*:[^\n]*(\n\s*(print|log).*)?\n?.*\brmtree\(")
# The results of these programs depend on what a folder has.
_LISTING_PROGRAMS = {"rm", "tar", "zip", "find", "ls"}
_PATCHES = ("gradmesh_engine.files.", "gradmesh_engine.compat.folders", "gradmesh_engine.compat.redirection")
# A script fills such a folder itself, though perhaps not with all that the user has there.
_DOWNLOADS = re.compile(r"(^|/)\.?(data|datasets?|caches?|downloads?)(/|$)", re.IGNORECASE)
# files/projects/status.ts takes the same samples of a file.
_SAMPLES, _SAMPLE_BYTES = 4, 2**14
_MAX_PATH_BYTES = 4096


class LeftBehind:
    """In a job that has started on the user's machine, it is empty until this trainer becomes the main one.

    Its paths count from the copy `project`.

    Attributes:
        is_followed: Whether the script is attached and on another machine. Otherwise only a look for a file stops it.
        counts: Whether what the script does to its files becomes the job's.
    """

    def __init__(self, journal: Journal, project: str) -> None:
        self.is_followed = False
        self.counts = True
        self._journal = journal
        self._project = project
        self._described: dict[str, dict[str, Any]] = {}
        # The same descriptions, which a follower of the original has too.
        self._stored: dict[str, dict[str, Any]] = {}
        # What the script has missed at its start, and whether it could still make up for that. It is None afterwards.
        self._needs: dict[str, bool] | None = {}
        # The paths at which the user's files no longer matter, and the files that lack the user's part before their own.
        self._replaced: set[str] = set()
        self._continued: set[str] = set()
        # The time of the submission, the files that have been compared with the user's, and those that have differed at the start.
        self._submitted = 0.0
        self._compared: set[str] = set()
        self._different: set[str] = set()
        # A loader's worker puts a path that differs into this shared memory, because a data set may skip a sample that raises an error.
        self._refused: mmap.mmap | None = None

    def __bool__(self) -> bool:
        return bool(self._described)

    def follow(self, is_main: bool = False) -> None:
        self.is_followed = True
        self.load(is_main)
        if is_main and self:
            self._replaced.update(path.removeprefix(self._project) for path in self._journal.paths("gone"))

    def compare_from(self, submitted: float) -> None:
        """Begins to compare the files that the script reads with the user's, unless they have changed since the job was submitted."""
        self._submitted, self._refused = submitted, mmap.mmap(-1, _MAX_PATH_BYTES)

    def stop_if_refused(self) -> None:
        """Repeats the error of `compare`, in whichever fork that has been raised."""
        if self._refused is not None and self._refused[0]:
            _stop(os.fsdecode(self._refused[:].partition(b"\0")[0]), "of which this machine has another copy")

    def compare(self, given: str) -> None:
        """Gets a file that the script opens to read it. This machine may have another copy at the project's path."""
        if self._refused is None or not self._stored:
            return
        with contextlib.suppress(OSError):
            path = os.path.abspath(given).removeprefix(self._project)
            wanted = self._stored.get(_key_of(path), {})
            if "digest" not in wanted or path in self._compared:
                return
            if not self._is_other_copy(self._project + path, wanted):
                self._compared.add(path)
            elif self._needs is not None:
                self._different.add(path)
            else:
                self._refused[:] = os.fsencode(path).ljust(_MAX_PATH_BYTES, b"\0")
                self.stop_if_refused()

    def _is_other_copy(self, file: str, wanted: dict[str, Any]) -> bool:
        status, real = os.stat(file), os.path.realpath(file)
        # Any other link leads to what `--share` has brought.
        is_of_machine = real == file or real == os.path.realpath(file.removeprefix(self._journal.root))
        if not (is_of_machine and stat.S_ISREG(status.st_mode)) or status.st_mtime > self._submitted:
            return False
        if status.st_size == wanted["bytes"] and _digest_of(file, status.st_size, wanted["isWhole"]) == wanted["digest"]:
            return False
        is_borrowed = any(f"{file}/".startswith(f"{other}/") for other in self._journal.paths("borrowed"))
        return is_borrowed and file not in self._journal.paths("tracked") | self._journal.paths("rewritten")

    def load(self, is_main: bool = False) -> None:
        path = os.path.join(self._journal.job_folder, "model", "left-behind.json")
        if not self and os.path.exists(path):
            with open(path, "rb") as file:
                stored = json.load(file)
            self._stored = stored["paths"]
            self._described = stored["paths"] if is_main or stored.get("isCompared", True) else {}

    def report_needs(self) -> None:
        """Tells the node what the script has needed at its start and still lacks."""
        needs, self._needs = self._needs or {}, None
        with own_work():
            lacking = [path for path, may_be_made in needs.items() if not (may_be_made and self._is_made(path))]
            lacking += [path for path in self._different if not self._journal.has("rewritten", self._project + path)]
            self._journal.add_all("needed", {self._project + path: 0 for path in lacking})

    def end_start(self) -> None:
        self._needs = None

    def examine(self, path: str, is_read: bool) -> bool:
        """Gets a missing path, which the script opens to read it or else examines. Returns whether it exists now."""
        wanted = self._wanted(path)
        if "bytes" in wanted and self._needs is None and (is_read or _question_of_user() or _rotates_by_size()):
            _stop(path)
        if not (self.is_followed and wanted.get("names") and (frame := _question_of_user())):
            return False
        lines = "".join(linecache.getline(frame.f_code.co_filename, frame.f_lineno + index) or "\n" for index in range(4))
        if _CLEARS_FOLDER.match(lines):
            self._show(path)
            return True
        if not _MAKES_FOLDER.match(lines):
            self._need(path, may_be_made=True)
        return False

    def before_listing(self, path: str) -> None:
        """A library often lists a folder only to warn, or to clear what it is about to replace. One that looks for checkpoints counts."""
        names = self._wanted(path).get("names")
        if names is None or not (self.is_followed and _is_listing_of_script()):
            return
        matches = filter_of_listing(frame for frame, _ in traceback.walk_stack(sys._getframe()))
        # A script lists the folders of its code for other reasons than their ignored files.
        if self._wanted(path)["entries"] == 0 and (matches is None or matches("/")) and _has_code(self._project + path):
            return
        self._need_entries(path, matches, shows_series=True)

    def fill_series(self, folder: str) -> None:
        """Shows a starting follower the user's numbered folders that precede the results which it has got.

        A script that counts them would otherwise take the number of a result. The last one stays away, because a script may load that.
        """
        if self or not self.is_followed or self._needs is None or _DOWNLOADS.search(folder):
            return
        names = self._stored.get(_key_of(folder), {}).get("names", ())
        series = {name: (match[1], int(match[2])) for name in names if (match := re.fullmatch(r"(.*?)(\d+)", name))}
        present = [place for name, place in series.items() if os.path.isdir(os.path.join(self._project + folder, name))]
        for name, (stem, number) in series.items():
            path = os.path.join(folder, name)
            if "entries" in self._stored.get(_key_of(path), {}) and any(stem == other and number < later for other, later in present):
                self._show(path)

    def before_program(self, words: list[str], paths: list[str]) -> None:
        """Gets a command of the user's code, and the paths in the project that it names."""
        if words[:1] == ["rm"] and len(paths) == sum(not word.startswith("-") for word in words[1:]):
            for path in paths:
                self.before_removal(path, is_recursive=any(re.match(r"-\w*[rR]|--recursive", word) for word in words))
        elif not _LISTING_PROGRAMS.isdisjoint(words):
            for path in filter(None, paths):
                for inner, _ in self._below(path):
                    self._need_entries(inner, None)

    def before_read(self, given: str) -> None:
        if self._continued and (path := os.path.abspath(given).removeprefix(self._project)) in self._continued and self._wanted(path):
            self._need(path, may_be_made=False)

    def before_write(self, path: str, flags: int) -> None:
        """Gets a file that the script opens for writing. A delivery adds what it appends to the user's file."""
        wanted = self._wanted(path)
        if "bytes" not in wanted or (os.path.lexists(self._project + path) and path not in self._continued):
            return
        if flags & (os.O_TRUNC | os.O_EXCL) or wanted["bytes"] == 0:
            self._replaced.add(path)
        elif flags & os.O_APPEND and not flags & os.O_RDWR and not _rotates_by_size():
            self._continued.add(path)
        else:
            self._need(path, may_be_made=False)

    def before_move(self, source: str | None, target: str | None) -> None:
        if source is not None:
            for path, _ in self._below(source):
                if path in self._continued or not os.path.lexists(self._project + path):
                    self._need(path, may_be_made=False)
        self._replaced.update(path for path in (source, target) if path and self._wanted(path))

    def before_removal(self, path: str, is_recursive: bool) -> None:
        """Lets the job remove the user's files at a path, if the description has all of them."""
        found = list(self._below(path))
        if not found or ("entries" in found[0][1] and not is_recursive):
            return
        if any(wanted.get("isPartial") for _, wanted in found):
            self._need(path, may_be_made=False)
        paths = [own for own, _ in found] + [os.path.join(own, name) for own, wanted in found for name in wanted.get("names", ())]
        for kind in ("discarded", "removed", "rewritten"):
            self._journal.add_all(kind, {self._project + own: 0 for own in paths})
        self._replaced.add(path)
        # The script's call must find what it would find on the user's machine.
        if not os.path.lexists(real := self._project + path):
            os.makedirs(real if "entries" in found[0][1] else os.path.dirname(real), exist_ok=True)
            if "entries" not in found[0][1]:
                open(real, "x").close()

    def _wanted(self, path: str) -> dict[str, Any]:
        """Returns the description of a path, which is empty if the user has nothing there that matters."""
        wanted = self._described.get(_key_of(path), {})
        while wanted and path:
            if path in self._replaced:
                return {}
            path = os.path.dirname(path)
        return wanted

    def _below(self, path: str) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yields a path and what it has on the user's machine, each with its description."""
        if wanted := self._wanted(path):
            yield path, wanted
            for name in wanted.get("names", ()):
                yield from self._below(os.path.join(path, name))

    def _need_entries(self, folder: str, matches: Callable[[str], object] | None, shows_series: bool = False) -> None:
        for name in self._wanted(folder).get("names", ()):
            path = os.path.join(folder, name)
            wanted = self._wanted(path)
            is_found = matches is None or matches(name) or ("entries" in wanted and matches("/"))
            if not (is_found and wanted) or name.startswith(".") or os.path.lexists(self._project + path):
                continue
            if shows_series and "modified" in wanted and name[-1].isdigit() and not _DOWNLOADS.search(path):
                self._show(path)
            else:
                self._need(path, may_be_made=True)

    def _show(self, folder: str) -> None:
        """Makes a folder of the user's without its files. That is all that a script needs to number its run, or to remove an old one."""
        real, wanted = self._project + folder, self._wanted(folder)
        if os.path.isdir(real):
            return
        self._show(os.path.dirname(folder))
        os.makedirs(real, exist_ok=True)
        if "modified" in wanted:
            os.utime(real, (wanted["modified"] / 1000,) * 2)
        self._journal.add_all("given", {real: 0})
        self._journal.add_all("modes", {real: os.stat(real).st_mode & 0o777})

    def _need(self, path: str, may_be_made: bool) -> None:
        if self._needs is not None:
            self._needs[path] = may_be_made and self._needs.get(path, True)
        elif self.counts:
            _stop(path)

    def _is_made(self, path: str) -> bool:
        """What the script has removed since would be gone on the user's machine too."""
        paths = [path] if _DOWNLOADS.search(path) else [own for own, _ in self._below(path) if "/." not in own[len(path) :]]
        return all(os.path.lexists(self._project + own) for own in paths)


def _key_of(path: str) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(os.fsencode(path)).digest())[:12].decode()


def _digest_of(path: str, size: int, is_whole: bool) -> str:
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        if is_whole or size <= _SAMPLES * _SAMPLE_BYTES:
            while chunk := file.read(2**20):
                digest.update(chunk)
        else:
            for index in range(_SAMPLES):
                file.seek(round(index * (size - _SAMPLE_BYTES) / (_SAMPLES - 1)))
                digest.update(file.read(_SAMPLE_BYTES))
    return digest.hexdigest()[:16]


def _stop(path: str, cause: str = "which has not travelled") -> None:
    stop_script(
        f"the script uses {path}, {cause}; pass --share {shlex.quote(path)}, or list it in .meshignore if the script does not need yours"
    )


def _frames_to_user() -> list[FrameType]:
    """Returns the callers up to the innermost one of the user's code, or none if there is no such."""
    frames = []
    for frame, _ in traceback.walk_stack(sys._getframe()):
        frames.append(frame)
        if is_user_file(frame.f_code.co_filename):
            return frames
    return []


def _question_of_user() -> FrameType | None:
    frames = _frames_to_user()
    return frames[-1] if len(frames) > 1 and frames[-2].f_code.co_name in _QUESTIONS else None


def _is_listing_of_script() -> bool:
    for frame in _frames_to_user():
        module = frame.f_globals.get("__name__", "")
        if is_user_file(frame.f_code.co_filename):
            return True
        if not (module.startswith(_PATCHES) or module.partition(".")[0] in sys.stdlib_module_names):
            return "checkpoint" in frame.f_code.co_name
    return False


def _rotates_by_size() -> bool:
    handler = getattr(sys.modules.get("logging.handlers"), "BaseRotatingHandler", ())
    frames = (frame for frame in _frames_to_user() if frame.f_code.co_name in ("_open", "doRollover"))
    return any(isinstance(frame.f_locals.get("self"), handler) for frame in frames)


def _has_code(folder: str) -> bool:
    return os.path.isdir(folder) and any(name.endswith(".py") for name in os.listdir(folder))
