"""Lets a thread, and the programs that it starts, change files only in some places. See landlock(7)."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import struct
import sys
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Any

# These system calls have the same numbers on all architectures.
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_GET_VERSION = _PATH_BENEATH = 1
_PR_SET_NO_NEW_PRIVS = 38
_WRITE_FILE, _TRUNCATE = 1 << 1, 1 << 14
# The rights to remove, make and move a folder's entries.
_OF_FOLDERS = sum(1 << bit for bit in range(4, 14))


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _call(number: int, *arguments: int | bytes | None) -> int:
    result = int(_libc().syscall(*(ctypes.c_long(value) if isinstance(value, int) else value for value in (number, *arguments))))
    if result < 0:
        raise OSError(ctypes.get_errno(), f"Landlock: {os.strerror(ctypes.get_errno())}")
    return result


@functools.cache
def _version() -> int:
    try:
        return _call(_CREATE_RULESET, None, 0, _GET_VERSION) if sys.platform == "linux" else 0
    except OSError:
        return 0


def can_confine() -> bool:
    """The first version, before Linux 5.19, forbids every move to another folder."""
    return _version() >= 2


def confine(places: Iterable[str]) -> None:
    """Restricts the calling thread for good, to those of some files and folders that exist."""
    of_files = _WRITE_FILE | (_TRUNCATE if _version() >= 3 else 0)
    with contextlib.ExitStack() as descriptors:
        ruleset = _call(_CREATE_RULESET, struct.pack("=Q", of_files | _OF_FOLDERS), 8, 0)
        descriptors.callback(os.close, ruleset)
        for place in filter(os.path.exists, places):
            descriptor = os.open(place, os.O_PATH)
            descriptors.callback(os.close, descriptor)
            rights = of_files | (_OF_FOLDERS if os.path.isdir(place) else 0)
            _call(_ADD_RULE, ruleset, _PATH_BENEATH, struct.pack("=Qi", rights, descriptor), 0)
        _libc().prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        _call(_RESTRICT_SELF, ruleset, 0)


def in_new_thread(*actions: Callable[[], Any]) -> Any:
    """Returns the result of the last action. The first may confine the thread."""
    result: Future[Any] = Future()

    def run() -> None:
        try:
            result.set_result([action() for action in actions][-1])
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return result.result()
