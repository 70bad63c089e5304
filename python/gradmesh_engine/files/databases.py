"""Keeps a follower's changes to a SQLite database outside the project private. overlay.py chooses the files.

A connection reads the real database for as long as it can, so it sees the main trainer's rows and needs no copy of a data set. Its first
change moves it to a private copy. It moves back when the job's files replace the script's.
"""

from __future__ import annotations

import contextlib
import functools
import re
import sqlite3
import threading
import weakref
from collections.abc import Callable, Iterable
from typing import Any

# These statements change the connection, and not its database.
_SETTING = re.compile(r"\s*(attach\b|detach\b|pragma\s+(?!journal_mode|user_version|application_id)[\w.]+\s*=)", re.IGNORECASE)
_REGISTERING = (
    "create_function",
    "create_aggregate",
    "create_window_function",
    "create_collation",
    "set_authorizer",
    "set_progress_handler",
    "set_trace_callback",
    "enable_load_extension",
    "load_extension",
)
# A connection has no attributes while it moves.
_locks: weakref.WeakKeyDictionary[Connection, threading.RLock] = weakref.WeakKeyDictionary()


class Cursor(sqlite3.Cursor):
    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        return self._run(functools.partial(super().execute, sql, parameters), sql)

    def executemany(self, sql: str, rows: Iterable[Any], /) -> Any:
        # A second attempt needs the first row again.
        return self._run(functools.partial(super().executemany, sql, list(rows) if self._movable.is_guarded else rows))

    def executescript(self, script: str, /) -> Any:
        return self._run(functools.partial(super().executescript, script))

    @property
    def _movable(self) -> Connection:
        assert isinstance(self.connection, Connection)
        return self.connection

    def _run(self, statement: Callable[[], Any], sql: str = "") -> Any:
        connection = self._movable
        with _locks[connection]:
            had_begun = connection.in_transaction
            try:
                result = statement()
            except sqlite3.OperationalError as error:
                if not connection.is_guarded or error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_READONLY:
                    raise
                connection.before_change()
                if had_begun and not connection.in_transaction:
                    super().execute("begin")
                result = statement()
            if _SETTING.match(sql) and "?" not in sql:
                connection.settings.append(("execute", (sql,), {}))
            return result


class Connection(sqlite3.Connection):
    """A connection that can move to another file.

    Attributes:
        real: The real path of its database.
        before_change: Moves it to a private copy.
        settings: The methods that the script has called to configure it, each with its arguments.
    """

    real: str
    before_change: Callable[[], None]

    def __init__(self, database: str, *args: Any, **options: Any) -> None:
        super().__init__(database, *args, **options)
        self._options = options
        _locks[self] = threading.RLock()
        self.settings: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = []
        self.is_guarded = self.is_closed = False

    def cursor(self, factory: Any = sqlite3.Cursor) -> Any:
        return super().cursor(_derived(Cursor, factory))

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, rows: Iterable[Any], /) -> Any:
        return self.cursor().executemany(sql, rows)

    def executescript(self, script: str, /) -> Any:
        return self.cursor().executescript(script)

    def close(self) -> None:
        self.is_closed = True
        super().close()

    def guard(self, is_guarded: bool) -> None:
        """Makes every change fail, so that the connection can move first."""
        with _locks[self]:
            self.is_guarded = is_guarded
            sqlite3.Cursor(self).execute(f"pragma query_only = {int(is_guarded)}")

    def move(self, path: str) -> None:
        """Opens another file. What has not been committed is lost."""
        with _locks[self]:
            kept = {name: getattr(self, name) for name in ("row_factory", "text_factory", "isolation_level")}
            own = dict(vars(self))
            # This closes the earlier file, and clears all attributes.
            sqlite3.Connection.__init__(self, path, **self._options)
            vars(self).update(own)
            self.is_guarded = False
            for name, value in kept.items():
                setattr(self, name, value)
            for name, args, options in self.settings if path != ":memory:" else []:
                getattr(sqlite3.Connection, name)(self, *args, **options)


def _remembered(name: str) -> Callable[..., Any]:
    def call(self: Connection, *args: Any, **options: Any) -> Any:
        result = getattr(sqlite3.Connection, name)(self, *args, **options)
        self.settings.append((name, args, options))
        return result

    return call


for method in _REGISTERING:
    if hasattr(sqlite3.Connection, method):
        setattr(Connection, method, _remembered(method))


@functools.cache
def _derived(ours: type, theirs: Any) -> Any:
    """Returns a class whose own methods reach ours where they would have reached SQLite's."""
    return ours if theirs in ours.__mro__ else type(theirs.__name__, (theirs, ours), {})


def connect(path: str, options: dict[str, Any]) -> Connection:
    """Takes the options of `sqlite3.connect`."""
    factory = _derived(Connection, options.get("factory", sqlite3.Connection))
    # Another thread may move the connection.
    connection: Connection = factory(
        path, **{name: value for name, value in options.items() if name != "factory"} | {"check_same_thread": False}
    )
    return connection


def copy(source: str, target: str) -> None:
    """Copies a database to which another process may be writing."""
    with contextlib.closing(sqlite3.Connection(source)) as original, contextlib.closing(sqlite3.Connection(target)) as own:
        original.backup(own)
