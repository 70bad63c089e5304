"""Hands a script's gradients to its device group during the last backward pass of a step.

Until the micro-batch ends, the script may still change a gradient or `step.weight`. The buckets are then taken back, and the whole group
sums again after the step, for which each member keeps what its own sum consists of. This trainer then stops sending buckets early.
"""

import contextlib
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import torch

from ..compat.torch import version_of
from ..devices.transfers import Transfers
from ..errors import logger
from ..step.step_sum import Buckets, StepSum


@dataclass
class _Sent:
    """A gradient as it was when it was added to the sum. A change through `data` shows only in the checksum."""

    gradient: torch.Tensor
    version: int
    checksum: torch.Tensor


class EarlyBuckets:
    def __init__(self, step_sum: StepSum, buckets: Buckets) -> None:
        self._sum, self._buckets, self._slots = step_sum, buckets, step_sum.slots
        self._is_trusted = True
        self.release()

    def release(self) -> None:
        """Frees the parts of the step's sum."""
        self._sent: dict[int, _Sent] = {}
        self._earlier: dict[int, torch.Tensor] = {}
        self._last: dict[int, torch.Tensor] = {}
        self._weight = 0.0

    def has_added(self, index: int) -> bool:
        """Whether the sum already has a parameter's gradient of the last micro-batch."""
        return index in self._sent

    @contextlib.contextmanager
    def sending(self, weight: Callable[[], float], transfers: Transfers, announce: Callable[[int], None]) -> Iterator[None]:
        """Encloses the last micro-batch.

        `announce` is the `onReady` that `DeviceExchange.buckets` describes in actors/training/engines/device-exchange.ts.
        """
        step_sum = self._sum
        used_earlier = set(step_sum.used)

        def collect(index: int, parameter: torch.Tensor) -> None:
            gradient = parameter.grad
            if not self._sent:
                self._weight = weight()
            if index in self._sent or gradient is None or gradient.layout != torch.strided or not 0 < self._weight < math.inf:
                return
            if index in used_earlier:
                self._earlier[index] = step_sum.views[index].clone()
            step_sum.add(index, gradient, self._weight)
            self._sent[index] = _Sent(gradient, version_of(gradient), _checksum(gradient, step_sum.array.device))
            transfers.note_writer()
            for start in self._buckets.arrive(index):
                transfers.after_kernels(partial(announce, start))

        self._buckets.begin()
        with transfers.overlapping(), contextlib.ExitStack() as hooks:
            for index, slot in enumerate(self._slots):
                if self._is_trusted and slot.tensor.requires_grad:
                    hooks.callback(slot.tensor.register_post_accumulate_grad_hook(partial(collect, index)).remove)
            yield
        if self._has_changed(weight()):
            self._is_trusted = False
            announce(step_sum.buffer_range.start)
            logger.info("the gradients' sum does not overlap the backward pass, because the script changes them or step.weight afterwards")
        self._weight = weight()
        self._earlier |= {index: step_sum.views[index].clone() for index in used_earlier if index not in self._sent}
        if self._weight > 0:
            self._last = {index: slot.tensor.grad for index, slot in enumerate(self._slots) if slot.tensor.grad is not None}

    def restore(self) -> None:
        """Writes this trainer's own gradients of the step again."""
        for index, view in enumerate(self._sum.views):
            if index in self._earlier:
                view.copy_(self._earlier[index])
            else:
                view.zero_()
            if index in self._last:
                self._sum.add(index, self._last[index], self._weight)

    def _has_changed(self, weight: float) -> bool:
        if not self._sent:
            return False
        for index, sent in self._sent.items():
            if self._slots[index].tensor.grad is not sent.gradient or version_of(sent.gradient) != sent.version:
                return True
        before = torch.stack([sent.checksum for sent in self._sent.values()])
        now = torch.stack([_checksum(sent.gradient, self._sum.array.device) for sent in self._sent.values()])
        # The bits are compared, because gradients that have overflowed hold NaN.
        return weight != self._weight or not torch.equal(before.view(torch.int32), now.view(torch.int32))


def _checksum(gradient: torch.Tensor, device: torch.device) -> torch.Tensor:
    return gradient.detach().sum(dtype=torch.float32).to(device)
