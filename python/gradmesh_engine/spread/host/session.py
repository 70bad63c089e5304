"""Starts and ends the division of calls in the script's process. Nothing here imports PyTorch before the script does."""

from __future__ import annotations

import atexit
import contextlib
import importlib
import os
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from ...compat.writers import after_import
from .ending import Ending, ExitWatch, ending_of
from .link import Link

if TYPE_CHECKING:
    from .divider import Divider

_EXIT_BAD_INPUT = 2

# The latest session of this process.
sessions: list[Session] = []


class Session:
    """
    Args:
        command: Runs `mesh python --link` with the user's flags.
        trainers: The value of `--trainers`.
        write: Gets our lines.
    """

    def __init__(self, command: Sequence[str], trainers: int | None, local_batch_norm: bool, write: Callable[[str], Any]) -> None:
        self._write = write
        self._divider: Divider | None = None
        self.is_closed = False
        self.link = Link(command, self._say)
        sessions[:] = [self]
        atexit.register(self.close, goes_on=False)
        os.register_at_fork(after_in_child=self._forget)

        def divide_calls(_torch: object) -> None:
            if not self.is_closed:
                self._divider = importlib.import_module(f"{__package__}.divider").Divider(self.link, trainers, local_batch_norm)

        after_import("torch", divide_calls)

    def __enter__(self) -> Session:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self.close(ending_of(error))

    def close(self, ending: Ending | None = None, goes_on: bool = True) -> None:
        """Ends the job. Later calls are computed whole, and those whose backward pass is still to come finish here."""
        if not self.is_closed:
            self.is_closed = True
            if self._divider is not None:
                self._divider.close(goes_on)
            self.link.end(ending or Ending("done"))
            if self._divider is not None:
                self._divider.disconnect()

    def __repr__(self) -> str:
        return "<no longer dividing calls>" if self.is_closed else "<dividing the calls of modules among the mesh's devices>"

    def _say(self, line: str) -> None:
        # The script may have closed its standard error.
        with contextlib.suppress(OSError, ValueError):
            self._write(f"mesh: {line}\n")

    def _forget(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self.link.forget()
            if self._divider is not None:
                self._divider.forget()


def start_in_process(command: Sequence[str], trainers: int | None, local_batch_norm: bool) -> Session:
    """Does for a running process what `mesh python` does, in place of any session that it has. Raises `ValueError` for wrong flags."""
    # `mesh python` has loaded this module under another name.
    for name in {__name__, "_gradmesh_engine.spread.host.session"} & sys.modules.keys():
        for earlier in sys.modules[name].sessions:
            earlier.close()
    session = Session(command, trainers, local_batch_norm, lambda line: sys.stderr.write(line))
    if trainers is not None:
        session.link.wait_until(lambda: session.link.is_submitted)
        if session.link.error is not None or session.link.has_ended:
            session.close()
            raise ValueError(session.link.error or "the job could not be submitted")
    return session


def start_for_command(settings: dict[str, Any]) -> None:
    """Runs before the script of `mesh python`. cli/commands/python.ts has made the settings."""
    session = Session(settings["link"], settings.get("trainers"), settings["localBatchNorm"], lambda line: os.write(2, line.encode()))
    watch = ExitWatch()
    atexit.register(lambda: session.close(watch.ending(), goes_on=False))
    if settings.get("trainers") is None:
        return
    try:
        session.link.wait_until(lambda: session.link.is_submitted)
    except KeyboardInterrupt:
        os._exit(130)
    if session.link.error is not None or session.link.has_ended:
        os.write(2, f"error: {session.link.error or 'the job could not be submitted'}\n".encode())
        os._exit(_EXIT_BAD_INPUT)
