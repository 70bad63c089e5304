"""A trainer that restarts runs the top of its script again. If that clears a place outside the project, the job's files there come back."""

import contextlib
import os
import shutil
import tempfile
from pathlib import Path

from .journal import Journal


class DeletedResults:
    """Keeps the files that the script deletes if another process has written them since `since`, which is a time of `time.time()`."""

    def __init__(self, journal: Journal, since: float) -> None:
        self._journal = journal
        self._since = since
        self._own: set[Path] = set()
        self._copies: dict[Path, Path] = {}

    def before_creating(self, path: str) -> None:
        if not os.path.lexists(path):
            self._own.add(Path(path))

    def before_deleting(self, path: str) -> None:
        top = Path(path)
        if not self._own.isdisjoint([top, *top.parents]):
            return
        is_folder = top.is_dir() and not top.is_symlink()
        for file in top.rglob("*") if is_folder else [top]:
            # The main trainer may be deleting its older files.
            with contextlib.suppress(FileNotFoundError):
                if (file.is_symlink() or file.is_file()) and file not in self._own and file.lstat().st_mtime >= self._since:
                    self._keep(file)

    def close(self, restores: bool) -> None:
        """A file that exists again stays as it is."""
        for file, copy in self._copies.items():
            if restores and not os.path.lexists(file):
                file.parent.mkdir(parents=True, exist_ok=True)
                shutil.move(copy, file)
            shutil.rmtree(copy.parent)

    def _keep(self, file: Path) -> None:
        copy = Path(tempfile.mkdtemp(prefix="deleted-", dir=self._journal.folder), file.name)
        try:
            os.link(file, copy, follow_symlinks=False)
        except OSError:
            shutil.copy2(file, copy, follow_symlinks=False)
        self._copies[file] = copy
