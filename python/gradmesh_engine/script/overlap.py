"""Lets a device group sum buckets during a script's last backward pass, although the script keeps its gradients.

Until the micro-batch ends, the script may still change a gradient or `step.weight`. A trainer therefore only watches its first step, and
sends no buckets early if the script does that. If it begins to do so later, the job repeats one step, because undoing a sum would take
another copy of the gradients on the device.
"""

import contextlib
import math
import operator
from collections.abc import Callable, Iterator
from functools import partial

import torch

from ..compat.torch import flatten_all, version_of
from ..devices.transfers import Transfers
from ..errors import logger
from ..step.reducer import Reducer
from ..step.runs import INTEGERS_BY_SIZE

NO_OVERLAP_MESSAGE = "the gradients' sum does not overlap the backward pass, because the script changes them or step.weight afterwards"


class _SentRun:
    """A run of gradients as they were when they were sent. A change through `data` shows only in the checksum, which is on `device`."""

    def __init__(self, parameters: list[torch.Tensor], gradients: list[torch.Tensor], device: torch.device) -> None:
        self._parameters, self._gradients, self._device = parameters, gradients, device
        self._versions = list(map(version_of, gradients))
        self.checksum = self.current_checksum()

    def has_recorded_change(self) -> bool:
        present = [parameter.grad for parameter in self._parameters]
        return any(map(operator.is_not, present, self._gradients)) or list(map(version_of, self._gradients)) != self._versions

    def current_checksum(self) -> torch.Tensor:
        if len(self._gradients) == 1:
            return self._gradients[0].detach().sum(dtype=torch.float32).to(self._device)
        # In a sum of floats, the large values of one gradient would hide a change of another.
        values = flatten_all(self._gradients)
        return values.view(INTEGERS_BY_SIZE[values.element_size()]).sum(dtype=torch.int64).to(self._device)


class SentRuns:
    """Finds out whether the script has changed any of the gradients that were sent in a step."""

    def __init__(self, transfers: Transfers) -> None:
        self._transfers = transfers
        self._runs: list[_SentRun] = []
        self._differs: torch.Tensor | None = None

    def add(self, parameters: list[torch.Tensor], gradients: list[torch.Tensor]) -> None:
        self._runs.append(_SentRun(parameters, gradients, self._transfers.device))

    def start_comparison(self) -> None:
        """Call it after the script's code. The next wait for the device then serves `have_changed` too."""
        if self._runs and self._differs is None:
            # The bits are compared, because gradients that have overflowed hold NaN.
            before = _bits([run.checksum for run in self._runs])
            after = _bits([run.current_checksum() for run in self._runs])
            self._differs = self._transfers.start_read((before != after).any())

    def have_changed(self) -> bool:
        if any(run.has_recorded_change() for run in self._runs):
            return True
        self.start_comparison()
        self._transfers.finish_reads()
        return bool(self._differs)


def _bits(checksums: list[torch.Tensor]) -> torch.Tensor:
    by_type = [[checksum for checksum in checksums if checksum.dtype is dtype] for dtype in (torch.float32, torch.int64)]
    return torch.cat([torch.stack(own).view(torch.int32) for own in by_type if own])


class Overlap:
    def __init__(self, reducer: Reducer) -> None:
        self._reducer = reducer
        self._sum = reducer.sum
        self._slots = reducer.sum.slots
        self._is_trusted = True
        self._only_watches = True
        self.release()

    def release(self) -> None:
        """Lets go of the script's gradients."""
        self.sent_runs = SentRuns(self._reducer.transfers)
        self._sent: set[int] = set()
        # The frozen parameters, whose buckets leave without them.
        self._skipped: set[int] = set()
        self._weight = 0.0

    @contextlib.contextmanager
    def last_micro_batch(self, weight: Callable[[], float]) -> Iterator[None]:
        """Encloses the script's code for a step's last micro-batch, and then drops the gradients that the sum already has."""
        reducer = self._reducer
        with reducer.transfers.overlapping(), contextlib.ExitStack() as hooks:
            if self._is_trusted:
                reducer.is_overlapping = not self._only_watches
                hooks.enter_context(reducer.hooks.calling(reducer.listener(partial(self._add_gradient, weight))))
            yield
        self._only_watches = False
        if not self._sent:
            return
        is_thawed = any(self._slots[index].tensor.grad is not None for index in self._skipped)
        if is_thawed or weight() != self._weight or self.sent_runs.have_changed():
            self._is_trusted = False
            logger.info(NO_OVERLAP_MESSAGE)
        if reducer.is_overlapping:
            for index in self._sent | self._skipped:
                self._slots[index].tensor.grad = None
            if not self._is_trusted:
                reducer.take_back_buckets()
        self.release()

    def _add_gradient(self, weight: Callable[[], float], index: int) -> bool:
        if not self._sent:
            self._weight = weight()
        gradient = self._slots[index].tensor.grad
        is_wanted = index not in self._sent and index not in self._skipped and 0 < self._weight < math.inf
        if not is_wanted or gradient is None or gradient.layout != torch.strided:
            return False
        if not self._sent:
            self._skip_frozen()
        self._sent.add(index)
        self.sent_runs.add([self._slots[index].tensor], [gradient])
        if self._only_watches:
            return False
        self._sum.add(index, gradient, self._weight)
        return True

    def _skip_frozen(self) -> None:
        for index, slot in enumerate(self._slots):
            if not slot.tensor.requires_grad and slot.tensor.grad is None:
                self._skipped.add(index)
                if not self._only_watches:
                    self._reducer.skip_gradient(index)
