"""Collects what a script passes to `job.log`."""

from collections.abc import Iterator, Mapping
from typing import Any

import torch

from ...errors import UsageError, logger

# web/history/job-history.ts has the same limit.
_MAX_NAMES = 100


class LoggedValues:
    """Averages the values of each name between two reports."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._has_warned = False
        # The latest step, the sum and the number of the values. A sum stays on its device until it is reported.
        self._sums: dict[str, tuple[int, Any, int]] = {}

    def add(self, step: int, values: Mapping[str, Any]) -> None:
        for name, value in values.items():
            if not isinstance(name, str) or not name:
                raise UsageError(f"the names in job.log() must be strings that are not empty, unlike {name!r:.100}")
            if name not in self._names and len(self._names) == _MAX_NAMES:
                # A framework may log one value per class, which is no reason to end the job.
                if not self._has_warned:
                    logger.info(f"job.log() leaves out '{name}' and any further names, because a job can have only {_MAX_NAMES}")
                self._has_warned = True
                continue
            self._names.add(name)
            _, total, count = self._sums.get(name, (0, 0.0, 0))
            self._sums[name] = (step, total + _number(name, value), count + 1)

    def take(self) -> Iterator[tuple[int, dict[str, float]]]:
        """Yields the means since the last call, at the step of each name's latest value."""
        sums, self._sums = self._sums, {}
        for step in sorted({step for step, _, _ in sums.values()}):
            yield step, {name: float(total) / count for name, (at, total, count) in sums.items() if at == step}


def numbers_in(values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns those of a framework's logged values that `job.log` takes."""
    return {name: value for name, value in values.items() if hasattr(value, "__float__") and getattr(value, "ndim", 0) == 0}


def _number(name: str, value: Any) -> Any:
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        return value.detach().float().reshape(())
    if not hasattr(value, "__float__") or getattr(value, "ndim", 0) > 0:
        raise UsageError(f"'{name}' in job.log() must be a number or a tensor with one element, not {value!r:.40}")
    return float(value)
