"""Turns what a worker has returned or raised into a value or an exception of this process."""

import linecache
import re
import sys
from collections.abc import Iterator
from typing import Any

from .._errors import GradmeshError, InvalidParametersError, error_from
from . import pickling
from .frames import Frame, Header, Parts

# A worker lacks the user's files, so it leaves their lines out of its traceback.
_BARE_FRAME = re.compile(r'^([ |]*)File "(.+)", line (\d+), in .*\n(?!\1  )', re.MULTILINE)


class RemoteTraceback(Exception):
    """The cause of an exception that a worker has raised."""


def outcomes_in(frame: Frame) -> Iterator[tuple[int, Any, Exception | None]]:
    """Yields the index of each input, and its value or its exception."""
    header, values = frame
    for index, parts in zip(header["indices"], values, strict=True):
        if failure := header["failures"].get(str(index)):
            yield index, None, exception_of(failure["error"], failure.get("traceback"), parts)
            continue
        try:
            value = pickling.load(parts)
        except Exception as error:
            yield index, None, _unreadable(error)
        else:
            yield index, value, None


def value_in(frame: Frame) -> Any:
    """Returns the value of a single call, or raises its exception."""
    header, (parts,) = frame
    for failure in header.get("failures", {}).values():
        raise exception_of(failure["error"], failure.get("traceback"), parts)
    try:
        return pickling.load(parts)
    except Exception as error:
        raise _unreadable(error) from None


def exception_of(error: Header, traceback: str | None, parts: Parts) -> Exception:
    """An exception that cannot be unpickled here becomes an ActorError with its text, and so does one that would end this program."""
    if traceback is None:
        return error_from(error)
    try:
        raised = pickling.load(parts)
    except Exception:
        raised = None
    result = raised if isinstance(raised, Exception) and not isinstance(raised, StopIteration) else error_from(error)
    result.__cause__ = RemoteTraceback(_BARE_FRAME.sub(_with_line, traceback).rstrip())
    return result


def _with_line(frame: re.Match[str]) -> str:
    line = linecache.getline(frame[2], int(frame[3])).strip()
    return f"{frame[0]}{frame[1]}  {line}\n" if line else frame[0]


def _unreadable(error: Exception) -> GradmeshError:
    if isinstance(error, ModuleNotFoundError):
        return InvalidParametersError(f"the result needs the module {error.name}; install it for {sys.executable}, or return plain data")
    return InvalidParametersError(f"the result cannot be unpickled here ({error!r}); use the nodes' versions of its packages")
