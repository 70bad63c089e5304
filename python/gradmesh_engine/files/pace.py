"""Decides when an attached script's files are saved.

It spaces the snapshots so that a script spends at most about 3 % of its time waiting for them.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass

from .writes import Writes

# Logs, and files that nothing has reported, are looked for this often. A slow search makes the pause longer.
_MIN_PAUSE_SECONDS = 10
_MAX_PAUSE_SECONDS = 300
_PAUSE_PER_COST = 100
# The time for copying large files does not count against an allowance.
_MAX_COUNTED_SECONDS = 0.3


@dataclass
class _Allowance:
    """How long a script may wait for the snapshots of one kind of change: some seconds, and then a share of its running time."""

    seconds: float
    share: float
    is_wanted: bool = False

    def is_due(self, running_seconds: float) -> bool:
        return self.is_wanted and self.seconds + self.share * running_seconds >= 0


class Pace:
    """Decides after which steps a script waits for a snapshot of its files.

    A change is saved at once while that costs little. A file that is replaced after every step waits for the next regular snapshot.
    """

    def __init__(self, writes: Writes, clock: Callable[[], float] = time.monotonic) -> None:
        self._writes, self._clock = writes, clock
        self._started = clock()
        self._regular_at = self._started + _MIN_PAUSE_SECONDS
        # A busy log must not use up the time that checkpoints need.
        self._for_files, self._for_logs = _Allowance(10, 0.02), _Allowance(2, 0.01)
        self._previous: set[str] = set()

    def within_step(self, save: Callable[[], object]) -> None:
        """Calls `save` if the step has new files so far, and the script may wait for them."""
        now = self._clock()
        if self._writes.paths <= self._previous:
            return
        self._for_files.is_wanted = True
        self._previous = self._previous | self._writes.paths
        if self._for_files.is_due(now - self._started):
            save()
            self._for_files.seconds -= min(self._clock() - now, _MAX_COUNTED_SECONDS)

    def after_step(self, save: Callable[[], object]) -> bool:
        """Calls `save` if a snapshot is due, and returns whether it has."""
        self._for_files.is_wanted |= not self._writes.paths <= self._previous
        self._for_logs.is_wanted |= bool(self._writes.appended) or self._writes.has_started_program
        self._previous = self._writes.paths
        self._writes.clear()
        now = self._clock()
        due = [allowance for allowance in (self._for_files, self._for_logs) if allowance.is_due(now - self._started)]
        if not due and now < self._regular_at:
            return False
        self._for_files.is_wanted = self._for_logs.is_wanted = False
        save()
        cost = self._clock() - now
        if due:
            due[0].seconds -= min(cost, _MAX_COUNTED_SECONDS)
        else:
            self._regular_at = now + cost + min(max(_MIN_PAUSE_SECONDS, _PAUSE_PER_COST * cost), _MAX_PAUSE_SECONDS)
        return True
