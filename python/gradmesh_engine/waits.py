"""Measures how long the training loop works, and waits for its loader and its files, so that the job can say what slows it down."""

import contextlib
import os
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


class ScriptClock:
    """Counts the milliseconds that the main thread would also have needed under plain Python, with the machine's cores to itself."""

    def __init__(self) -> None:
        self._thread = threading.get_ident()
        self._statistics: int | None = None
        # Only Linux tells how long a thread has waited for a core.
        if hasattr(os, "pread"):
            with contextlib.suppress(OSError):
                self._statistics = os.open("/proc/self/schedstat", os.O_RDONLY)
        self._origin = 0.0
        self.set(0)

    def now(self) -> float:
        queued_ns = 0
        if self._statistics is not None:
            queued_ns = int(os.pread(self._statistics, 64, 0).split()[1])
        return (time.perf_counter_ns() - queued_ns) / 1e6 - self._origin

    def set(self, ms: float) -> None:
        """Returning to an earlier reading leaves out the time since. What other threads do is ignored."""
        if threading.get_ident() == self._thread:
            self._origin += self.now() - ms

    @contextlib.contextmanager
    def counting(self, times: int) -> Iterator[None]:
        """Encloses work that one process would do this many times."""
        started = self.now()
        yield
        self.set(started + times * (self.now() - started))


script_clock = ScriptClock()
loading = Stopwatch()
saving = Stopwatch()
