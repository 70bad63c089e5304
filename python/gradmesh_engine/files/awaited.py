"""Makes a script wait for a file that another trainer has saved, if that is still on its way. See actors/snapshots/awaited-files.ts."""

import hashlib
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
        if not os.access(self._awaited, os.F_OK):
            return
        real = os.path.realpath(path)
        folder, name = os.path.split(real)
        if folder != self._markers:
            name = hashlib.sha256(os.fsencode(real)).hexdigest()
        _wait_until_gone(os.path.join(self._awaited, name))

    def wait_for_all(self) -> None:
        _wait_until_gone(self._awaited)


def _wait_until_gone(path: str) -> None:
    while os.path.exists(path):
        time.sleep(_POLL_SECONDS)
