"""Keeps what a script writes outside its project private, unless it is the job's main trainer.

Every trainer runs the script from its top, also one that joins hours later, and places outside the project may be on a disk that all
machines share. So any other run of the script writes into an overlay: a private folder that has each changed path below it. The script
sees its own changes on top of the real files. compat/redirection.py sends Python's file functions here.

The overlay has three moments. `settle` ends the start-up, after which the job's files show through again. `keep_prepared` leaves
downloads on the machine. `close` makes the private files real, because this trainer has become the main one.

A job that resumes a run starts in an overlay on every machine, so that its start-up cannot empty that run's logs or delete its results.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import io
import logging
import math
import os
import re
import shutil
import stat
import sys
import time
import weakref
from collections.abc import Iterator, Sequence
from typing import IO, TYPE_CHECKING, Any

from ..compat.landlock import can_confine, confine
from ..compat.redirection import Launch, redirect_through
from .audit import is_own_work, own_work
from .borrowed import BORROWED
from .commands import Use, with_paths
from .outside import OutsideWrites
from .running import Program, RunningPrograms, version_of

if TYPE_CHECKING:
    from .databases import Connection

# A script that has made more than this at its start has prepared data, and has not just begun its results.
PREPARED_BYTES = 2**20
# A follower that opens a larger file for reading and writing uses its data, as `np.memmap` does by default, and gets no copy.
_MAX_COPIED_BYTES = 2**26
# The limit for a file that the script is evidently going to change, such as a database.
_MAX_UPDATED_BYTES = 2**32
# The clock of a file server may differ from that of the submitting node.
_CLOCK_TOLERANCE_S = 600
_MAX_LINKS = 40
# A program gets a copy of a folder with up to this many entries.
_MAX_LENT_ENTRIES = 1000
# A link there may lead to a pipe or to a file without a name.
_OF_KERNEL = ("/proc/", "/dev/")
# `isLog` in files/snapshots/logs.ts knows the same names.
_LOG = re.compile(r"/events\.out\.tfevents[^/]*$|\.(log|out|err|wandb)$|/(logs?|metrics)\.(txt|csv|jsonl)$")
_TABLE_SUFFIXES = (".csv", ".tsv", ".jsonl", ".txt")
_DATABASE_SUFFIXES = ("", "-wal", "-shm", "-journal")
# The patches of this function would make each path much slower to resolve.
_readlink = os.readlink
# errors.py has the same logger, but imports PyTorch.
logger = logging.getLogger("gradmesh")


class Overlay:
    """The `Redirection` of compat/redirection.py.

    Args:
        outside: Says which paths count, and is told of those that become results.
        folder: The private folder. A follower empties it.
        since: When the job was submitted, as a time of `time.time()`. A file that has changed since then is the job's.
        is_trial: Whether the script is only being tried, so that its writes never become real.
    """

    def __init__(self, outside: OutsideWrites, folder: str, since: float, is_trial: bool) -> None:
        self._outside = outside
        self._folder = folder
        self._since = since
        self.is_trial = is_trial
        self.is_open = False
        self._is_starting = True
        # The last parts of the changed paths. A path that has none of them needs no closer look.
        self._names: set[str] = set()
        # The paths that the script has removed. Each is hidden while the real one has not changed after that time.
        self._removed: dict[str, float] = {}
        self._files: weakref.WeakSet[IO[Any]] = weakref.WeakSet()
        # The real files whose private version has begun as a copy. Each has its size at that time if the script has only appended to it.
        self._copies: dict[str, int | None] = {}
        self._shared: set[str] = set()
        # The folders that the script has made, or has tried to make.
        self._made: set[str] = set()
        # The real paths of the databases that have a private version.
        self._databases: set[str] = set()
        self._connections: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._running = RunningPrograms(folder)

    def open(self, is_starting: bool = True) -> None:
        if not (self.is_open or self.is_trial):
            with own_work():
                shutil.rmtree(self._folder, ignore_errors=True)
        for connection in [] if self.is_open else self._connections_to():
            connection.guard(not connection.in_transaction)
        self.is_open = True
        self._is_starting = is_starting
        redirect_through(self)

    def is_idle(self) -> bool:
        return not self.is_open or is_own_work()

    def for_reading(self, path: str, follows: bool = True) -> str:
        if self._names.isdisjoint(path.split(os.sep)) and not any(program.named for program in self._running.all):
            return path
        with own_work():
            real = self._resolve(path, follows)
            found = self._find(real)
        return path if found == real else found

    def for_writing(self, path: str, flags: int, follows: bool = True) -> str:
        with own_work():
            real = self._resolve(path, follows)
            found = self._find(real)
            if found == real and not self._counts(real, flags):
                return path
            if os.path.lexists(found) and flags & os.O_EXCL:
                return found
            if not os.path.lexists(found) and not flags & os.O_CREAT:
                return found
            if found == real and os.path.exists(real) and not os.access(real, os.W_OK):
                return path
            own = self._prepare(real)
            if self._running.has_unchanged(real):
                os.remove(own)
                self._running.forget(real)
            if flags & os.O_TRUNC:
                self._copies.pop(real, None)
            elif real in self._copies and not flags & os.O_APPEND:
                self._copies[real] = None
            if found == real and os.path.isfile(real) and not flags & os.O_TRUNC:
                shutil.copy2(real, own)
                self._copies[real] = os.path.getsize(own) if flags & os.O_APPEND else None
            elif found == real and os.path.isfile(real):
                os.close(os.open(own, os.O_WRONLY | os.O_CREAT, stat.S_IMODE(os.stat(real).st_mode)))
            return own

    def connect(self, path: str, options: dict[str, Any]) -> Connection | None:
        with own_work():
            real = self._resolve(path, follows=True)
            if self._find(real) == real and not self._counts(real, os.O_RDWR | os.O_CREAT):
                return None
            # Most scripts never import SQLite.
            from . import databases

            is_behind = not (self.is_trial or self._is_starting) and _changed_at(real) > _changed_at(self._folder + real)
            if is_behind and real in self._databases and not self._connections_to(real):
                self._drop_database(real)
            is_real = self._find(real) == real and os.path.exists(real)
            connection = databases.connect(real if is_real else self._prepare(real), options)
            connection.real, connection.before_change = real, functools.partial(self._copy_database, real)
            self._connections.add(connection)
            if is_real:
                connection.guard(True)
            else:
                self._databases.add(real)
            return connection

    @contextlib.contextmanager
    def for_program(self, words: list[str], cwd: str | None, is_users: bool) -> Iterator[Launch]:
        """Gives a program private copies of the job's places that its command names, and of all that it is to remove.

        In a trial, it also gets copies of the user's earlier files, and the kernel keeps one of the user's from changing any others.
        """
        is_confined = self.is_trial and is_users and can_confine()
        program = Program()

        def locate(path: str, use: Use) -> str | None:
            removes = use == "removes"
            real = self._resolve(os.path.join(cwd or os.curdir, path), follows=not removes or path.endswith(os.sep))
            if self.is_trial and not removes:
                is_lent = self._must_lend_in_trial(real, use, is_users) and self._lend_in_trial(real, use, program, is_confined)
            else:
                is_lent = (self._must_lend(real, removes) or (self.is_trial and self._find(real) != real)) and self._lend(
                    real, program, may_link=removes
                )
            if not is_lent:
                return None
            program.named.append(real)
            return self._folder + real

        with own_work():
            try:
                own_words = with_paths(words, locate)
                own_cwd = (locate(os.curdir, "names") or cwd) if cwd or self.is_trial else cwd
            except OSError:
                self._running.all.append(program)
                self._take_back(program)
                raise
        self._running.all.append(program)
        try:
            yield Launch(own_words, own_cwd, self._confine if is_confined else None)
        finally:
            # The script need not wait for its program.
            if not sys.is_finalizing():
                self._running.forward()
                with own_work():
                    self._take_back(program)

    def note_shared(self, paths: Sequence[str]) -> None:
        """Warns of those of the job's places that a program may change without a copy, although this trainer is not the main one."""
        if not self.is_open or self.is_trial:
            return
        with own_work():
            for real in {self._resolve(path, follows=True) for path in paths if self._folder not in path} - self._shared:
                if self._outside.counts(real) and (self._is_of_job(real) or self._find(real) != real):
                    self._shared.add(real)
                    logger.warning(f"another program may change {real} for each trainer; run that code only on the main one")

    def for_folder(self, path: str) -> str | None:
        with own_work():
            real = self._resolve(path, follows=False)
            found = self._find(real)
            self._made.add(real)
            if not os.path.lexists(found):
                return self._prepare(real) if found != real or self._counts(real, os.O_CREAT) else path
            # The main trainer's script has made this folder at the same line.
            is_of_job = self._is_starting and not self.is_trial and found == real and os.path.isdir(real) and self._is_of_job(real)
            return None if is_of_job and self._outside.counts(real) else found

    def remove(self, path: str, is_folder: bool) -> bool:
        with own_work():
            real = self._resolve(path, follows=False)
            found = self._find(real)
            if found == real and not self._outside.counts(real):
                return False
            if stat.S_ISDIR(os.lstat(found).st_mode) != is_folder:
                code = errno.ENOTDIR if is_folder else errno.EISDIR
                raise OSError(code, os.strerror(code), path)
            # The main trainer may have added a file since this script has emptied the folder.
            left = [entry.path for entry in self._entries(real)] if is_folder else []
            if any(self.is_trial or path.startswith(self._folder) or not self._is_of_job(path) for path in left):
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
            self._hide(real)
            return True

    def rename(self, source: str, target: str) -> bool:
        with own_work():
            old, new = self._resolve(source, follows=False), self._resolve(target, follows=False)
            hides, redirects = (self._outside.counts(path) or self._find(path) != path for path in (old, new))
            if not (hides or redirects):
                return False
            os.lstat(self._find(old))
            if hides:
                self._copy_up(old)
            _move(self._folder + old if hides else old, self._prepare(new) if redirects else new)
            self._copies.pop(new, None)
            if hides:
                self._hide(old)
            return True

    def entries_of(self, folder: str) -> list[os.DirEntry[str]] | None:
        if not self._names:
            return None
        with own_work():
            real = self._resolve(folder, follows=True)
            is_changed = os.path.isdir(self._folder + real) or any(os.path.dirname(path) == real for path in self._removed)
            return self._entries(real) if is_changed or self._is_hidden(real) else None

    def shown(self, path: str) -> str:
        return path.removeprefix(self._folder)

    def note_file(self, file: IO[Any]) -> None:
        self._files.add(file)

    def flush(self) -> None:
        """Writes out what Python has buffered for the files that the script has opened here, also once those are real."""
        for file in list(self._files):
            # Another thread may have closed it.
            with contextlib.suppress(ValueError):
                file.flush()
        self._running.forward()

    def settle(self) -> None:
        """Lets the job's files replace what the script has written at its start, and brings back those that it has removed."""
        with own_work():
            self._is_starting = False
            if self.is_trial:
                return
            self._removed.clear()
            for real in [real for real in self._databases if self._is_of_job(real)]:
                self._drop_database(real)
            for own, real in self._changes():
                if self._is_of_job(real) and not os.path.isdir(own):
                    os.remove(own)
                    self._running.forget(real)

    def keep_prepared(self, min_bytes: int = PREPARED_BYTES) -> bool:
        """Makes the new files real if they have this size, so that native code and later jobs find them. Returns whether it has."""
        with own_work():
            new = [(own, real) for own, real in self._changes() if not os.path.lexists(real)]
            if not new or sum(_size_of(own) for own, _ in new) < min_bytes:
                return False
            self._move_out(new)
            return True

    def keep_named(self, text: str) -> None:
        """Makes the new files and folders real that a command names, because another program does not see the overlay."""
        if self._names and self.is_open and not self.is_trial:
            text = re.sub(re.escape(self._folder) + r"\S*", "", text)
            with own_work():
                self._move_out([(own, real) for own, real in self._changes() if real in text and not os.path.lexists(real)])

    def close(self, is_first: bool, resumes: bool = False) -> list[str]:
        """Makes the private files real. The job's own stay as they are, and the script's open logs go on at their ends.

        Args:
            is_first: Whether this is the job's first start, whose deletions and changes all count.
            resumes: Whether the job resumes a run, whose files then outlast those deletions, and whose logs keep their rows.

        Returns:
            The files that the script has open in a way that cannot go on in the job's version.
        """
        with own_work():
            self.is_open = False
            self.flush()
            superseded = [real for real in self._databases if not is_first and self._is_of_job(real, _CLOCK_TOLERANCE_S)]
            lost = [connection.real for connection in self._connections_to(*superseded) if superseded and connection.in_transaction]
            for real in superseded:
                self._drop_database(real)
            for connection in self._connections_to():
                connection.guard(False)
                self._outside.add(connection.real)
            for path in self._removed if is_first else []:
                own = self._folder + path
                # An empty file by itself is a signal, such as `STOP`.
                is_signal = os.path.isfile(path) and os.path.getsize(path) == 0 and os.path.dirname(path) not in self._removed
                if not resumes or is_signal:
                    _remove(path)
                elif os.path.lexists(own) and (path in self._databases or _is_folder(own) != _is_folder(path)):
                    _set_aside(path)
            changes = [(own, real) for own, real in self._changes() if not _is_unchanged_copy(own, real)]
            changes = [(own, real) for own, real in changes if is_first or not self._is_of_job(real, _CLOCK_TOLERANCE_S)]
            self._move_out([(own, real) for own, real in changes if not (resumes and self._keep_rows(own, real))])
            lost += [real for descriptor, real in self._descriptors() if not self._continue(descriptor, real)]
            shutil.rmtree(self._folder, ignore_errors=True)
            self._running.release()
            self._removed.clear()
            self._names.clear()
            self._copies.clear()
            self._databases.clear()
            return lost

    def _keep_rows(self, own: str, real: str) -> bool:
        """Lets the script go on in a resumed run's log, and returns whether it does. Rows that it cannot continue get another name."""
        import fcntl

        is_database = any(real.removesuffix(suffix) in self._databases for suffix in _DATABASE_SUFFIXES)
        if is_database or not all(os.path.isfile(path) and not os.path.islink(path) for path in (own, real)) or not os.path.getsize(real):
            return False
        descriptors = [descriptor for descriptor, path in self._descriptors() if path == real]
        modes = [fcntl.fcntl(descriptor, fcntl.F_GETFL) for descriptor in descriptors]
        descriptors = [descriptor for descriptor, mode in zip(descriptors, modes, strict=True) if mode & os.O_ACCMODE != os.O_RDONLY]
        texts = [file for file in self._files if isinstance(file, io.TextIOWrapper) and not file.closed and file.fileno() in descriptors]
        if real in self._copies:
            copied = self._copies[real]
            if copied is None or os.path.getsize(own) < copied:
                return False
            # Another job may have appended to the real file meanwhile.
            with open(own, "rb") as source, open(real, "ab") as target:
                source.seek(copied)
                shutil.copyfileobj(source, target)
        elif not (texts or any(mode & os.O_APPEND for mode in modes) or _LOG.search(real) or (not descriptors and _is_header(own, real))):
            if descriptors or (real.endswith(_TABLE_SUFFIXES) and os.path.getsize(own) < os.path.getsize(real)):
                _set_aside(real)
            return False
        self._outside.add(real)
        for descriptor in descriptors:
            _reopen(descriptor, real, at_end=True)
        for file in texts:
            file.seek(0, os.SEEK_END)
        return True

    def _connections_to(self, *paths: str) -> list[Connection]:
        """Returns the open connections to some databases, or to any."""
        return [connection for connection in self._connections if not connection.is_closed and (not paths or connection.real in paths)]

    def _copy_database(self, real: str) -> None:
        from . import databases

        with own_work():
            own = self._prepare(real)
            if not os.path.exists(own):
                databases.copy(real, own)
            self._databases.add(real)
            for connection in self._connections_to(real):
                connection.move(own)

    @contextlib.contextmanager
    def _leaving_databases(self, paths: Sequence[str], commits: bool) -> Iterator[None]:
        """Closes private databases for the block, after which their connections have the real ones."""
        with own_work():
            connections = self._connections_to(*paths) if paths else []
            for connection in connections:
                if commits:
                    connection.commit()
                connection.move(":memory:")
            yield
            self._databases -= set(paths)
            for connection in connections:
                connection.move(connection.real)
                connection.guard(self.is_open)

    def _drop_database(self, real: str) -> None:
        with self._leaving_databases([real], commits=False):
            for suffix in _DATABASE_SUFFIXES:
                _remove(self._folder + real + suffix)

    def _must_lend(self, real: str, removes: bool) -> bool:
        if not self._outside.counts(real) or (os.path.isfile(real) and os.access(real, os.X_OK) and not removes):
            return False
        if os.path.lexists(real) and (removes or (os.path.isfile(real) and self._is_of_job(real))):
            return True
        is_known = os.path.join(real, "").startswith((*self._outside.named, *(os.path.join(path, "") for path in self._made)))
        return is_known and (self._is_of_job(real) or (not os.path.lexists(real) and self._is_of_job(os.path.dirname(real))))

    def _must_lend_in_trial(self, real: str, use: Use, is_users: bool) -> bool:
        if self._find(real) != real:
            return True
        is_known = os.path.join(real, "").startswith((*self._outside.named, *(os.path.join(path, "") for path in self._made)))
        if use == "runs" or not self._outside.counts(real) or not (is_known or is_users or use == "writes"):
            return False
        if os.path.lexists(real):
            # A program may need the files beside it.
            return os.path.isdir(real) or (os.path.isfile(real) and (use == "writes" or not os.access(real, os.X_OK)))
        # A word such as sed's `/loss/d` only looks like a path.
        return is_known or use == "writes" or os.path.isdir(self._find(os.sep + real.split(os.sep)[1]))

    def _lend_in_trial(self, real: str, use: Use, program: Program, is_confined: bool) -> bool:
        """Large data that a command only names stays where it is."""
        limit = _MAX_UPDATED_BYTES if use == "writes" and os.path.isfile(real) else _MAX_COPIED_BYTES
        is_lent = self._lend(real, program, may_link=False, max_bytes=limit)
        if is_lent or use != "writes":
            return is_lent
        if not is_confined:
            raise PermissionError(errno.EACCES, "a program would change this place, which is too large for a private copy", real)
        return self._lend(real, program, may_link=True)

    def _confine(self) -> None:
        with own_work():
            confine(self._outside.exempt_places())

    def _lend(self, real: str, program: Program, may_link: bool, max_bytes: int = _MAX_COPIED_BYTES) -> bool:
        """Completes the private version of a path. With `may_link`, links stand for what is too much to copy. Returns whether it has."""
        paths = [real] if os.path.lexists(self._find(real)) else []
        opened = set()
        for path in paths:
            if _is_folder(self._find(path)) and len(paths) <= _MAX_LENT_ENTRIES:
                opened.add(path)
                paths += [os.path.join(path, entry.name) for entry in self._entries(path)]
        missing = [path for path in paths if self._find(path) == path]
        is_small = len(paths) <= _MAX_LENT_ENTRIES and sum(os.lstat(path).st_size for path in missing) <= max_bytes
        if not (is_small or may_link):
            return False
        os.makedirs(os.path.dirname(self._prepare(real)), exist_ok=True)
        for path in missing:
            own = self._folder + path
            # The main trainer may have removed it meanwhile.
            with contextlib.suppress(FileNotFoundError):
                # Another program may be reading its own copy.
                if self._running.has_unchanged(path):
                    os.remove(own)
                if path in opened:
                    os.makedirs(own, exist_ok=True)
                elif not may_link and (os.path.isfile(path) or os.path.islink(path)):
                    shutil.copy2(path, own, follow_symlinks=False)
                else:
                    os.symlink(BORROWED + path[1:], own)
                program.lent[path] = version_of(own)
        return True

    def _take_back(self, program: Program) -> None:
        """Keeps only a program's changes, so that the script goes on to see the main trainer's."""
        if program not in self._running.all:
            return
        self._running.all.remove(program)
        for real, version in reversed(program.lent.items()):
            own = self._folder + real
            if not os.path.lexists(own):
                self._hide(real)
            elif _is_folder(own):
                self._names.update(os.listdir(own))
            elif version_of(own) == version and not self._running.has_lent(real):
                os.remove(own)
        # A program such as `gzip` writes beside the file that it is given, and `mkdir -p` above it.
        for folder in {
            os.path.dirname(real) for real in program.named if self.is_trial and _is_folder(self._folder + os.path.dirname(real))
        }:
            self._names.update(
                os.listdir(self._folder + folder), [name for name in folder.split(os.sep) if name and not os.path.exists(folder)]
            )
            self._outside.add_private(self._folder + folder)

    def _counts(self, real: str, flags: int) -> bool:
        if not self._outside.counts(real):
            return False
        with contextlib.suppress(OSError):
            status = os.stat(real)
            limit = _MAX_UPDATED_BYTES if flags & os.O_CREAT else _MAX_COPIED_BYTES
            is_data = flags & os.O_RDWR and not flags & (os.O_TRUNC | os.O_APPEND) and status.st_size > limit
            return stat.S_ISREG(status.st_mode) and (self.is_trial or not is_data)
        # A place that cannot be written fails as it would for the main trainer.
        parent = self._find(os.path.dirname(real))
        return os.access(parent, os.W_OK) or not os.path.exists(parent)

    def _resolve(self, path: str, follows: bool) -> str:
        """Returns the real path. `os.path.realpath` would miss the links that only the overlay has."""
        absolute = self.shown(path if os.path.isabs(path) else os.path.join(os.getcwd(), path))
        pending = [name for name in reversed(absolute.split(os.sep)) if name not in ("", os.curdir)]
        real, links = os.sep, 0
        while pending:
            name = pending.pop()
            real = os.path.dirname(real) if name == os.pardir else os.path.join(real, name)
            may_be_link = (pending or follows) and links < _MAX_LINKS and not real.startswith(_OF_KERNEL)
            target = self._target_of(real) if may_be_link else None
            # A borrowed link stands for a file in the private folder, which borrowed.py copies.
            if target is not None and not target.startswith(BORROWED):
                links += 1
                real = os.sep if os.path.isabs(target) else os.path.dirname(real)
                pending += [name for name in reversed(self.shown(target).split(os.sep)) if name not in ("", os.curdir)]
        return real

    def _target_of(self, real: str) -> str | None:
        try:
            return _readlink(self._find(real) if os.path.basename(real) in self._names else real)
        except OSError:
            return None

    def _find(self, real: str) -> str:
        """Returns where the script's version of a path is, or would be. A folder that is in both places is the real one."""
        own = self._folder + real
        if self._is_hidden(real):
            return own
        if os.path.lexists(own) and not self._running.has_unchanged(real):
            return real if os.path.isdir(real) and os.path.isdir(own) and not os.path.islink(own) else own
        return real

    def _is_hidden(self, real: str) -> bool:
        path = real
        while self._removed and path != os.sep:
            if path in self._removed and _changed_at(real) <= self._removed[path]:
                return True
            path = os.path.dirname(path)
        return False

    def _is_of_job(self, real: str, tolerance: float = 0) -> bool:
        return _changed_at(real) >= self._since - tolerance

    def _prepare(self, real: str) -> str:
        """Returns the private place of a path. Its folder exists if the script's does."""
        own = self._folder + real
        if os.path.isdir(self._find(os.path.dirname(real))):
            os.makedirs(os.path.dirname(own), exist_ok=True)
        self._names.add(os.path.basename(real))
        if self.is_trial:
            self._outside.add_private(own)
        return own

    def _hide(self, real: str) -> None:
        _remove(self._folder + real)
        self._copies.pop(real, None)
        self._names.add(os.path.basename(real))
        if os.path.lexists(real):
            self._removed[real] = math.inf if self._is_starting or self.is_trial else time.time()

    def _copy_up(self, real: str) -> None:
        found, own = self._find(real), self._prepare(real)
        if os.path.isdir(found) and not os.path.islink(found):
            os.makedirs(own, exist_ok=True)
            for entry in self._entries(real):
                self._copy_up(os.path.join(real, entry.name))
        elif found == real:
            shutil.copy2(real, own, follow_symlinks=False)

    def _entries(self, real: str) -> list[os.DirEntry[str]]:
        own = self._folder + real
        entries = {entry.name: entry for entry in os.scandir(own)} if os.path.isdir(own) or self._is_hidden(real) else {}
        for entry in os.scandir(real) if os.path.isdir(real) else []:
            if self._find(entry.path) == entry.path:
                entries[entry.name] = entry
        return list(entries.values())

    def _changes(self, folder: str = "") -> list[tuple[str, str]]:
        """Returns the private and the real path of each changed file, and of each outermost new folder."""
        changes = []
        for entry in list(os.scandir(self._folder + folder)) if os.path.isdir(self._folder + folder) else []:
            real = self.shown(entry.path)
            if self._running.has_unchanged(real):
                continue
            changes += self._changes(real) if entry.is_dir(follow_symlinks=False) and os.path.isdir(real) else [(entry.path, real)]
        return changes

    def _move_out(self, changes: list[tuple[str, str]]) -> None:
        if not changes:
            return
        self.flush()
        moved = tuple(os.path.join(real, "") for _, real in changes)
        with self._leaving_databases([real for real in self._databases if os.path.join(real, "").startswith(moved)], commits=True):
            descriptors = [(descriptor, real) for descriptor, real in self._descriptors() if os.path.join(real, "").startswith(moved)]
            # A database takes its log with it as it closes.
            for own, real in (change for change in changes if os.path.lexists(change[0])):
                self._outside.add(real)
                os.makedirs(os.path.dirname(real), exist_ok=True)
                _move(own, real)
                self._removed.pop(real, None)
            for descriptor, real in descriptors:
                _reopen(descriptor, real, at_end=False)

    def _continue(self, descriptor: int, real: str) -> bool:
        """Lets an open file go on in the job's version. Returns False if the script may be updating it in place."""
        import fcntl

        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
        # The script has removed the file, as it does with a temporary one.
        if not os.path.exists(real):
            return True
        is_copy = _is_unchanged_copy(f"/proc/self/fd/{descriptor}", real)
        if flags & os.O_RDWR and not flags & os.O_APPEND and os.path.getsize(real) > 0 and not is_copy:
            return False
        self._outside.add(real)
        _reopen(descriptor, real, at_end=bool(flags & (os.O_WRONLY | os.O_APPEND)))
        return True

    def _descriptors(self) -> Iterator[tuple[int, str]]:
        for name in os.listdir("/proc/self/fd"):
            with contextlib.suppress(FileNotFoundError):
                target = os.readlink(f"/proc/self/fd/{name}")
                if target.startswith(self._folder + os.sep) and stat.S_ISREG(os.fstat(int(name)).st_mode):
                    yield int(name), self.shown(target).removesuffix(" (deleted)")


