"""Records which call of a script has made which file or folder. files/working/aliases.ts compares that between trainers."""

from __future__ import annotations

import os
import sys
import traceback
import zlib

# A call that makes more paths unpacks data, and does not name a run.
_MAX_PATHS_OF_CALL = 16
_MAX_RECORDED = 20_000


class MadePaths:
    """The paths in the project that a script has made, or has tried to make, outside its steps."""

    def __init__(self, project: str) -> None:
        self._project = os.path.join(project, "")
        self._paths: dict[str, list[str]] = {}
        self._recorded = 0
        # The stage that the script is preparing, or None while it trains.
        self.stage: int | None = 1

    def add(self, path: str, is_folder: bool) -> None:
        if self.stage is None or not path.startswith(self._project) or self._recorded == _MAX_RECORDED:
            return
        self._recorded += 1
        own = path.removeprefix(self._project)
        # `os.makedirs` makes only those parents that a machine lacks, so each depth counts as a call of its own.
        call = repr((self.stage, is_folder, own.count(os.sep), self._callers()))
        paths = self._paths.setdefault(f"{zlib.crc32(os.fsencode(call)):x}", [])
        if own not in paths and len(paths) <= _MAX_PATHS_OF_CALL:
            paths.append(own)

    def by_call(self) -> dict[str, list[str]]:
        return {call: paths for call, paths in list(self._paths.items()) if len(paths) <= _MAX_PATHS_OF_CALL}

    def _callers(self) -> list[str]:
        """A library may have another version on each machine, so only its functions count, and not their lines."""
        callers = []
        for frame, line in traceback.walk_stack(sys._getframe()):
            file = frame.f_code.co_filename
            package = str(frame.f_globals.get("__name__")).partition(".")[0]
            if file.startswith(self._project):
                callers.append(f"{file.removeprefix(self._project)}:{line}")
            elif package not in sys.stdlib_module_names and not package.startswith("gradmesh"):
                callers.append(frame.f_code.co_name)
        return callers
