"""Copies a file that a script is about to write, because the user, another trainer or a snapshot needs its present bytes."""

from __future__ import annotations

import contextlib
import errno
import glob
import os
import uuid
from collections.abc import Iterator

from .handles import Handles
from .journal import Journal

# This file in a job's folder lists the inodes that several trainers share. files/snapshots/siblings.ts also appends to it.
_SHARED_INODES = ".shared-inodes"
_PENDING_SUFFIX = ".part"
# For each such list: how many of its bytes have been read, and the lines in those.
_lists: dict[str, tuple[int, set[bytes]]] = {}


def before_write(path: str, journal: Journal, keeps_content: bool) -> None:
    """Ends the hard links that gradmesh has made to a file. Those that the script has made stay."""
    if not os.path.isfile(path) or (status := os.stat(path)).st_nlink == 1:
        return
    if _is_shared(status, journal):
        replace_with_copy(path, journal, keeps_content)
        return
    for linked in glob.glob(os.path.join(glob.escape(journal.job_folder), "snapshots", "*.object*")):
        if _has_inode(linked, status):
            _detach_object(linked, path, journal)


def note_shared(status: os.stat_result, journal: Journal) -> None:
    with open(os.path.join(journal.job_folder, _SHARED_INODES), "ab", buffering=0) as listing:
        listing.write(_key_of(status) + b"\n")


def _is_shared(status: os.stat_result, journal: Journal) -> bool:
    """Whether another trainer of this machine has, or has had, a hard link to a file."""
    path = os.path.join(journal.job_folder, _SHARED_INODES)
    position, keys = _lists.get(path, (0, set()))
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as listing:
        listing.seek(position)
        added = listing.read()
        keys.update(added.splitlines())
        _lists[path] = (position + added.rfind(b"\n") + 1, keys)
    return _key_of(status) in keys


def replace_with_copy(path: str, journal: Journal, keeps_content: bool, is_given: bool = False) -> None:
    """Gives the script its own copy of a file that it shares, and moves its descriptors and memory maps there."""
    handles = Handles(path)
    temporary = os.path.join(journal.folder, uuid.uuid4().hex)
    copy_file(path, temporary, with_content=keeps_content or bool(handles))
    if is_given:
        # This node may only be allowed to read the original.
        os.chmod(temporary, os.stat(temporary).st_mode | 0o200)
        journal.add_given(path, os.stat(temporary))
    with keeping_folder_time(path):
        os.rename(temporary, path)
    handles.move_to(path)
    if handles.are_in_children():
        journal.add("stale", path)


@contextlib.contextmanager
def keeping_folder_time(path: str) -> Iterator[None]:
    """Returns a block that may replace a path without making its folder look newer."""
    status = os.stat(os.path.dirname(path))
    yield
    os.utime(os.path.dirname(path), ns=(status.st_atime_ns, status.st_mtime_ns))


def copy_file(original: str, copy: str, with_content: bool = True) -> None:
    """Keeps the permissions, the times and the holes."""
    status = os.stat(original)
    with open(os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as target:
        try:
            if with_content:
                with open(original, "rb") as source:
                    _copy_data(source.fileno(), target.fileno())
        except OSError:
            os.remove(copy)
            raise
    os.chmod(copy, status.st_mode & 0o777)
    os.utime(copy, ns=(status.st_atime_ns, status.st_mtime_ns))


def _copy_data(source: int, target: int) -> None:
    size, position = os.fstat(source).st_size, 0
    while position < size:
        try:
            position = os.lseek(source, position, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            break
        os.lseek(target, position, os.SEEK_SET)
        position += os.sendfile(target, source, position, os.lseek(source, position, os.SEEK_HOLE) - position)
    os.ftruncate(target, size)


def _detach_object(linked: str, path: str, journal: Journal) -> None:
    """Does what `commitObjects` in files/snapshots/objects.ts has not finished yet."""
    temporary = os.path.join(journal.folder, uuid.uuid4().hex)
    try:
        disk = os.statvfs(journal.folder)
        if disk.f_blocks > 0 and disk.f_bavail * disk.f_frsize <= 512 * os.stat(path).st_blocks:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
        copy_file(path, temporary)
    except OSError:
        # Without room for a copy, the job gives up this snapshot, and the next one saves the file again.
        if linked.endswith(_PENDING_SUFFIX) and _has_inode(linked, os.stat(path)):
            os.remove(linked)
        if _has_inode(linked, os.stat(path)):
            raise
        return
    if _has_inode(linked, os.stat(path)):
        os.rename(temporary, linked)
    else:
        os.remove(temporary)


def _has_inode(path: str, status: os.stat_result) -> bool:
    with contextlib.suppress(FileNotFoundError):
        return os.path.samestat(os.stat(path), status)
    return False


def _key_of(status: os.stat_result) -> bytes:
    """The time tells a file from an earlier one with the same inode number."""
    return f"{status.st_ino}-{status.st_mtime_ns}".encode()
