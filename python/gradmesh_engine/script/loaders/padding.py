"""Reads the parts of a cut batch with as little padding as their loss allows. checks/padding_check.py finds out how much that is.

A trainer sorts its samples by length, and makes a further part only if the saved tokens outweigh the fixed cost of a pass. To measure the
samples, it calls `collate_fn` on a copy of each, unless a call changes that function's variables or attributes. Once a later check has
ended the sorting, it stays off, also after a resume. Samples are not sorted with:

- one trainer, `--ranks`, batches that stay whole, local or asynchronous steps, a split model, `check=False`, or Accelerate's adapter;
- batch normalization, `torch.compile`, or gradients whose sum would take too much of a GPU's memory;
- a fixed length, padding outside `collate_fn`, a `collate_fn` with a state, or a loader with its own `__iter__`;
- code that needs one pass in a step (checks/several_passes.py), such as a pass that changes buffers or advances an iterator;
- a Lightning `on_train_batch_start` that uses the batch, or an `on_train_batch_end` that reads other outputs than the loss.
"""

import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import nn

from ...compat.torch import has_compiled
from ...data.lengths import Division, Sorting, width_of
from ...data.rows import SampleAxes, take_rows
from ...step.token_costs import token_costs
from .samples import MicroBatch, Samples

# Several passes need a sum of the gradients beside those of the latest one. It may take this much of a GPU's memory.
_MAX_MEMORY_SHARE = 1 / 8
# The script's own time includes this much of a pass's fixed cost. The rest is spent on that sum.
_SCRIPT_SHARE = 2 / 3


def sorting_for(model: nn.Module, device: torch.device) -> Sorting | None:
    """Returns None if further passes cannot pay, or may not fit in memory."""
    trained = sum(own.numel() for own in model.parameters() if own.requires_grad)
    if device.type == "cuda" and 4 * trained > _MAX_MEMORY_SHARE * torch.cuda.get_device_properties(device).total_memory:
        return None
    return token_costs(model, device)


@dataclass
class Parts:
    """What a script computes for one micro-batch. Sorted parts divide its positions by their sizes, whichever samples they have."""

    values: list[tuple[MicroBatch, Any]]
    # If their lengths are known: how many times as long the samples would take in their whole batch, and the share of tokens saved.
    plain_factor: float | None = None
    saving: float = 0


class Padding:
    """By default, a micro-batch is collated by itself.

    Attributes:
        axes: It is set if the loss depends on the padding. A micro-batch then consists of rows of its whole batch.
        sorting: It is set if a micro-batch may be sorted by length, and computed in parts.
    """

    def __init__(self) -> None:
        self.axes: SampleAxes | None = None
        self.sorting: Sorting | None = None
        self.has_sorted = False
        self._whole: tuple[MicroBatch, Any] | None = None
        self._widths: deque[float] = deque(maxlen=256)

    def request_for(self, own: MicroBatch, batches: list[range], replicas: int | None) -> MicroBatch:
        """Returns what the loader reads for a micro-batch of a step with these `batches`."""
        if own.positions in batches:
            return own
        if self.axes is not None:
            return MicroBatch(own.epoch, _batch_of(own, batches))
        # Each new shape could be compiled again.
        return replace(own, sorting=self.sorting) if self.sorting and (replicas or 1) > 1 and not has_compiled() else own

    def read(
        self, samples: Samples, own: MicroBatch, batches: list[range], replicas: int | None, later: Callable[[], Iterable[MicroBatch]]
    ) -> Parts:
        request = self.request_for(own, batches, replicas)
        if self.axes is None:
            self.release()
        if request == own:
            return Parts([(own, samples.get(own, later))])
        if self.axes is not None:
            rows = [position - request.positions.start for position in own.positions]
            return Parts([(own, take_rows(self.read_whole(samples, request, later), len(request.positions), rows, self.axes))])
        division, *values = samples.get(request, later)
        if not division.lengths:
            return Parts([(own, values[0])])
        self.has_sorted |= len(values) > 1
        edges = itertools.pairwise(itertools.accumulate(map(len, division.parts), initial=0))
        parts = [replace(own, positions=own.positions[start:stop]) for start, stop in edges]
        uncut = min(len(_batch_of(own, batches)), samples.layout.micro_batch_size or math.inf)
        return Parts(list(zip(parts, values, strict=True)), *self._gains(division, uncut))

    def read_whole(self, samples: Samples, batch: MicroBatch, later: Callable[[], Iterable[MicroBatch]]) -> Any:
        """Reads a batch once for all of its consecutive parts."""
        if self._whole is None or self._whole[0] != batch:
            self._whole = batch, samples.get(batch, later)
        return self._whole[1]

    def release(self) -> None:
        self._whole = None

    def _gains(self, division: Division, uncut: float) -> tuple[float, float]:
        assert self.sorting is not None and self.sorting.pass_tokens is not None
        lengths, count, fixed = division.lengths, len(division.lengths), _SCRIPT_SHARE * self.sorting.pass_tokens
        tokens, least = [len(rows) * width_of([lengths[row] for row in rows]) for rows in division.parts], self.sorting.launch_tokens
        # The latest micro-batches stand for those of the other trainers.
        self._widths.appendleft(width_of(lengths))
        whole_width = max(itertools.islice(self._widths, max(1, round(uncut / count))))
        plain = count / uncut * max(uncut * whole_width + fixed, least)
        return plain / sum(max(own + fixed, least) for own in tokens), 1 - sum(tokens) / (count * self._widths[0])


def _batch_of(own: MicroBatch, batches: list[range]) -> range:
    return next(batch for batch in batches if own.positions.start in batch)
