"""Exchanges what an adapter logs about a step while the gradients travel, so that the trainers need not meet again for it."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from .evaluation import Evaluators, inline_rows


@dataclass
class StepLogs:
    """An adapter sets `runner.logs` before the loop over a step. The functions describe the latest attempt, and may be called repeatedly.

    Attributes:
        counts: Returns numbers that the trainers sum.
        value: Returns something that they gather.
        sums: After the loop: the sums, which are NaN after a failure. It is None if the adapter has to sum its counts itself.
        rows: After the loop: the second argument for `job.gather`.
    """

    counts: Callable[[], list[int]] = list
    value: Callable[[], Any] | None = None
    sums: torch.Tensor | None = None
    rows: torch.Tensor | None = None

    def __post_init__(self) -> None:
        self._vectors: dict[tuple[int, int], torch.Tensor] = {}
        self._count_length = 0

    def begin_attempt(self) -> None:
        self._vectors.clear()

    def vector(self, rank: int, ranks: int) -> torch.Tensor:
        if (rank, ranks) not in self._vectors:
            counts = torch.tensor(self.counts(), dtype=torch.float64, device="cpu")
            rows = [] if self.value is None else [inline_rows(self.value(), rank, ranks).flatten()]
            self._vectors[rank, ranks], self._count_length = torch.cat([counts, *rows]), len(counts)
        return self._vectors[rank, ranks]

    def exchange(self, group: Evaluators) -> None:
        """It must be the first sum after the step, because that is the one which the trainer may have begun already."""
        summed = group.allreduce(self.vector(group.index, group.count))
        self.sums = summed[: self._count_length]
        if self.value is not None:
            self.rows = summed[self._count_length :].view(group.count, -1)
