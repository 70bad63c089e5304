"""Notes the environment variables that a script reads. cli/shell-variables.ts compares them with those of the user's shell."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import threading
from types import FrameType

from ..compat.environ import report_variable_reads
from ..user_code import caller_of
from .journal import Journal

# This name says that some code has listed all variables, so that it may have missed any.
_ALL = "*"
_UNSET = -1
_NAME = re.compile(r"[A-Za-z_]\w{0,127}", re.ASCII)


class VariableReads:
    """Adds each variable that the user's code reads, itself or through a library, to the journal. A value is only noted as a digest."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._given = dict(os.environ)
        # The names that need no further record.
        self._settled: set[str] = set()
        # The names whose value some code has read before the script could change it.
        self._read: set[str] = set()
        self._thread = threading.local()

    def install(self) -> None:
        report_variable_reads(self._note)

    def _note(self, name: str | None, caller: FrameType | None) -> None:
        if name in self._settled or getattr(self._thread, "is_busy", False):
            return
        self._thread.is_busy = True
        try:
            # A full disk must not fail a script that only reads a variable.
            with contextlib.suppress(OSError):
                if name is None:
                    self._note_listing(caller)
                else:
                    self._note_read(name, caller)
        finally:
            self._thread.is_busy = False

    def _note_read(self, name: str, caller: FrameType | None) -> None:
        is_scripts_own = name not in self._read and os.environ.get(name) != self._given.get(name)
        if is_scripts_own or not _NAME.fullmatch(name):
            self._settled.add(name)
            return
        self._read.add(name)
        reader = caller_of(caller)
        if reader == "user":
            self._settled.add(name)
            self._journal.add("variables", name, self._digest_of(name))
        elif reader == "library" and not self._journal.has("indirectVariables", name):
            self._journal.add("indirectVariables", name, self._digest_of(name))

    def _note_listing(self, caller: FrameType | None) -> None:
        reader = caller_of(caller)
        if reader is None:
            return
        if not self._journal.has("indirectVariables", _ALL):
            self._journal.add_all("indirectVariables", {name: self._digest_of(name) for name in self._given if _NAME.fullmatch(name)})
            self._journal.add("indirectVariables", _ALL, _UNSET)
        if reader == "user":
            # A copy reads every value, which does not say that the script uses it.
            self._settled.update(os.environ)

    def _digest_of(self, name: str) -> int:
        """Returns 16 bits, which tell two values apart but cannot confirm the guess of a secret."""
        if name not in self._given:
            return _UNSET
        return int.from_bytes(hashlib.sha256(os.fsencode(f"{name}={self._given[name]}")).digest()[:2], "big")
