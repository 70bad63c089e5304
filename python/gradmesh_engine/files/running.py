"""Follows the programs that a script has started in an overlay, which may still be running when that closes."""

from __future__ import annotations

import atexit
import contextlib
import glob
import os
import shutil
import stat
from dataclasses import dataclass, field
from typing import BinaryIO


@dataclass(eq=False)
class Program:
    # The real paths for which its command has got private ones.
    named: list[str] = field(default_factory=list)
    # The real paths that have been copied for it, each with the size and the time of the copy.
    lent: dict[str, tuple[int, int] | None] = field(default_factory=dict)


class RunningPrograms:
    def __init__(self, folder: str) -> None:
        self._folder = folder
        self.all: list[Program] = []
        # The private files to which programs go on writing, each with its real path.
        self._streams: list[tuple[BinaryIO, str]] = []

    def has_lent(self, real: str) -> bool:
        return any(real in program.lent for program in self.all)

    def has_unchanged(self, real: str) -> bool:
        """Whether the private file is only a program's copy."""
        versions = [program.lent[real] for program in self.all if real in program.lent]
        return bool(versions) and not os.path.isdir(self._folder + real) and version_of(self._folder + real) in versions

    def forget(self, real: str) -> None:
        for program in self.all:
            program.lent.pop(real, None)

    def release(self) -> None:
        """Leads the programs to the real places. Call it when the private folder is gone."""
        if not self.all:
            return
        named = {real for program in self.all for real in program.named}
        for real in named:
            if not real.startswith(tuple(other + os.sep for other in named)):
                os.makedirs(os.path.dirname(self._folder + real), exist_ok=True)
                os.symlink(real, self._folder + real)
        self.all = []
        for link in glob.glob("/proc/[0-9]*/fd/*"):
            # The process may have ended, or be another user's.
            with contextlib.suppress(OSError):
                self._follow(link)
        atexit.register(self.forward)

    def forward(self) -> None:
        """Appends what a program such as `tee` has since written to a private file that it has open."""
        for stream, real in self._streams:
            if stream.tell() < os.fstat(stream.fileno()).st_size:
                with open(real, "ab") as target:
                    shutil.copyfileobj(stream, target)

    def _follow(self, link: str) -> None:
        target = os.readlink(link)
        if not (target.startswith(self._folder + os.sep) and os.lstat(link).st_mode & stat.S_IWUSR and os.path.isfile(link)):
            return
        real = target.removeprefix(self._folder).removesuffix(" (deleted)")
        if os.path.isfile(real) and not any(os.path.samestat(os.stat(link), os.fstat(stream.fileno())) for stream, _ in self._streams):
            self._streams.append((open(link, "rb"), real))  # noqa: SIM115
            self._streams[-1][0].seek(0, os.SEEK_END)


def version_of(path: str) -> tuple[int, int] | None:
    try:
        status = os.lstat(path)
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns
