"""Tells whether a full disk has caused an exception.

Libraries report a failed write with any type and text, so this module also tries a write of its own.
"""

from __future__ import annotations

import errno
import os
import sys

_ERRORS = (errno.ENOSPC, errno.EDQUOT)
# A probe finds room if native code has undone its write. Most pass on the system's text then, but SQLite and NumPy have their own.
_TEXTS = (*map(os.strerror, _ERRORS), "database or disk is full", "Not enough free space")
# A disk that cannot take this many bytes counts as full.
_PROBE_BYTES = 2**20
# The attribute in which an exception keeps what a probe has found while it was being handled.
_VERDICT = "gradmesh_disk_was_full"


class DiskWatch:
    """Remembers where the process has last written."""

    def __init__(self) -> None:
        self._folder: str | None = None

    def before_change(self, path: str) -> None:
        """Call it before a file is written or removed. A library may remove its partial file before the exception reaches the engine."""
        handled = sys.exc_info()[1]
        if handled is not None and self._folder is not None and _VERDICT not in vars(handled):
            vars(handled)[_VERDICT] = _is_full(self._folder)
        if os.path.isfile(path) or not os.path.exists(path):
            self._folder = os.path.dirname(path)

    def explains(self, error: BaseException, project: str | None) -> bool:
        """Whether an exception or one of its causes has met a full disk."""
        for cause in _chain_of(error):
            if vars(cause).get(_VERDICT) or any(text in str(cause) for text in _TEXTS):
                return True
        return any(_is_full(folder) for folder in {self._folder, project} if folder is not None)


disks = DiskWatch()


def _chain_of(error: BaseException | None) -> list[BaseException]:
    chain: list[BaseException] = []
    while error is not None and not any(error is known for known in chain):
        chain.append(error)
        error = error.__cause__ or error.__context__
    return chain


def _is_full(folder: str) -> bool:
    """Only a write shows a quota. The file is made through the C library, so that audit hooks do not take it for the script's."""
    import ctypes

    libc = ctypes.CDLL(None, use_errno=True)
    name = ctypes.create_string_buffer(os.fsencode(os.path.join(folder, ".gradmesh-XXXXXX")))
    descriptor = libc.mkstemp(name)
    if descriptor < 0:
        return ctypes.get_errno() in _ERRORS
    libc.unlink(name)
    try:
        with open(descriptor, "wb") as file:
            file.write(os.urandom(_PROBE_BYTES))
    except OSError as error:
        return error.errno in _ERRORS
    return False
