"""Lets a device group sum buckets during a script's last backward pass, although the script keeps its gradients.

Until the micro-batch ends, the script may still change a gradient or `step.weight`. The buckets are then taken back, and the whole group
sums again after the step, for which each member keeps what its own sum consists of. This trainer then stops sending buckets early.
"""

import contextlib
import math
import operator
from collections.abc import Callable, Collection, Iterator
from functools import partial

import torch

from ..compat.torch import flatten_all, version_of
from ..errors import logger
from ..step.reducer import Reducer
from ..step.runs import INTEGERS_BY_SIZE

NO_OVERLAP_MESSAGE = "the gradients' sum does not overlap the backward pass, because the script changes them or step.weight afterwards"


class SentRun:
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


def have_changed(runs: Collection[SentRun]) -> bool:
    if any(run.has_recorded_change() for run in runs):
        return True
    # The bits are compared, because gradients that have overflowed hold NaN.
    return not torch.equal(_bits([run.checksum for run in runs]), _bits([run.current_checksum() for run in runs]))


def _bits(checksums: list[torch.Tensor]) -> torch.Tensor:
    by_type = [[checksum for checksum in checksums if checksum.dtype is dtype] for dtype in (torch.float32, torch.int64)]
    return torch.cat([torch.stack(own).view(torch.int32) for own in by_type if own])


class Overlap:
    def __init__(self, reducer: Reducer) -> None:
        self._reducer = reducer
        self._sum = reducer.sum
        self._slots = reducer.sum.slots
        self._is_trusted = True
        self.release()

    def release(self) -> None:
        """Frees the parts of the step's sum."""
        self._sent: dict[int, SentRun] = {}
        # The frozen parameters, whose buckets leave without them.
        self._skipped: set[int] = set()
        self._earlier: dict[int, torch.Tensor] = {}
        self._last: dict[int, torch.Tensor] = {}
        self._weight = 0.0

    @contextlib.contextmanager
    def last_micro_batch(self, weight: Callable[[], float]) -> Iterator[None]:
        """Encloses the script's code for a step's last micro-batch, and then drops the gradients that the sum already has."""
        reducer = self._reducer
        with reducer.transfers.overlapping(), contextlib.ExitStack() as hooks:
            if self._is_trusted:
                reducer.is_overlapping = True
                hooks.enter_context(reducer.hooks.calling(reducer.listener(partial(self._add_gradient, weight))))
            yield
        is_thawed = any(self._slots[index].tensor.grad is not None for index in self._skipped)
        if self._sent and (is_thawed or weight() != self._weight or have_changed(self._sent.values())):
            self._is_trusted = False
            reducer.take_back_buckets()
            logger.info(NO_OVERLAP_MESSAGE)
        self._weight = weight()
        for index, slot in enumerate(self._slots):
            if slot.tensor.grad is not None and self._weight > 0:
                self._last[index] = slot.tensor.grad
                if index in self._skipped:
                    self._sum.used.add(index)
            if index in self._sent or index in self._skipped:
                slot.tensor.grad = None
            else:
                self._save_earlier(index)

    def _add_gradient(self, weight: Callable[[], float], index: int) -> bool:
        if not self._sent:
            self._weight = weight()
        gradient = self._slots[index].tensor.grad
        is_wanted = index not in self._sent and index not in self._skipped and 0 < self._weight < math.inf
        if not is_wanted or gradient is None or gradient.layout != torch.strided:
            return False
        if not self._sent:
            self._skip_frozen()
        self._save_earlier(index)
        self._sum.add(index, gradient, self._weight)
        self._sent[index] = SentRun([self._slots[index].tensor], [gradient], self._sum.array.device)
        return True

    def _skip_frozen(self) -> None:
        for index, slot in enumerate(self._slots):
            if not slot.tensor.requires_grad and slot.tensor.grad is None:
                self._skipped.add(index)
                self._save_earlier(index)
                self._reducer.skip_gradient(index)

    def _save_earlier(self, index: int) -> None:
        """Copies what the earlier micro-batches have added for a parameter."""
        if index in self._sum.used:
            self._earlier[index] = self._sum.views[index].clone()

    def restore(self) -> None:
        """Writes this trainer's own gradients of the step again."""
        for index, view in enumerate(self._sum.views):
            if index in self._earlier:
                view.copy_(self._earlier[index])
            else:
                view.zero_()
            if index in self._last:
                self._sum.add(index, self._last[index], self._weight)
