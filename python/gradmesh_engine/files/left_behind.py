"""Stops a script that asks for a file of the user's during its training, if no trainer of the job can send that.

files/projects/left-behind.ts describes those files, and judges what a script misses at its start, where it may still download them.
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import shlex
import sys
import traceback

from ..user_code import is_user_file
from .variables import stop_script

# Other calls that examine a path, such as `shutil.copy` and `Path.resolve`, often precede a write that replaces the file.
_QUESTIONS = ("exists", "lexists", "isfile", "is_file")


class LeftBehind:
    """It is empty in a job that has started on the user's machine."""

    def __init__(self, job_folder: str) -> None:
        try:
            with open(os.path.join(job_folder, "model", "left-behind.json"), "rb") as file:
                self._keys = {key for key, described in json.load(file)["paths"].items() if "digest" in described}
        except FileNotFoundError:
            self._keys = set()

    def __bool__(self) -> bool:
        return bool(self._keys)

    def check(self, path: str, is_read: bool) -> None:
        """Gets a missing path of the project, which the script opens to read it or else examines."""
        key = base64.urlsafe_b64encode(hashlib.sha256(os.fsencode(path)).digest())[:12].decode()
        if key in self._keys and (is_read or _is_question_of_user()):
            stop_script(
                f"the script uses {path}, which has not travelled; pass --share {shlex.quote(path)}, "
                "or list it in .meshignore if the script does not need yours"
            )


def _is_question_of_user() -> bool:
    called = ""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if is_user_file(frame.f_code.co_filename) and not frame.f_globals.get("__name__", "").startswith("gradmesh"):
            return called in _QUESTIONS
        called = frame.f_code.co_name
    return False
