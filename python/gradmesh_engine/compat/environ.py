"""Patches `os.environ`, whose reads have no audit event."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any


def report_variable_reads(report: Callable[[str | None, FrameType], None]) -> None:
    """Calls `report` with the name of a variable, or with None for a listing of all, and with the frame that is about to read it."""
    kind: Any = type(os.environ)
    get, iterate = kind.__getitem__, kind.__iter__

    def note(name: str | None) -> None:
        report(name, sys._getframe(2))

    # This is what `torch.compiler.assume_constant_result` sets. `torch.compile` then calls the function instead of tracing it.
    note._dynamo_marked_constant = True  # type: ignore[attr-defined]

    def report_and_get(self: object, key: Any) -> Any:
        if isinstance(key, str):
            note(key)
        return get(self, key)

    def report_and_iterate(self: object) -> Iterator[Any]:
        note(None)
        return iterate(self)  # type: ignore[no-any-return]

    kind.__getitem__, kind.__iter__ = report_and_get, report_and_iterate
