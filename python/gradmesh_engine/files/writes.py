"""Watches the files that a script opens, through Python's audit events.

This package imports nothing heavy, because `mesh run` loads it into every Python process.
"""

from __future__ import annotations

import contextlib
import functools
import mmap
import os
import re
import threading
import time
from collections.abc import Sequence
from typing import Any

from ..compat.datasets import follow_cached_files
from ..compat.folders import present_folders_through
from ..compat.writers import keep_resolved_paths_below, report_native_opens
from ..full_disk import disks
from ..user_code import caller_of, is_users_save
from .audit import frame_of_event, is_own_work, listen, own_work, report
from .awaited import AwaitedFiles
from .borrowed import Effect, before_moving, take_over
from .earlier import EarlierResults
from .journal import Journal
from .outside import OutsideWrites, as_prefix
from .overlay import Overlay
from .programs import Programs
from .siblings import first_copy
from .start_up import MadePaths
from .submitted_code import SubmittedCode
from .variables import follow_shell
from .view import PrivateView

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR
# For each audit event that changes a path: the indices of that path and of the descriptor from which it counts, and the effect.
_CHANGING_EVENTS: dict[str, tuple[int, int | None, Effect]] = {
    "os.rename": (1, 3, "name"),
    "os.link": (1, 3, "name"),
    "os.symlink": (1, 2, "name"),
    "os.remove": (0, 1, "name"),
    "os.rmdir": (0, 1, "name"),
    "shutil.rmtree": (0, 1, "replaces"),
    "os.truncate": (0, None, "changes"),
    "sqlite3.connect": (0, None, "changes"),
}
_MOVING_EVENTS = {"os.rename", "os.remove", "os.rmdir", "shutil.rmtree"}
_STATUS_EVENTS = {"os.utime", "os.chmod"}
_SPAWNING_EVENTS = {"os.posix_spawn", "os.exec", "os.system", "subprocess.Popen"}
_EVENTS = frozenset({"open", "os.mkdir", "mmap.__new__", *_CHANGING_EVENTS, *_STATUS_EVENTS, *_SPAWNING_EVENTS})
# Captures a file to which a shell command sends its output.
_REDIRECTION = re.compile(r""">\s*(?:"([^"]+)"|'([^']+)'|([^\s;&|()<>]+))""")
# Matches a command that may append to a file. files/working/shell-appends.ts finds the file.
_APPENDING = re.compile(r">>.*|\btee\s.*|\S+\.(?:sh|bash)\b", re.DOTALL)
# A script that opens more files reads its data.
_MAX_NOTED_READS = 5000
_counts = threading.local()
_installed: Writes | None = None


def writes_of_thread() -> int:
    """Returns how often the calling thread has begun to change a file while it was watched."""
    return int(getattr(_counts, "writes", 0))


def files_read() -> list[str]:
    """Returns the files of its project that the script has opened for their content."""
    return [] if _installed is None else list(_installed.read_paths)


@functools.cache
def patch_libraries() -> None:
    """Prepares libraries for `Writes.install`. It must precede their import, because they copy each other's functions."""

    def locate(path: str) -> str:
        return path if _installed is None else first_copy(_installed.journal.folder, path)

    def note_cache(path: str) -> None:
        if _installed is not None:
            _installed.note_cache(path)

    follow_cached_files(locate, note_cache)
    keep_resolved_paths_below(lambda: ("", ()) if _installed is None else (_installed.journal.root, _installed.originals))
    report_native_opens(lambda path, flags: report("open", (path, "", flags)))


