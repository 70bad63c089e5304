"""What `breakpoint()` calls in a job's code, which has no terminal of its own. cli/debugger.ts is the other side.

This folder is on the code's PYTHONPATH, so it has no other module. Each message to the command is a line of JSON: text to show, or null to
ask for a line of input.
"""

import functools
import io
import json
import os
import pdb
import socket
import sys
from typing import IO, cast

_SOCKET_VARIABLE = "GRADMESH_DEBUGGER"


class _Terminal(io.TextIOBase):
    """The terminal of the command that runs the job."""

    def __init__(self, connection: IO[bytes]) -> None:
        self._connection = connection

    def write(self, text: str) -> int:
        self._send(text)
        return len(text)

    def readline(self, size: int = -1, /) -> str:  # type: ignore[override]
        self._send(None)
        return self._connection.readline().decode()

    def _send(self, message: str | None) -> None:
        self._connection.write(json.dumps(message).encode() + b"\n")
        self._connection.flush()


@functools.cache
def _connect(_pid: int) -> _Terminal | None:
    """Returns None unless the command lends its terminal. A forked process needs a connection of its own."""
    if _SOCKET_VARIABLE not in os.environ:
        return None
    with socket.socket(socket.AF_UNIX) as endpoint:
        endpoint.connect(os.environ[_SOCKET_VARIABLE])
        connection = cast(IO[bytes], endpoint.makefile("rwb"))
    return _Terminal(connection) if connection.readline() else None


@functools.cache
def _report_skipped(file: str, line: int) -> None:
    advice = "pass --embedded with --trainers 1, or to mesh run with --nproc-per-node 1"
    print(f"breakpoint() at {os.path.basename(file)}:{line} is skipped, because it needs one local trainer; {advice}", file=sys.stderr)


def pause(*, header: str | None = None) -> None:
    """Enters pdb in the caller's frame."""
    frame = sys._getframe(1)
    terminal = cast(IO[str] | None, _connect(os.getpid()))
    if terminal is None:
        _report_skipped(frame.f_code.co_filename, frame.f_lineno)
        return
    debugger = pdb.Pdb(stdin=terminal, stdout=terminal, nosigint=True)
    if header is not None:
        debugger.message(header)
    debugger.set_trace(frame)