def _changed_at(path: str) -> float:
    try:
        return os.lstat(path).st_ctime
    except OSError:
        return -math.inf


def _is_folder(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _is_unchanged_copy(own: str, real: str) -> bool:
    with contextlib.suppress(OSError):
        copy, original = os.stat(own), os.stat(real)
        return (copy.st_size, copy.st_mtime_ns) == (original.st_size, original.st_mtime_ns)
    return False


def _is_header(own: str, real: str) -> bool:
    """Whether the script has only written the start of a text again."""
    if os.path.getsize(own) > PREPARED_BYTES:
        return False
    with open(own, "rb") as new, open(real, "rb") as old:
        header = new.read()
        return b"\0" not in header and old.read(len(header)) == header


def _set_aside(path: str) -> None:
    """Gives a resumed run's file another name, with the journals that it has if it is a database."""
    if not os.path.lexists(path):
        return
    aside = f"{path}.before-resume"
    while os.path.lexists(aside):
        aside += "~"
    for suffix in _DATABASE_SUFFIXES:
        if os.path.lexists(path + suffix):
            os.rename(path + suffix, aside + suffix)
    logger.warning(f"the script has begun {path} anew, so the earlier one is now {aside}")


def _size_of(path: str) -> int:
    inner = (os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names)
    return sum(os.lstat(file).st_size for file in [path, *inner] if not os.path.isdir(file))


def _remove(path: str) -> None:
    if os.path.isdir(path) and not os.path.islink(path):
        shutil.rmtree(path)
    elif os.path.lexists(path):
        os.remove(path)


def _move(source: str, target: str) -> None:
    """Works like `os.replace`, also across file systems. Nobody sees a part of the copy under its name."""
    try:
        return os.replace(source, target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
    temporary = os.path.join(os.path.dirname(target), f".gradmesh-{os.urandom(8).hex()}.part")
    shutil.move(source, temporary)
    os.replace(temporary, target)


def _reopen(descriptor: int, path: str, at_end: bool) -> None:
    import fcntl

    other = os.open(path, fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND))
    os.lseek(other, *((0, os.SEEK_END) if at_end else (os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)))
    os.dup2(other, descriptor, inheritable=os.get_inheritable(descriptor))
    os.close(other)
