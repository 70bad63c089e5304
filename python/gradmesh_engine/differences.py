"""Stops a job whose result would not be that of plain Python, unless the user has accepted that."""

import zlib
from collections.abc import Callable
from typing import Any

from .errors import UsageError, logger

# training/spec/failure-message.ts has the same words.
_REMEDY = "; to accept another result than plain Python's, pass --accept-differences"
_FINDING = "difference"


class _Differences:
    """A difference is often found in the middle of an update or inside a library, where an error would leave no state to save.

    So it is only noted there, and raised at the next point from which the job can resume.
    """

    def __init__(self) -> None:
        self._agree: Callable[[str, Any], tuple[Any, bool]] = lambda _name, value: (value, True)
        self.stops = False
        self._refusal: str | None = None
        self._pending: str | None = None

    def enter_job(self, agree: Callable[[str, Any], tuple[Any, bool]], stops: bool) -> None:
        """`agree` is that of a `Trainer`. Without this call, the script runs alone, and so has the result of plain Python."""
        self._agree, self.stops = agree, stops

    def report(self, text: str) -> None:
        """`text` names the cause and its remedy. If the job goes on, it is a warning that only the first trainer gives."""
        if self.stops:
            self._pending = self._pending or self._agree(_FINDING, text)[0]
        elif self._agree(f"{_FINDING}_{zlib.crc32(text.encode())}", True)[1]:
            logger.warning(text)

    def stop_now(self, text: str) -> None:
        """Like `report`, for a difference that must not reach a checkpoint."""
        if self.stops:
            raise UsageError(text + _REMEDY)
        self.report(text)

    def refuse(self, text: str) -> UsageError:
        """Returns an error to raise in the script's own code. It is raised again at the next stop, in case the script catches it."""
        self._refusal = self._refusal or text
        return UsageError(text)

    def stop_if_any(self, of_all_trainers: bool = False) -> None:
        """Raises a UsageError for the first difference. Asking for those of the other trainers takes a round trip."""
        if self._refusal is not None:
            raise UsageError(self._refusal)
        if self.stops and of_all_trainers:
            self._pending = self._pending or self._agree(_FINDING, None)[0]
        if self._pending is not None:
            raise UsageError(self._pending + _REMEDY)


differences = _Differences()
report_difference = differences.report
