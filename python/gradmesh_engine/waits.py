"""Measures how long the training loop waits for its loader and for its files, so that the job can say what slows it down."""

import contextlib
import threading
import time
from collections.abc import Iterator


class Stopwatch:
    """Adds up the time that the main thread spends in some activity. What other threads do delays no step."""

    def __init__(self) -> None:
        self.ms = 0.0
        self._is_running = False

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        if self._is_running or threading.current_thread() is not threading.main_thread():
            yield
            return
        self._is_running = True
        started = time.perf_counter()
        try:
            yield
        finally:
            self._is_running = False
            self.ms += 1000 * (time.perf_counter() - started)

    def take(self) -> float:
        """Returns the milliseconds since the previous call."""
        ms, self.ms = self.ms, 0.0
        return ms


loading = Stopwatch()
saving = Stopwatch()
