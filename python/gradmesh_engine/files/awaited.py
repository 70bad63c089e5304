"""Makes a script wait for a file that another trainer has saved, if that is still on its way. See files/working/awaited-files.ts."""

import contextlib
import hashlib
import json
import os
import time

_POLL_SECONDS = 0.02


class AwaitedFiles:
    """The files that have not arrived in a job's private folder."""

    def __init__(self, private_folder: str) -> None:
        self._awaited = os.path.join(private_folder, "awaited")
        self._markers = os.path.join(private_folder, "markers")

    def wait_for(self, path: str) -> None:
        # This is all that an ordinary read costs.
        if not self._names():
            return
        real = os.path.realpath(path)
        folder, name = os.path.split(real)
        if folder != self._markers:
            name = hashlib.sha256(os.fsencode(real)).hexdigest()
        _wait_until_gone(os.path.join(self._awaited, name))

    def wait_for_all(self, folders: tuple[str, ...]) -> None:
        """Waits for the files in these folders. Those in another trainer's `output_dir` may never come."""
        for name in self._names():
            path = os.path.join(self._awaited, name)
            with contextlib.suppress(FileNotFoundError), open(path, "rb") as description:
                if json.load(description)["file"].startswith(folders):
                    _wait_until_gone(path)

    def _names(self) -> list[str]:
        if not os.access(self._awaited, os.F_OK):
            return []
        return [name for name in os.listdir(self._awaited) if not name.endswith(".part")]


def _wait_until_gone(path: str) -> None:
    while os.path.exists(path):
        time.sleep(_POLL_SECONDS)
