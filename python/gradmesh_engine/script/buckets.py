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

from ..tensors import Slot, bucket_firsts, total_of
from ..transfers import Transfers


@dataclass
class _Sent:
    """A gradient as it was when it was added to the sum. A change through `data` shows only in the checksum."""

    gradient: torch.Tensor
    version: int
    checksum: torch.Tensor


class EarlyBuckets:
    def __init__(self, slots: list[Slot], count: int) -> None:
        self._slots = slots
        self._firsts = bucket_firsts(slots, count)
        self.bounds = [total_of(slots), *(slots[first].offset for first in self._firsts)]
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
    def sending(
        self, sums: torch.Tensor, used: set[int], weight: Callable[[], float], transfers: Transfers, announce: Callable[[int], None]
    ) -> Iterator[None]:
        """Encloses the last micro-batch. `sums` holds the earlier ones' gradients of the parameters in `used`.

        `announce` is the `onReady` that `DeviceExchange.buckets` describes in actors/training/engines/device-exchange.ts.
        """
        final_from = len(self._slots)

        def collect(index: int, parameter: torch.Tensor) -> None:
            nonlocal final_from
            gradient = parameter.grad
            if not self._sent:
                self._weight = weight()
            if index in self._sent or gradient is None or gradient.layout != torch.strided or not 0 < self._weight < math.inf:
                return
            view = self._slots[index].view(sums)
            if index in used:
                self._earlier[index] = view.clone()
            add_weighted(view, gradient.detach(), self._weight, index in used)
            self._sent[index] = _Sent(gradient, gradient._version, _checksum(gradient, sums.device))
            transfers.note_writer()
            # The first bucket is summed only after the step.
            while final_from > 1 and final_from - 1 in self._sent:
                final_from -= 1
                if final_from in self._firsts:
                    transfers.after_kernels(partial(announce, self._slots[final_from].offset))

        with transfers.overlapping(), contextlib.ExitStack() as hooks:
            for index, slot in enumerate(self._slots):
                if self._is_trusted and slot.tensor.requires_grad:
                    hooks.callback(slot.tensor.register_post_accumulate_grad_hook(partial(collect, index)).remove)
            yield
        if self._has_changed(weight(), sums.device):
            self._is_trusted = False
            announce(total_of(self._slots))
            print("the sum of the gradients does not overlap the backward pass, because the script changes them or step.weight afterwards")
        self._weight = weight()
        self._earlier |= {index: self._slots[index].view(sums).clone() for index in used if index not in self._sent}
        if self._weight > 0:
            self._last = {index: slot.tensor.grad for index, slot in enumerate(self._slots) if slot.tensor.grad is not None}

    def restore(self, sums: torch.Tensor) -> None:
        """Writes this trainer's own gradients of the step again."""
        for index, slot in enumerate(self._slots):
            view = slot.view(sums).copy_(self._earlier[index]) if index in self._earlier else slot.view(sums).zero_()
            if index in self._last:
                add_weighted(view, self._last[index].detach(), self._weight, True)

    def _has_changed(self, weight: float, device: torch.device) -> bool:
        if not self._sent:
            return False
        for index, sent in self._sent.items():
            if self._slots[index].tensor.grad is not sent.gradient or sent.gradient._version != sent.version:
                return True
        before = torch.stack([sent.checksum for sent in self._sent.values()])
        now = torch.stack([_checksum(sent.gradient, device) for sent in self._sent.values()])
        # The bits are compared, because gradients that have overflowed hold NaN.
        return weight != self._weight or not torch.equal(before.view(torch.int32), now.view(torch.int32))


def add_weighted(view: torch.Tensor, gradient: torch.Tensor, weight: float, adds: bool) -> None:
    """Adds a weighted gradient to a float32 view, or unless `adds` overwrites that."""
    gradient = gradient.to_dense().float()
    if adds:
        view.add_(gradient.to(view.device), alpha=weight)
    elif gradient.device == view.device:
        torch.mul(gradient, weight, out=view)
    else:
        # The arena is pinned, unlike a new tensor on the host.
        view.copy_(gradient * weight)


def _checksum(gradient: torch.Tensor, device: torch.device) -> torch.Tensor:
    return gradient.detach().sum(dtype=torch.float32).to(device)
