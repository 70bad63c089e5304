"""Keeps a script from writing through the links to files that have not travelled. files/projects/borrowing.ts makes them."""

from __future__ import annotations

import contextlib
import os
import uuid
from typing import Literal

from .copies import before_write, keeping_folder_time, replace_with_copy
from .journal import Journal

# What a write does to the last part of its path: it only needs the `name`, it makes a `folder`, it `replaces` the content,
# it `changes` some of that, or it `moves` the content to another name.
Effect = Literal["name", "folder", "replaces", "changes", "moves"]

# The target of a borrowed link begins with this.
BORROWED = "/./"
# The kernel follows no more links than this either.
_MAX_LINKS = 40
# `os.walk` and `Path.rglob` skip a link to a subfolder, so subfolders are real up to this size.
_MAX_NESTED_ENTRIES = 100_000
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2


def take_over(path: str, effect: Effect, journal: Journal, links: int = 0) -> None:
    """Replaces the borrowed links on the way to an absolute path with folders and files of the job's own."""
    current = os.sep
    names = path.split(os.sep)[1:]
    for index, name in enumerate(names):
        current = os.path.normpath(os.path.join(current, name))
        rest = names[index + 1 :]
        target = _target_of(current)
        is_last = not rest
        if target is None:
            if is_last and effect in ("replaces", "changes") and current.startswith(journal.root):
                before_write(current, journal, keeps_content=effect == "changes")
            continue
        if (rest or effect == "folder") and not os.path.exists(current) and current in journal.paths("given"):
            # The user's link leads to a folder that only the user's machine has. Another process may be replacing it too.
            with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                os.remove(current)
            os.makedirs(current, exist_ok=True)
            continue
        if links == _MAX_LINKS or (is_last and effect in ("name", "folder")):
            continue
        if not target.startswith(BORROWED):
            return take_over(os.path.join(os.path.dirname(current), target, *rest), effect, journal, links + 1)
        if not rest or os.path.isdir(current):
            _replace(current, target, effect, journal)


def before_moving(given: str, journal: Journal, keeps_content: bool) -> None:
    """Makes a path that the script is about to rename or remove the file or folder that it takes it for."""
    path = os.path.abspath(given)
    target = _target_of(path)
    path = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
    if target is not None and not os.path.isabs(target) and path in journal.paths("aliases") and os.path.exists(path):
        real = os.path.realpath(path)
        journal.add("moved", real)
        os.remove(path)
        os.rename(real, path)
    if not keeps_content:
        return
    # The originals of borrowed files leave the project with their old names.
    for parent, folders, files in [] if os.path.islink(path) else os.walk(path):
        for link in (os.path.join(parent, name) for name in folders + files):
            target = _target_of(link) or ""
            if target.startswith(BORROWED) and not os.path.normpath(target).startswith(journal.folder):
                _replace(link, target, "changes", journal)


def _replace(link: str, target: str, effect: Effect, journal: Journal) -> None:
    # Windows lacks this module, and imports this file when a script runs under plain `python`.
    import fcntl

    with open(os.path.join(journal.folder, "borrowed.lock"), "w") as lock:
        # Another trainer may be about to do the same.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if _target_of(link) != target:
            return
        if os.path.isdir(link):
            temporary = os.path.join(journal.folder, uuid.uuid4().hex)
            expand(target, temporary, link, journal)
            with keeping_folder_time(link):
                _swap(temporary, link)
        elif not os.path.exists(link):
            os.remove(link)
        elif os.path.isfile(link):
            replace_with_copy(link, journal, keeps_content=effect != "replaces", is_given=True)
            journal.add_base(link, os.stat(link))


def expand(original: str, folder: str, final_path: str, journal: Journal, is_counted: bool = False) -> None:
    """Makes a folder with a link for each file of the original."""
    status = os.stat(original)
    os.mkdir(folder)
    os.chmod(folder, status.st_mode & 0o777 | 0o700)
    journal.add("modes", final_path, os.stat(folder).st_mode & 0o777)
    journal.add("given", final_path)
    if not os.access(original, os.R_OK):
        return
    links = {}
    for entry in list(os.scandir(original)):
        inner = os.path.join(folder, entry.name)
        is_folder = entry.is_dir(follow_symlinks=False)
        if is_folder and (is_counted or _is_small(entry.path)):
            expand(entry.path, inner, os.path.join(final_path, entry.name), journal, is_counted=True)
            continue
        os.symlink(entry.path, inner)
        links[os.path.join(final_path, entry.name)] = 0 if entry.is_symlink() else entry.stat().st_mtime_ns / 1e6
        if is_folder:
            journal.add("unexpanded", os.path.join(final_path, entry.name))
    journal.add_all("borrowed", links)
    os.utime(folder, ns=(status.st_atime_ns, status.st_mtime_ns))


def _is_small(folder: str) -> bool:
    count = 0
    for _, folders, files in os.walk(folder):
        count += len(folders) + len(files)
        if count > _MAX_NESTED_ENTRIES:
            return False
    return True


def _swap(folder: str, link: str) -> None:
    """Puts a folder in the place of a link. A loader's workers may be reading there, so the path should never be absent."""
    import ctypes

    rename = getattr(ctypes.CDLL(None), "renameat2", None)
    if rename is not None and rename(_AT_FDCWD, os.fsencode(folder), _AT_FDCWD, os.fsencode(link), _RENAME_EXCHANGE) == 0:
        os.remove(folder)
        return
    # Network file systems cannot exchange two names.
    os.remove(link)
    os.rename(folder, link)


def _target_of(path: str) -> str | None:
    with contextlib.suppress(OSError):
        return os.readlink(path)
    return None
