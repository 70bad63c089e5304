"""Shows the records of a command that are meant for people: warnings, tracebacks, and what a script prints."""

import re
import warnings

from ._errors import GradmeshWarning
from ._http import Record
from ._progress import Progress

_TRACEBACK = "Traceback (most recent call last)"
# Python ends its line between two chained tracebacks with one of these.
_CHAINED = ("another exception occurred:", "of the following exception:")
# Colour codes, and control characters other than the tab.
_CONTROL = re.compile(r"\x1b\[[0-9;]*m|[\x00-\x08\x0a-\x1f\x7f-\x9f]")


class LogView:
    """Takes the records of one command. Its warnings are attributed to the caller of the client's method.

    Args:
        shows_all: Whether to show what every trainer prints, and not only the main one.
    """

    def __init__(self, shows_all: bool) -> None:
        self.job: str | None = None
        # A script's lines are shown only with the job's progress.
        self.progress: Progress | None = None
        self._shows_all = shows_all
        # A job's log has one record for each line of a traceback.
        self._errors: list[Record] = []

    def show(self, record: Record) -> None:
        level = record["level"] if record["type"] == "log" else None
        if self._errors and not (level == "error" and self._continues_error(record)):
            self.flush(stacklevel=5)
        if level == "error":
            self._errors.append(record)
        elif level == "warn" or record["type"] == "warning":
            warnings.warn(record["message"], GradmeshWarning, stacklevel=4)
        elif level == "info" and "printed" in record and self.progress is not None:
            printed = record["printed"]
            text = _CONTROL.sub("", printed.get("text", record["message"]))
            if printed["isMain"] and not self._shows_all:
                self.progress.print_line(text)
            elif self._shows_all or printed.get("isTraceback"):
                self.progress.print_line(f"{_host_of(record)} {printed['device']}: {text}")

    def flush(self, stacklevel: int) -> None:
        """Turns the lines of the latest error into one warning."""
        errors, self._errors = self._errors, []
        lines = [record["message"] for record in errors]
        if len(lines) > 1:
            # Python shows the same warning only once, so the heading names the job.
            lines.insert(0, f"job {self.job} has had an error on {_host_of(errors[0])}:")
        if lines:
            warnings.warn("\n".join(lines), GradmeshWarning, stacklevel=stacklevel)

    def _continues_error(self, record: Record) -> bool:
        previous = self._errors[-1]
        begins_another = record["message"].startswith(_TRACEBACK) and not previous["message"].endswith(_CHAINED)
        return record.get("node") == previous.get("node") and not begins_another


def _host_of(record: Record) -> str:
    return str(record.get("host") or record.get("node"))
