"""Lets the processes of one machine take turns."""

from __future__ import annotations

import contextlib
import os
import tempfile
import zlib
from collections.abc import Iterator

# The processes that hold the lock. A fork inherits this, and must not wait for its parent.
_holders: list[int] = []


@contextlib.contextmanager
def machine_lock(name: str) -> Iterator[None]:
    """Waits until no other process of this user is in a block of the same name. A process that dies leaves its block."""
    # Windows lacks this module, and runs scripts only under plain Python.
    import fcntl

    if _holders:
        yield
        return
    descriptor = _open_file()
    _holders.append(os.getpid())
    try:
        # Each name locks one byte of the same empty file.
        fcntl.lockf(descriptor, fcntl.LOCK_EX, 1, zlib.crc32(os.fsencode(name)))
        yield
    finally:
        _holders.pop()
        os.close(descriptor)


def _open_file() -> int:
    """A job's own temporary folder is shared by the trainers of only one node, so it is the second choice."""
    name = f"gradmesh-{os.getuid()}.lock"
    flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW
    with contextlib.suppress(OSError):
        descriptor = os.open(os.path.join("/tmp", name), flags, 0o600)
        if os.fstat(descriptor).st_uid == os.getuid():
            return descriptor
        os.close(descriptor)
    return os.open(os.path.join(tempfile.gettempdir(), name), flags, 0o600)
