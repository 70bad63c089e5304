"""Moves a process's descriptors and memory maps from a file to its copy, so that they show what the script writes to the copy."""

from __future__ import annotations

import contextlib
import glob
import os
from pathlib import Path

_MAP_FIXED = 0x10


class Handles:
    """The descriptors and shared maps that this process has of a file. It is true if there are any."""

    def __init__(self, path: str) -> None:
        # `os.path.realpath` is patched to stay in the private folder.
        descriptor = os.open(path, os.O_PATH)
        self._real, self._status = os.readlink(f"/proc/self/fd/{descriptor}"), os.fstat(descriptor)
        os.close(descriptor)
        self._exist = bool(self._descriptors_of("self") or self._maps_of("self"))

    def __bool__(self) -> bool:
        return self._exist

    def are_in_children(self) -> bool:
        """Whether a child process, such as a loader's worker, has the file open. Nothing can move its handles."""
        for listing in glob.glob("/proc/self/task/*/children"):
            # A thread or a child may have just ended.
            with contextlib.suppress(OSError):
                if any(self._descriptors_of(child) or self._maps_of(child) for child in Path(listing).read_text().split()):
                    return True
        return False

    def move_to(self, copy: str) -> None:
        # Windows lacks this module, and imports this file when a script runs under plain `python`.
        import fcntl

        # Another thread may have closed some while the file was copied.
        for descriptor in self._descriptors_of("self") if self else []:
            moved = os.open(copy, fcntl.fcntl(descriptor, fcntl.F_GETFL))
            os.lseek(moved, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(moved, descriptor, inheritable=os.get_inheritable(descriptor))
            os.close(moved)
        for addresses, permissions, offset in self._maps_of("self") if self else []:
            start, end = (int(address, 16) for address in addresses.split(b"-"))
            _map_at(start, end - start, copy, int(offset, 16), is_writable=b"w" in permissions)

    def _descriptors_of(self, process: str) -> list[int]:
        found = []
        for name in os.listdir(f"/proc/{process}/fd"):
            with contextlib.suppress(OSError):
                if os.path.samestat(os.stat(f"/proc/{process}/fd/{name}"), self._status):
                    found.append(int(name))
        return found

    def _maps_of(self, process: str) -> list[list[bytes]]:
        """A private map need not show later writes, and may hold changes of its own."""
        name, inode = os.fsencode(self._real), str(self._status.st_ino).encode()
        maps = [line.split() for line in Path(f"/proc/{process}/maps").read_bytes().splitlines() if name in line]
        return [fields[:3] for fields in maps if fields[1].endswith(b"s") and fields[4] == inode]


def _map_at(address: int, length: int, path: str, offset: int, is_writable: bool) -> None:
    import ctypes
    import mmap

    call = ctypes.CDLL(None, use_errno=True).mmap
    call.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64]
    call.restype = ctypes.c_void_p
    protection = mmap.PROT_READ | (mmap.PROT_WRITE if is_writable else 0)
    with open(path, "r+b" if is_writable else "rb") as file:
        if call(address, length, protection, mmap.MAP_SHARED | _MAP_FIXED, file.fileno(), offset) != address:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
