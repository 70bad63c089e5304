"""Tracks the gradients that leave during a backward pass. delivery.py sends them to the host, and early_buckets.py to a device group."""

import math
import operator
from collections.abc import Callable

import torch

from ...compat.torch import flatten_all, version_of
from ...devices.transfers import Transfers
from ...errors import logger
from ...model.tensors import Slot
from ...step.runs import INTEGERS_BY_SIZE

_MESSAGE = "the gradients' sum does not overlap the backward pass, because the script changes them or step.weight afterwards"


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


class Overlap:
    """Until its last micro-batch ends, a script may still change a gradient that has been sent, or `step.weight`."""

    def __init__(self, slots: list[Slot], transfers: Transfers) -> None:
        self._slots = slots
        self._transfers = transfers
        self.is_allowed = True
        self.release()

    def release(self) -> None:
        """Lets go of the script's gradients."""
        # The indices of the parameters whose gradients have been sent, and of the frozen ones whose buckets have left without them.
        self.sent: set[int] = set()
        self.skipped: set[int] = set()
        self.weight = 0.0
        self._runs: list[_SentRun] = []
        self._differs: torch.Tensor | None = None

    def may_send(self, weight: Callable[[], float]) -> bool:
        """All gradients leave with the weight that the micro-batch has when the first one does."""
        if not self.sent:
            self.weight = weight()
        return 0 < self.weight < math.inf

    def add(self, run: list[int], gradients: list[torch.Tensor]) -> None:
        self.sent.update(run)
        self._runs.append(_SentRun([self._slots[index].tensor for index in run], gradients, self._transfers.device))

    def start_comparison(self) -> None:
        """Call it after the script's code. The next wait for the device then serves `confirm` too."""
        if self._runs and self._differs is None:
            # The bits are compared, because gradients that have overflowed hold NaN.
            before = _bits([run.checksum for run in self._runs])
            after = _bits([run.current_checksum() for run in self._runs])
            self._differs = self._transfers.start_read((before != after).any())

    def confirm(self, weight: float) -> bool:
        """Returns whether all that was sent is final, given the micro-batch's weight. Otherwise no later step overlaps."""
        is_thawed = any(self._slots[index].tensor.grad is not None for index in self.skipped)
        if is_thawed or weight != self.weight or self._have_changed():
            self.is_allowed = False
            logger.info(_MESSAGE)
        return self.is_allowed

    def _have_changed(self) -> bool:
        if any(run.has_recorded_change() for run in self._runs):
            return True
        self.start_comparison()
        self._transfers.finish_reads()
        return bool(self._differs)


def _bits(checksums: list[torch.Tensor]) -> torch.Tensor:
    by_type = [[checksum for checksum in checksums if checksum.dtype is dtype] for dtype in (torch.float32, torch.int64)]
    return torch.cat([torch.stack(own).view(torch.int32) for own in by_type if own])
