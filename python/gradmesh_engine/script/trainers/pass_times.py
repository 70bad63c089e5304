"""Times the script's passes, from which training/job/speed estimates how fast the script would be in one process."""

import contextlib
from collections.abc import Iterator
from typing import Any

from ...compat.torch import has_compiled, without_compiling
from ...model.modes import using_running_statistics
from ...node.replies import ScriptTimes
from ...step.loss_check import LossCheck, Trial


class PassTimes:
    """Collects the times of one step."""

    def __init__(self) -> None:
        # The reading of `script_clock` before the latest inner loop.
        self.outside_ms = 0.0
        self._passes: list[tuple[int, int, float]] = []
        self._trials: list[tuple[int, float]] = []
        self._padded = (0, 0.0)

    def add(self, samples: int, uncut_samples: int, ms: float, plain_factor: float | None) -> None:
        self._passes.append((samples, uncut_samples, ms))
        if plain_factor is not None:
            self._padded = (self._padded[0] + samples, self._padded[1] + plain_factor * ms)

    def add_trial(self, samples: int, ms: float) -> None:
        self._trials.append((samples, ms))

    def take(self) -> ScriptTimes:
        times = ScriptTimes(passes=self._passes, outsideMs=self.outside_ms)
        # Trials run eagerly, so they say nothing about compiled code.
        if self._trials and not has_compiled():
            times["trials"] = self._trials
        if self._padded[0] > 0:
            times["padded"] = self._padded
        self._padded = (0, 0.0)
        self._passes = []
        self._trials = []
        return times


class UnobservedTrials(LossCheck):
    """Repeats trials of a check without observing their operators, which takes longer than small operators do."""

    def __init__(self, check: LossCheck) -> None:
        super().__init__([], runs_backward=True, seed=None)
        self.has_batch_norm = check.has_batch_norm

    @contextlib.contextmanager
    def trial(self, batch: Any, count: int) -> Iterator[Trial]:
        statistics = using_running_statistics(None) if self.has_batch_norm else contextlib.nullcontext()
        with statistics, without_compiling():
            yield Trial(batch, count)


class TimedTrials(UnobservedTrials):
    """The script has computed their sizes before, so their durations are typical."""
