"""Patches the functions that open, change and list files, so that they use other paths. An audit hook can only watch them."""

from __future__ import annotations

import builtins
import contextlib
import functools
import io
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import IO, Any, NamedTuple, Protocol

from ..user_code import caller_of
from .folders import BuiltIn, replace_in_os
from .landlock import in_new_thread
from .writers import after_import, redirect_native_opens

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_FLAGS_OF_MODE = {"w": os.O_CREAT | os.O_TRUNC, "a": os.O_CREAT | os.O_APPEND, "x": os.O_CREAT | os.O_EXCL, "+": os.O_RDWR}
_READING = ["stat", "access", "statvfs", "chdir", "listxattr", "getxattr"]
_CHANGING = ["truncate", "chmod", "chown", "utime", "setxattr"]
# The options of `sqlite3.connect` that may be positional.
_OF_CONNECT = ("timeout", "detect_types", "isolation_level", "check_same_thread", "factory", "cached_statements", "uri")
# These modules keep a reference of their own to `open`.
_COPIES_OF_OPEN = {"tarfile": "bltn_open", "bz2": "_builtin_open"}


class Launch(NamedTuple):
    words: list[str]
    cwd: str | None
    # Restricts the thread that calls it, and so the program that this starts.
    confine: Callable[[], None] | None


class Redirection(Protocol):
    """Chooses the paths that a script really uses. It returns a path as it is if that needs no change."""

    def is_idle(self) -> bool:
        """Whether all calls stay as they are at present."""

    def for_reading(self, path: str, follows: bool = True) -> str: ...

    def for_writing(self, path: str, flags: int, follows: bool = True) -> str:
        """Takes the flags of `os.open`."""

    def connect(self, path: str, options: dict[str, Any]) -> Any:
        """Returns a connection of sqlite3, or None if an ordinary one will do."""

    def for_program(self, words: list[str], cwd: str | None, is_users: bool) -> contextlib.AbstractContextManager[Launch]:
        """Returns a block for a program's whole run. `is_users` says whether the user's own code starts it."""

    def for_folder(self, path: str) -> str | None:
        """Returns where to make a folder, or None if there is no need."""

    def remove(self, path: str, is_folder: bool) -> bool:
        """Returns whether it has done the work itself."""

    def rename(self, source: str, target: str) -> bool:
        """Returns whether it has done the work itself."""

    def entries_of(self, folder: str) -> list[os.DirEntry[str]] | None:
        """Returns None if the real folder has them all."""

    def shown(self, path: str) -> str:
        """Returns the path by which the script knows one that it really uses."""

    def note_file(self, file: IO[Any]) -> None:
        """Is told of each file object that writes to another path."""


class _Entry:
    """An `os.DirEntry` with the path that the script expects."""

    def __init__(self, entry: os.DirEntry[str], folder: Any) -> None:
        self._entry = entry
        self.name: Any = os.fsencode(entry.name) if isinstance(folder, bytes) else entry.name
        self.path = self.name if isinstance(folder, int) else os.path.join(folder, self.name)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)

    def __fspath__(self) -> Any:
        return self.path


