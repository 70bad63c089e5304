"""Calls the file's compute_metrics() with the scores and labels of an evaluation."""

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch.nn import functional

from ..data.weighting import IGNORED
from ..errors import UsageError

USAGE = "def compute_metrics(prediction), which returns a dictionary of numbers"
_MAX_SCORES = 2**28
_MAX_METRICS = 64
_MAX_NAME_LENGTH = 100


class Prediction(NamedTuple):
    """NumPy arrays, under the names that Hugging Face's Trainer uses. Sequences are padded with -100, and are not shifted."""

    predictions: Any
    label_ids: Any


class FileMetrics:
    def __init__(self, compute: Callable[..., Any]) -> None:
        self._compute = compute
        self.clear()

    def clear(self) -> None:
        self._scores: list[torch.Tensor] = []
        self._labels: list[torch.Tensor] = []
        self._size = 0
        # Why the metrics cannot be computed. That is no reason to fail a job that has trained.
        self._problem: str | None = None

    def add(self, scores: torch.Tensor | None, labels: Any) -> None:
        if scores is None or not isinstance(labels, torch.Tensor):
            self._problem = "it needs one tensor of scores and one of labels"
            return
        self._size += scores.numel()
        if self._size > _MAX_SCORES:
            self._problem = f"it would get more than {_MAX_SCORES} scores; pass --evaluate-samples"
            return
        # The labels may be in memory that the next batch overwrites.
        self._scores.append(scores.detach().to("cpu", torch.float32, copy=True))
        self._labels.append(labels.to("cpu", copy=True))

    def finish(self) -> dict[str, float]:
        """Returns the metrics of the batches so far, without those that are not finite."""
        if self._problem is not None:
            print(f"compute_metrics() is not called, because {self._problem}")
            self.clear()
            return {}
        found = self._compute(Prediction(_joined(self._scores).numpy(), _joined(self._labels).numpy()))
        self.clear()
        try:
            metrics = {str(name): float(value) for name, value in found.items()} if isinstance(found, Mapping) else None
        except TypeError, ValueError:
            metrics = None
        if metrics is None or len(metrics) > _MAX_METRICS or any(len(name) > _MAX_NAME_LENGTH for name in metrics):
            raise UsageError(
                f"compute_metrics() returned {found!r:.100}; return a dictionary of up to {_MAX_METRICS} numbers, with short names"
            )
        for name in [name for name, value in metrics.items() if not math.isfinite(value)]:
            print(f"compute_metrics() returned {metrics.pop(name)} for '{name}', which is left out")
        return metrics


def _joined(batches: list[torch.Tensor]) -> torch.Tensor:
    """Pads sequences with -100 to the longest one."""
    if batches[0].ndim > 1:
        length = max(batch.shape[1] for batch in batches)
        batches = [functional.pad(batch, [0, 0] * (batch.ndim - 2) + [0, length - batch.shape[1]], value=IGNORED) for batch in batches]
    return torch.cat(batches)