class Writes:
    """What this process has written since its files were last saved.

    Args:
        journal: The path of the job's journal.
        folders: The folders whose files are saved. The first is the working directory.
        arguments: The script's arguments. What it writes at a path among them is a result even outside those folders.
        made: Is told of each file and folder that the script makes.
        notes_misses: Whether the journal gets what the script looks for in vain at its start. `made` implies that.

    Attributes:
        paths: The files and folders that it has created, replaced or removed. Those that it has only appended to are not among them.
        appended: The existing files that it has opened to append to them.
        has_started_program: Whether it has started another program, which may write anything.
        earlier: The results of earlier jobs that have stayed on the user's machine.
    """

    def __init__(
        self, journal: str, folders: Sequence[str], arguments: Sequence[str], made: MadePaths | None = None, notes_misses: bool = False
    ) -> None:
        self.paths: set[str] = set()
        self.appended: set[str] = set()
        self.has_started_program = False
        self.journal = Journal(journal)
        self._awaited = AwaitedFiles(self.journal.folder)
        self._made = made
        self.folders = tuple(as_prefix(folder) for folder in folders)
        self.originals = tuple(folder.removeprefix(self.journal.root) for folder in self.folders[:1])
        self.outside = OutsideWrites(self.journal, arguments)
        self._overlay: Overlay | None = None
        self.read_paths: set[str] = set()
        self.earlier = EarlierResults(self.journal, self.folders[0], is_starting=notes_misses or made is not None)
        if notes_misses:
            self.earlier.left_behind.load()
        self._programs = Programs(self.journal, self.folders[0], self.earlier)

    def install(self) -> None:
        """Starts to watch this process and its forks."""
        global _installed
        # Whatever appears at such a place is the script's, also if native code writes it.
        for place in self.outside.named:
            if not os.path.lexists(place[:-1]) and not self._is_saved(place):
                self.outside.add(place[:-1], is_written=False)
        SubmittedCode(self.journal, self.folders[0][:-1]).install()
        with contextlib.suppress(OSError):
            self.journal.add("watched", self.journal.root)
        _installed = self
        listen(_EVENTS, self._audit)
        patch_libraries()
        follow_shell(self.journal.job_folder)
        present_folders_through(PrivateView(self.journal, self.earlier))

    def make_overlay(self, since: float = 0, is_trial: bool = True) -> Overlay:
        """Returns the overlay for writes outside the project, which has yet to be opened. Call it after `install`."""
        # The parts of a split model share a private folder, and a trial's results are found by this name.
        name = "outside" if is_trial else f"outside-{os.getpid()}"
        self._overlay = Overlay(self.outside, os.path.join(self.journal.folder, name), since, is_trial)
        return self._overlay

    def clear(self) -> None:
        self.paths = set()
        self.appended = set()
        self.has_started_program = False

    def forget(self) -> None:
        """Says that the job's files have replaced what the script has written."""
        self.clear()
        self.journal.forget()

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not is_own_work():
            with own_work():
                self._dispatch(event, arguments)

    def _dispatch(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in _SPAWNING_EVENTS:
            with contextlib.suppress(OSError):
                self.journal.note_program()
            if event == "os.system":
                self._before_program(arguments[0], None)
            elif event == "subprocess.Popen":
                self._before_program(arguments[1], arguments[2])
            return
        if event == "mmap.__new__":
            return self._note_map(descriptor=arguments[0], access=arguments[2])
        if event in ("os.rename", "os.remove", "os.rmdir"):
            self._note_removal(event, arguments)
        index, descriptor, effect = _CHANGING_EVENTS.get(event, (0, None, "changes"))
        path = _path_of(arguments[index])
        # A path that counts from a folder's descriptor comes from `shutil.rmtree`, which has an event of its own.
        has_descriptor = descriptor is not None and descriptor < len(arguments) and arguments[descriptor] not in (None, -1)
        if path is None or has_descriptor:
            return
        if self.earlier.may_be_missing:
            self._supply_earlier(event, path, arguments)
        if event == "open":
            # The event of `os.open` has no mode, and does not say whether its path counts from a descriptor.
            self._before_open(path, flags=arguments[2], is_certain=arguments[1] is not None)
        elif event == "os.mkdir":
            self._before_mkdir(path)
        elif event in _STATUS_EVENTS:
            self._take_over(path, effect)
        else:
            if event == "os.rename":
                self._before_write(os.fsdecode(arguments[0]), "moves")
            if event == "os.link" and arguments[2] in (None, -1):
                # Both names must lead to a file of the script's own, or a later copy would separate them.
                self._take_over(os.fsdecode(arguments[0]), "changes")
            if event in _MOVING_EVENTS:
                before_moving(os.fsdecode(arguments[0]), self.journal, keeps_content=event == "os.rename")
            if event == "sqlite3.connect":
                self._note_read(path)
                self._note_sought(path)
            self._before_write(path, effect)
            if event in _MOVING_EVENTS:
                with contextlib.suppress(OSError):
                    self.outside.note_removal(os.path.realpath(os.fsdecode(arguments[0])))

    def _supply_earlier(self, event: str, path: str, arguments: tuple[Any, ...]) -> None:
        """A script needs what it reads, moves or removes, and only the folder of what it writes."""
        if event in (*_MOVING_EVENTS, "os.link", "sqlite3.connect") or (event == "open" and not arguments[2] & (os.O_WRONLY | os.O_TRUNC)):
            self.earlier.supply(_path_of(arguments[0]) or path, is_read=event == "open" and not arguments[2] & _WRITE_FLAGS)
        self.earlier.supply(os.path.dirname(path) or os.curdir)
        if self.earlier.left_behind and self.earlier.left_behind.is_followed:
            self._follow_left_behind(event, path, arguments)

    def _follow_left_behind(self, event: str, given: str, arguments: tuple[Any, ...]) -> None:
        left_behind = self.earlier.left_behind
        if event == "open" and not arguments[2] & _WRITE_FLAGS:
            return left_behind.before_read(given)
        path = self.earlier.path_in_project(given)
        if event == "os.rename":
            left_behind.before_move(self.earlier.path_in_project(os.fsdecode(arguments[0])), path)
        elif path and event in ("os.remove", "shutil.rmtree") and not os.path.islink(given):
            left_behind.before_removal(path, is_recursive=event == "shutil.rmtree")
        elif path and event in ("open", "sqlite3.connect", "os.truncate"):
            left_behind.before_write(path, arguments[2] if event == "open" else os.O_RDWR)

    def _before_open(self, path: str, flags: int, is_certain: bool) -> None:
        if not flags & (os.O_WRONLY | os.O_TRUNC):
            self._note_read(path, may_be_sought=is_certain and not flags & os.O_EXCL)
            if flags & os.O_RDWR and not flags & os.O_EXCL:
                self._note_sought(path)
        if flags & _WRITE_FLAGS and self._made is not None:
            self._made.add(os.path.abspath(path), is_folder=False)
        if not flags & _WRITE_FLAGS:
            self._awaited.wait_for(path)
            self.earlier.left_behind.compare(path)
        elif os.path.isdir(path) and not self._is_saved(os.path.join(os.path.realpath(path), "")):
            # `tempfile` passes the folder to `open`. The file has an event of its own, unless it has no name.
            _counts.writes = writes_of_thread() + 1
        elif flags & os.O_EXCL:
            self._before_write(path, "name")
        elif flags & os.O_TRUNC:
            self._before_write(path, "replaces")
        else:
            self._before_write(path, "changes", appends=bool(flags & os.O_APPEND))

    def _note_map(self, descriptor: int, access: int) -> None:
        with contextlib.suppress(OSError):
            path = os.readlink(f"/proc/self/fd/{descriptor}")
            if access in (mmap.ACCESS_DEFAULT, mmap.ACCESS_WRITE) and self._is_saved(path):
                self.journal.add("mapped", path)

    def note_cache(self, given: str) -> None:
        path = os.path.realpath(given)
        if self._is_saved(path):
            self.journal.add("cached", path)

    def _before_program(self, command: object, cwd: object) -> None:
        self.has_started_program = True
        self._awaited.wait_for_all(self.folders)
        words = command if isinstance(command, (list, tuple)) else [command]
        text = " ".join(_path_of(word) or "" for word in words)
        if self._overlay is not None:
            folder = _path_of(cwd) or os.curdir
            self._overlay.note_shared([folder, *(os.path.join(folder, word) for word in text.split()[1:] if os.sep in word)])
            self._overlay.keep_named(f"{text} {_path_of(cwd)}")
        if re.search(r"\bgit ", text):
            with contextlib.suppress(OSError):
                self.journal.add("opened", self.folders[0] + ".git")
        with contextlib.suppress(OSError):
            for part in _APPENDING.findall(text):
                self.journal.add("commands", part)
        is_users = caller_of(frame_of_event()) == "user"
        self._programs.prepare([*filter(None, map(_path_of, words))], _path_of(cwd) or os.curdir, is_users)
        for match in _REDIRECTION.finditer(text):
            path = "".join(match.groups(""))
            if os.path.isdir(os.path.dirname(path) or ".") and not os.path.isdir(path):
                self._take_over(path, "changes")
            with contextlib.suppress(OSError):
                real = os.path.realpath(os.path.join(_path_of(cwd) or os.curdir, path))
                if not self._is_saved(real):
                    self.outside.add(real)

    def _note_read(self, given: str, may_be_sought: bool = False) -> None:
        self.journal.note_settings(given)
        if len(self.read_paths) >= _MAX_NOTED_READS:
            return
        with contextlib.suppress(OSError):
            path = os.path.abspath(given)
            if path not in self.read_paths and path.startswith(self.folders[:1]):
                self.read_paths.add(path)
                real = os.path.realpath(path)
                if not self.journal.has("rewritten", real):
                    self.journal.add("opened", real, 1000 * time.time())
                if may_be_sought:
                    self._note_sought(real)

    def _note_sought(self, given: str) -> None:
        """A script that reads or updates a file builds on the user's, which this machine may lack."""
        with contextlib.suppress(OSError):
            if os.path.lexists(given):
                return
            real = os.path.realpath(given)
            if self._is_saved(real) and not self.journal.has("rewritten", real):
                self.journal.add("sought", real)

    def _note_removal(self, event: str, arguments: tuple[Any, ...]) -> None:
        given, descriptor = _path_of(arguments[0]), arguments[2 if event == "os.rename" else 1]
        if given is None:
            return
        with contextlib.suppress(OSError):
            start = os.curdir if descriptor in (None, -1) else os.readlink(f"/proc/self/fd/{descriptor}")
            path = self._take_over(os.path.join(start, given), "name")
            if self._is_saved(path):
                self.journal.add("moved" if event == "os.rename" else "removed", path)

    def _before_mkdir(self, given: str) -> None:
        if self._made is not None:
            self._made.add(os.path.abspath(given), is_folder=True)
        if os.path.isdir(given):
            return
        path = self._take_over(given, "folder")
        if self._is_saved(path):
            self.paths.add(path)
        else:
            with contextlib.suppress(OSError):
                self._note_outside(path)

    def _note_outside(self, path: str, appends: bool = False) -> None:
        self.outside.add(path, appends=appends)
        # Libraries leave sockets and caches there.
        top = self.outside.temporary_entry_of(path)
        if top is not None and not self.journal.has("temporary", top) and is_users_save(frame_of_event()):
            self.journal.add("temporary", top)

    def _before_write(self, given: str, effect: Effect, appends: bool = False) -> None:
        _counts.writes = writes_of_thread() + 1
        path = self._take_over(given, effect)
        disks.before_change(path)
        # A full disk fails the script's own call too, with a better message.
        with contextlib.suppress(OSError):
            if not self._is_saved(path):
                self._note_outside(path, appends)
            elif appends and os.path.exists(path):
                self.appended.add(path)
                self.journal.add("appended", path, os.path.getsize(path))
            else:
                self.paths.add(path)
                self.journal.add("appended" if appends else "rewritten", path)

    def _take_over(self, given: str, effect: Effect) -> str:
        """Returns the real path. An error fails the script's call, which would otherwise change one of the user's files."""
        if effect in ("changes", "moves"):
            self._awaited.wait_for(given)
        path = given if os.path.isabs(given) else os.path.join(os.getcwd(), given)
        path = path.rstrip(os.sep) or os.sep
        take_over(path, effect, self.journal)
        if effect not in ("name", "folder"):
            return os.path.realpath(path)
        parent, name = os.path.split(path)
        return os.path.join(os.path.realpath(parent), name)

    def _is_saved(self, path: str) -> bool:
        return path.startswith(self.folders)


def _path_of(target: object) -> str | None:
    """Returns None for a descriptor or an open file, and for Python's bytecode."""
    if not isinstance(target, (str, bytes, os.PathLike)):
        return None
    path = os.fsdecode(target)
    return None if "__pycache__" in path or path in ("", ":memory:") else path
