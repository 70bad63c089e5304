"""Lets the trainers of one machine, each of which has a private folder, prepare their data only once."""

from __future__ import annotations

import contextlib
import glob
import os
from collections.abc import Iterator
from pathlib import Path

from .audit import own_work
from .borrowed import take_over
from .copies import note_shared
from .journal import Journal

# This file in a private folder lists what its script has prepared.
_PREPARED = "prepared"


def private_folders(own: str) -> list[str]:
    """Returns the job's private folders on this machine, in a fixed order. files/projects/places.ts makes the links."""
    if not os.path.islink(f"{own}.holder"):
        return [own]
    job = os.path.dirname(os.readlink(f"{own}.holder"))
    return sorted(map(os.path.realpath, glob.glob(os.path.join(glob.escape(job), ".*", "place"))))


def first_copy(own: str, path: str) -> str:
    """Returns the path of the same file in the first private folder that has it."""
    if not path.startswith(own + os.sep):
        return path
    for folder in private_folders(own):
        other = folder + path.removeprefix(own)
        with contextlib.suppress(OSError):
            ours, theirs = os.stat(path), os.stat(other)
            if (ours.st_size, ours.st_mtime_ns) == (theirs.st_size, theirs.st_mtime_ns):
                return other
    return path


@contextlib.contextmanager
def sharing_new_files(journal: Journal) -> Iterator[None]:
    """Links the files that the other trainers have made in such a block, and lists those of this block for them."""
    for folder in private_folders(journal.folder):
        if folder != journal.folder:
            _link_prepared(folder, journal)
    with own_work():
        before = set(_files_in(journal.root))
    yield
    with own_work():
        made = set(_files_in(journal.root)) - before
    with open(os.path.join(journal.folder, _PREPARED), "ab") as listing:
        listing.writelines(os.fsencode(path.removeprefix(journal.folder) + "\0") for path in made)


def _link_prepared(folder: str, journal: Journal) -> None:
    listing = Path(folder, _PREPARED)
    if not listing.exists():
        return
    for name in os.fsdecode(listing.read_bytes()).split("\0")[:-1]:
        source, target = folder + name, journal.folder + name
        if os.path.lexists(target) or not os.path.exists(source):
            continue
        with own_work():
            take_over(target, "name", journal)
        os.makedirs(os.path.dirname(target), exist_ok=True)
        # Without hard links, this script prepares the file itself.
        with contextlib.suppress(OSError):
            note_shared(os.stat(source), journal)
            os.link(source, target)


def _files_in(folder: str) -> Iterator[str]:
    with contextlib.suppress(OSError):
        for entry in list(os.scandir(folder)):
            if entry.is_file(follow_symlinks=False):
                yield entry.path
            elif entry.is_dir(follow_symlinks=False) and entry.name != "__pycache__":
                yield from _files_in(entry.path)
