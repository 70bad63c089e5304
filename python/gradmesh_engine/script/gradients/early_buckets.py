"""Lets a device group sum buckets during a script's last backward pass, although the script keeps its gradients.

Until the micro-batch ends, the script may still change a gradient or `step.weight`. A trainer therefore only watches its first step, and
sends no buckets early if the script does that. If it begins to do so later, the job repeats one step, because undoing a sum would take
another copy of the gradients on the device.
"""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial

import torch

from ...step.reducer import Reducer
from .overlap import Overlap


class EarlyBuckets:
    def __init__(self, reducer: Reducer) -> None:
        self._reducer = reducer
        self._slots = reducer.sum.slots
        self._only_watches = True
        self.overlap = Overlap(self._slots, reducer.transfers)

    @contextlib.contextmanager
    def last_micro_batch(self, weight: Callable[[], float]) -> Iterator[None]:
        """Encloses the script's code for a step's last micro-batch, and then drops the gradients that the sum already has."""
        reducer, overlap = self._reducer, self.overlap
        with reducer.transfers.overlapping(), contextlib.ExitStack() as hooks:
            if overlap.is_allowed:
                reducer.is_overlapping = not self._only_watches
                hooks.enter_context(reducer.hooks.calling(reducer.listener(partial(self._add_gradient, weight))))
            yield
        self._only_watches = False
        if overlap.sent:
            is_final = overlap.confirm(weight())
            if reducer.is_overlapping:
                for index in overlap.sent | overlap.skipped:
                    self._slots[index].tensor.grad = None
                if not is_final:
                    reducer.take_back_buckets()
            overlap.release()

    def _add_gradient(self, weight: Callable[[], float], index: int) -> bool:
        overlap, gradient = self.overlap, self._slots[index].tensor.grad
        is_wanted = overlap.may_send(weight) and index not in overlap.sent and index not in overlap.skipped
        if not is_wanted or gradient is None or gradient.layout != torch.strided:
            return False
        if not overlap.sent:
            self._skip_frozen()
        overlap.add([index], [gradient])
        if not self._only_watches:
            self._reducer.sum.add(index, gradient, overlap.weight)
        return not self._only_watches

    def _skip_frozen(self) -> None:
        for index, slot in enumerate(self._slots):
            if not slot.tensor.requires_grad and slot.tensor.grad is None:
                self.overlap.skipped.add(index)
                if not self._only_watches:
                    self._reducer.skip_gradient(index)
