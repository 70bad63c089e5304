"""Records the files that the imports of released packages read, and stops an import that needs the job or the network."""

import contextlib
import glob
import importlib.util
import os
import stat
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from ..compat.interpreter import watched_probes
from ..files.audit import listen, stop_listening

# The event of `need_job`.
_NEEDS_JOB = "gradmesh.needs_job"
_EFFECTS = {
    **dict.fromkeys(("socket.connect", "socket.sendto", "socket.getaddrinfo", "socket.gethostbyname"), "uses the network"),
    "os.chdir": "changes the working directory",
    _NEEDS_JOB: "depends on the job",
}
_EVENTS = frozenset({"open", "os.listdir", "os.scandir", "os.mkdir", *_EFFECTS})
# What is there describes the machine or the process, and has no meaningful status.
_VIRTUAL = ("/proc/", "/sys/", "/dev/")


def need_job() -> None:
    """Says that some code needs the job. In a spare, the import that has led here is left to the job, and the call does not return."""
    sys.audit(_NEEDS_JOB)


class Reads:
    """What a process has learned from the file system.

    Args:
        cwd: The working directory that the job will have. The process is told that it is there already.
        script: The path of the script in it.
        root: The job's private folder, which does not exist yet. An import may find that it lacks a file.
        own: The spare's temporary folder.
        refuse: Is called with the rest of a sentence about an import, before that has its effect.
    """

    def __init__(self, cwd: str, script: str, root: str, own: str, refuse: Callable[[str], NoReturn]) -> None:
        self._cwd, self._script, self._refuse = cwd, os.path.join(cwd, script), refuse
        self._root, self._own = os.path.join(root, ""), os.path.join(own, "")
        self._place = os.path.join(os.path.dirname(root), "")
        self._statuses: dict[str, object] = {}
        self._listings: dict[str, object] = {}
        self._thread = threading.local()
        self._is_watching = False

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        listen(_EVENTS, self._on_event)
        self._is_watching = True
        with watched_probes(self._locate, lambda: self._cwd if self._is_watching else None):
            yield
        self.stop()

    def stop(self) -> None:
        self._is_watching = False
        stop_listening()

    def note_interpreter(self) -> None:
        """Notes what Python has read before any hook, and what has been loaded without an event."""
        with open("/proc/self/maps") as maps:
            mapped = {fields[5].strip() for line in maps if len(fields := line.split(maxsplit=5)) == 6}
        modules = (vars(module).get("__file__") for module in list(sys.modules.values()) if type(module) is type(sys))
        sites = [folder for folder in sys.path if os.path.isabs(folder) and not folder.startswith(self._own)]
        settings = (file for folder in sites for file in glob.glob(os.path.join(glob.escape(folder), "*.pth")))
        site = sys.modules["site"]
        for path in (sys.executable, os.path.join(sys.prefix, "pyvenv.cfg"), site.USER_SITE, *mapped, *modules, *settings):
            if isinstance(path, str) and os.path.isabs(path) and not path.endswith(" (deleted)"):
                self._locate(path)
        for folder in sites:
            self._on_event("os.listdir", (folder,))

    def changed(self) -> str | None:
        """Returns a path that is not what it was."""
        for known, describe in ((self._statuses, _status_of), (self._listings, _listing_of)):
            for path, description in known.items():
                if describe(path) != description:
                    return path
        return None

    def missed_in_project(self) -> list[str]:
        """Returns the paths in the job's working directory that the imports have looked for."""
        return [path for path in self._statuses if path.startswith(os.path.join(self._cwd, ""))]

    @property
    def _is_active(self) -> bool:
        """What this class reads itself does not count."""
        return self._is_watching and not getattr(self._thread, "is_busy", False)

    def _locate(self, given: Any) -> Any:
        """The folders on the way to the job's working directory do not exist yet, so the empty one of this process stands for them."""
        if self._is_active and isinstance(given, str | os.PathLike):
            folder = os.path.join(os.path.normpath(os.path.join(self._cwd, os.fsdecode(given))), "")
            if given != "" and folder.startswith(self._place) and os.path.join(self._cwd, "").startswith(folder):
                return os.curdir
            # `inspect` resolves the path of each module. Any ordinary file will do for that.
            if folder[:-1] == self._script:
                return __file__
        self._on_event("stat", (given,))
        return given

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._is_active:
            return
        self._thread.is_busy = True
        try:
            self._dispatch(event, arguments)
        finally:
            self._thread.is_busy = False

    def _dispatch(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in _EFFECTS:
            self._refuse(_EFFECTS[event])
        given = os.curdir if arguments[0] is None else arguments[0]
        if not isinstance(given, str | bytes | os.PathLike) or given == "":
            return
        path = os.path.join(self._cwd, os.fsdecode(given))
        if os.path.join(path, "").startswith((self._own, *_VIRTUAL)):
            return
        if "__pycache__" in path:
            # Python has compared the bytecode with the status of its source.
            with contextlib.suppress(ValueError):
                self._note(importlib.util.source_from_cache(path))
        elif event == "os.mkdir" or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)):
            if path.startswith(self._root):
                self._refuse(f"writes {os.path.relpath(path, self._cwd)} in the project")
        else:
            self._note(path)
            if event in ("os.listdir", "os.scandir") and path not in self._listings:
                self._listings[path] = _listing_of(path)

    def _note(self, path: str) -> None:
        if path in self._statuses:
            return
        self._statuses[path] = _status_of(path)
        if path.startswith(self._root) and (self._statuses[path] is not None or path.rstrip("/.") == self._cwd):
            self._refuse(f"reads {os.path.relpath(path, self._cwd)} in the project")


def _status_of(path: str) -> object:
    """A folder's times are left out, because they change with files that nobody has looked at."""
    try:
        status = os.lstat(path)
        target = None
        if stat.S_ISLNK(status.st_mode):
            target, status = os.readlink(path), os.stat(path)
    except OSError, ValueError:
        return None
    if stat.S_ISDIR(status.st_mode):
        return target, status.st_mode
    return target, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _listing_of(folder: str) -> object:
    try:
        return frozenset(os.listdir(folder)) - {"__pycache__"}
    except OSError, ValueError:
        return None