class _Scan(contextlib.AbstractContextManager):  # type: ignore[type-arg]
    """The iterator of `os.scandir`."""

    def __init__(self, entries: list[_Entry]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> Iterator[_Entry]:
        return self

    def __next__(self) -> _Entry:
        return next(self._entries)

    def __exit__(self, *_: object) -> None:
        pass

    def close(self) -> None:
        pass


class _Patches:
    """Each method takes the original function, and then the arguments of its call."""

    def __init__(self, redirection: Redirection) -> None:
        self._to = redirection
        self._readlink = os.readlink
        # The runs of the programs whose ends the script has not seen, by their process ids.
        self._programs: dict[int, contextlib.ExitStack] = {}

    def _absolute(self, path: Any, descriptor: int | None = None) -> str:
        """`shutil.rmtree` names files by the descriptor of their folder."""
        name = os.fsdecode(path)
        return name if descriptor is None else os.path.join(self._to.shown(self._readlink(f"/proc/self/fd/{descriptor}")), name)

    def _located(self, path: Any, descriptor: int | None, locate: Callable[[str], str]) -> Any:
        if not isinstance(path, (str, bytes, os.PathLike)) or not os.fspath(path):
            return path
        given = self._absolute(path, descriptor)
        found = locate(given)
        return path if found == given and descriptor is None else found

    def locate(self, path: Any, flags: int, descriptor: int | None = None) -> Any:
        # Such a call makes a file without a name in the folder.
        is_write = flags & _WRITE_FLAGS and not flags & os.O_DIRECTORY
        return self._located(
            path, descriptor, lambda given: self._to.for_writing(given, flags) if is_write else self._to.for_reading(given)
        )

    def open(self, original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        flags = sum(flag for letter, flag in _FLAGS_OF_MODE.items() if letter in mode)
        # An opener calls `os.open`.
        path = file if options.get("opener") else self.locate(file, flags)
        opened = original(path, mode, *args, **options)
        if path is not file:
            buffer = getattr(opened, "buffer", opened)
            getattr(buffer, "raw", buffer).name = os.fspath(file)
            self._to.note_file(opened)
        return opened

    def os_open(self, original: Callable[..., Any], path: Any, flags: int, *args: Any, **options: Any) -> Any:
        return original(self.locate(path, flags, options.get("dir_fd")), flags, *args, **options)

    def read(self, original: Callable[..., Any], path: Any = None, *args: Any, follows: bool = True, **options: Any) -> Any:
        locate = functools.partial(self._to.for_reading, follows=follows and options.get("follow_symlinks", True))
        return original(self._located(path, options.get("dir_fd"), locate), *args, **options)

    def change(self, original: Callable[..., Any], path: Any, *args: Any, **options: Any) -> Any:
        locate = functools.partial(self._to.for_writing, flags=os.O_WRONLY, follows=options.get("follow_symlinks", True))
        return original(self._located(path, options.get("dir_fd"), locate), *args, **options)

    def mkdir(self, original: Callable[..., Any], path: Any, *args: Any, **options: Any) -> None:
        given = self._absolute(path, options.get("dir_fd"))
        found = self._to.for_folder(given) if given else given
        if found is not None:
            original(path if found == given else found, *args, **options)

    def remove(self, original: Callable[..., Any], path: Any, *, is_folder: bool = False, **options: Any) -> None:
        if not self._to.remove(self._absolute(path, options.get("dir_fd")), is_folder):
            original(path, **options)

    def rename(self, original: Callable[..., Any], src: Any, dst: Any, **options: Any) -> None:
        if not self._to.rename(self._absolute(src, options.get("src_dir_fd")), self._absolute(dst, options.get("dst_dir_fd"))):
            original(src, dst, **options)

    def _new_name(self, path: Any, descriptor: int | None) -> Any:
        return self._located(path, descriptor, functools.partial(self._to.for_writing, flags=os.O_CREAT | os.O_EXCL, follows=False))

    def symlink(self, original: Callable[..., Any], src: Any, dst: Any, *args: Any, **options: Any) -> None:
        original(src, self._new_name(dst, options.get("dir_fd")), *args, **options)

    def link(self, original: Callable[..., Any], src: Any, dst: Any, **options: Any) -> None:
        # A second name of a real file would lead later writes there.
        source = self._located(src, options.get("src_dir_fd"), functools.partial(self._to.for_writing, flags=os.O_WRONLY))
        original(source, self._new_name(dst, options.get("dst_dir_fd")), **options)

    def _entries(self, path: Any) -> list[_Entry] | None:
        folder = path if isinstance(path, int) else os.fspath(os.curdir if path is None else path)
        entries = self._to.entries_of(self._absolute("", folder) if isinstance(folder, int) else os.fsdecode(folder))
        return None if entries is None else [_Entry(entry, folder) for entry in entries]

    def listdir(self, original: Callable[..., Any], path: Any = None) -> Any:
        entries = self._entries(path)
        return original(path) if entries is None else [entry.name for entry in entries]

    def scandir(self, original: Callable[..., Any], path: Any = None) -> Any:
        entries = self._entries(path)
        return original(path) if entries is None else _Scan(entries)

    def connect(self, original: Callable[..., Any], database: Any, *args: Any, **options: Any) -> Any:
        named = dict(zip(_OF_CONNECT, args, strict=False)) | options
        path = os.fsdecode(database)
        is_file = path not in ("", ":memory:") and not (named.get("uri") and path.startswith("file:"))
        connection = self._to.connect(path, named) if is_file and isinstance(named.get("factory", object), type) else None
        return original(database, *args, **options) if connection is None else connection

    def system(self, original: Callable[..., Any], command: Any) -> Any:
        with self._to.for_program([os.fsdecode(command)], None, _is_called_by_user()) as (own, cwd, confine):
            call = functools.partial(original, own[0] if cwd is None else f"cd {shlex.quote(cwd)} || exit\n{own[0]}")
            return call() if confine is None else in_new_thread(confine, call)

    def start(self, original: Callable[..., Any], process: Any, args: Any, *rest: Any, **options: Any) -> None:
        is_text = isinstance(args, (str, bytes, os.PathLike))
        words = [os.fsdecode(word) for word in ([args] if is_text else args)]
        cwd = options.get("cwd") and os.fsdecode(options["cwd"])
        with contextlib.ExitStack() as run:
            own, own_cwd, confine = run.enter_context(self._to.for_program(words, cwd, _is_called_by_user()))
            given = args if own == words and isinstance(args, (list, tuple)) else own[0] if is_text else own
            call = functools.partial(original, process, given, *rest, **(options if own_cwd == cwd else options | {"cwd": own_cwd}))
            if confine is None:
                call()
            elif prepare := options.get("preexec_fn"):
                # That function may ask for a signal at the end of the thread that has started the program.
                call(preexec_fn=lambda: (confine(), prepare()))
            else:
                in_new_thread(confine, call)
            self._programs[process.pid] = run.pop_all()

    def wait(self, original: Callable[..., Any], process: Any, *args: Any, **options: Any) -> Any:
        code = original(process, *args, **options)
        if code is not None and (run := self._programs.pop(process.pid, None)):
            run.close()
        return code


def _is_called_by_user() -> bool:
    """Call it in a patch. The frames of that and of its wrapper are skipped."""
    return caller_of(sys._getframe(2).f_back) == "user"


def _method(patch: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(original)(lambda *args, **options: patch(original, *args, **options))


@functools.cache
def redirect_through(redirection: Redirection) -> None:
    patches = _Patches(redirection)

    def patched(patch: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **options: Any) -> Any:
            return original(*args, **options) if redirection.is_idle() else patch(original, *args, **options)

        return call

    ways: dict[str, Callable[..., Any]] = {
        **dict.fromkeys(_READING, patches.read),
        **dict.fromkeys(["lstat", "readlink"], functools.partial(patches.read, follows=False)),
        **dict.fromkeys(_CHANGING, patches.change),
        **dict.fromkeys(["remove", "unlink"], patches.remove),
        **dict.fromkeys(["rename", "replace"], patches.rename),
        "rmdir": functools.partial(patches.remove, is_folder=True),
        "open": patches.os_open,
        **{name: getattr(patches, name) for name in ("mkdir", "symlink", "link", "listdir", "scandir")},
    }
    for name, patch in ways.items():
        replace_in_os(name, patched(patch, getattr(os, name)))

    # The other functions of `subprocess` and `os.popen` use this class.
    for holder, name, patch in ((os, "system", patches.system), (subprocess.Popen, "__init__", patches.start)):
        setattr(holder, name, functools.wraps(getattr(holder, name))(patched(patch, getattr(holder, name))))
    # A program may end after the redirection has.
    for name in ("wait", "poll"):
        setattr(subprocess.Popen, name, _method(patches.wait, getattr(subprocess.Popen, name)))

    original_open = io.open
    accessor = getattr(sys.modules.get("pathlib"), "_NormalAccessor", None)
    holders = [
        (builtins, "open"),
        (io, "open"),
        (accessor, "open"),
        *((sys.modules.get(module), name) for module, name in _COPIES_OF_OPEN.items()),
    ]
    # A function in Python would become a method of a class that keeps it.
    new_open = BuiltIn(original_open, patched(patches.open, original_open), module="io")
    for owner, name in holders:
        if getattr(owner, name, None) is original_open:
            setattr(owner, name, new_open)

    def patch_sqlite(module: ModuleType) -> None:
        module.connect = functools.wraps(module.connect)(patched(patches.connect, module.connect))  # type: ignore[attr-defined]

    for name in ("sqlite3.dbapi2", "sqlite3"):
        after_import(name, patch_sqlite)
    redirect_native_opens(lambda path, flags: path if redirection.is_idle() else patches.locate(path, flags))
