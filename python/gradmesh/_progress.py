"""Shows a job's progress in a notebook or a terminal."""

import html
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ._errors import GradmeshError
from ._results import JobStatus

_INTERVAL_S = 0.5


def _in_notebook() -> bool:
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


def is_interactive() -> bool:
    return _in_notebook() or sys.stderr.isatty()


class Progress:
    """Polls a job in the background and redraws one line, until it is closed."""

    def __init__(self, status: Callable[[], JobStatus]) -> None:
        self._status = status
        self._closed = threading.Event()
        self._display: Any = None
        self._width = 0
        self._drawing = threading.Lock()
        if _in_notebook():
            from IPython.display import display

            # The calling thread must create the output, so that it belongs to the current cell.
            self._display = display({"text/plain": "starting"}, raw=True, display_id=True)
        self._thread = threading.Thread(target=self._poll, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
        self._draw()
        if self._width > 0:
            print(file=sys.stderr)

    def print_line(self, text: str) -> None:
        """Prints a line to the standard output. In a terminal it replaces the progress line, which is then drawn again below."""
        with self._drawing:
            if self._width > 0:
                print(f"\r{' ' * self._width}\r", end="", file=sys.stderr, flush=True)
                self._width = 0
            print(text, flush=True)

    def _poll(self) -> None:
        while not self._closed.wait(_INTERVAL_S):
            self._draw()

    def _draw(self) -> None:
        with suppress(GradmeshError):  # The call that follows the job reports a server that has gone away.
            fraction, text = _describe(self._status())
            if self._display is not None:
                bar = f'<progress value="{fraction:.4f}"></progress> {html.escape(text)}'
                self._display.update({"text/html": bar, "text/plain": text}, raw=True)
            else:
                with self._drawing:
                    print(f"\r{text.ljust(self._width)}", end="", file=sys.stderr, flush=True)
                    self._width = len(text)


def _describe(status: JobStatus) -> tuple[float, str]:
    spec = status.raw["spec"]
    by_samples = status.samples / max(1, status.raw["epochSize"] * spec.get("epochs", 1))
    by_steps = status.step / spec["steps"] if spec.get("steps") else 0
    fraction = 1 if status.state == "done" else min(1, max(by_samples, by_steps))
    parts = [f"{fraction:.0%} {status.state}", f"{status.samples:,} samples"]
    if status.loss is not None:
        parts.append(f"loss {status.loss:.4g}")
    if status.accuracy is not None:
        parts.append(f"test accuracy {status.accuracy:.2%}")
    if status.message:
        parts.append("".join(filter(str.isprintable, status.message)))
    return fraction, ", ".join(parts)
