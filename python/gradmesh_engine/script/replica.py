"""Copies a script's parameters, buffers and gradients to and from the trainer's arenas."""

import contextlib
from collections.abc import Callable
from functools import partial

import torch

from ..channel import Channel, Message, shared_tensor
from ..device_group import DeviceGroup
from ..parts.split import sum_of_squares
from ..tensors import Buffers, Slot, total_of
from ..transfers import Transfers
from .attached import Attached
from .buckets import EarlyBuckets, add_weighted
from .packing import move_into


class Replica:
    """The script's tensors may be on any device and in any type. Between two micro-batches they hold the last committed state."""

    def __init__(self, attached: Attached, settings: Message, channel: Channel) -> None:
        self._slots, self._channel = attached.slots, channel
        self._buffers = Buffers(attached.model, self._slots[0].tensor.device)
        # The last statistic says which parameters were used. `Engine.tracksUsage` describes it.
        missed = torch.zeros(len(self._slots))
        self.statistics = [*self._buffers.slots, Slot("@missed", missed, self._buffers.total, missed.shape)]
        total = total_of(self._slots)
        self._buffer_range = slice(total, total + self._buffers.total)
        self._usage_range = slice(self._buffer_range.stop, self._buffer_range.stop + len(self._slots))
        self._committed, self._moved = torch.zeros(self._buffers.total), torch.zeros(self._buffers.total)
        self._used: set[int] = set()
        self._loss_sum = self._weight = 0.0
        # The job's positions that the current step has covered.
        self.count = 0
        self._is_sharing = False
        self._buckets = EarlyBuckets(self._slots, min(settings["buckets"], max(1, total // settings.get("minBucketFloats", 1))))

    def bind(self, request: Message) -> None:
        self.parameters, self._gradients, self.state = (shared_tensor(request[name]) for name in ("parameters", "gradients", "optimizer"))
        # Where a step's gradients are summed: in the arena, or on the device while the node's trainers have a group there.
        self._sums = self._arena = self._gradients[: self._usage_range.stop]
        self._device = self._slots[0].tensor.device
        self._transfers = Transfers(self._device, partial(self._channel.notify, "warn"))
        self._group = DeviceGroup(self._device, self._transfers, self._buckets.bounds, lambda: (self._sums, self._arena))

    def answer_group(self, request: Message) -> Message:
        if request.get("restore") and not request["empty"]:
            self._buckets.restore(self._sums)
        reply = self._group.handle(request)
        if request["call"] in ("open", "close"):
            is_open = self._group.is_open and "problem" not in reply
            self._sums = torch.zeros_like(self._arena, device=self._device) if is_open else self._arena
        return reply

    def share_parameters(self) -> None:
        """Moves the parameters into their arena where that is possible, so that a CPU holds them only once."""
        if not self._is_sharing:
            self._is_sharing = True
            move_into([(slot.tensor, slot.view(self.parameters)) for slot in self._slots])

    def unshare_parameters(self) -> None:
        """The code after the last step must not change the job's state."""
        for slot in self._slots:
            if slot.tensor.data_ptr() == slot.view(self.parameters).data_ptr():
                slot.tensor.data = slot.tensor.data.clone()

    def load(self, values: torch.Tensor) -> None:
        for slot in self._slots:
            _copy(slot.tensor.detach(), slot.view(values))
        self._buffers.check_bound()
        self._buffers.load(values[self._buffer_range])

    def store(self, into: torch.Tensor) -> None:
        for slot in self._slots:
            _copy(slot.view(into), slot.tensor.detach())
        self._buffers.check_bound()
        self._buffers.read(into[self._buffer_range])

    def copy_for_step(self) -> None:
        """Starts an asynchronous step. The `gradients` arena remembers the values, as the script's types have rounded them."""
        self._transfers.pin(self.parameters)
        self._transfers.pin(self._gradients)
        self.load(self.parameters)
        self.store(self._gradients)

    def store_change(self, loss_sum: float, weight: float, count: int) -> None:
        """Ends an asynchronous step by writing its change to the `gradients` arena."""
        gradients = self._gradients
        for slot in self._slots:
            view = slot.view(gradients)
            torch.sub(self._transfers.to_host(slot.tensor.detach()), view, out=view)
        self._buffers.check_bound()
        gradients[self._buffer_range] = (self._buffers.read(self._moved) - gradients[self._buffer_range]) * weight
        gradients[self._usage_range] = weight
        gradients[self._usage_range.stop :] = torch.tensor([loss_sum, weight, 0, count])

    def begin_step(self) -> None:
        self._buffers.check_bound()
        self._moved.copy_(self._buffers.read(self._committed))
        self._used.clear()
        self._buckets.release()
        if self._sums is self._arena:
            self._transfers.pin(self._gradients)
        self._loss_sum = self._weight = 0.0
        self.count = 0

    def begin_micro_batch(self) -> None:
        self._buffers.load(self._moved)

    def last_micro_batch(self, weight: Callable[[], float]) -> contextlib.AbstractContextManager[None]:
        """Encloses the script's code for the step's last micro-batch, during which a device group starts its sum."""
        if self._sums is self._arena or len(self._buckets.bounds) == 2:
            return contextlib.nullcontext()
        return self._buckets.sending(self._sums, self._used, weight, self._transfers, partial(self._channel.notify, "ready"))

    def end_micro_batch(self, loss: float, weight: float) -> float:
        """Adds the weighted gradients to the step's sum, and returns the weighted loss. A batch without labels may have a loss of NaN."""
        self._buffers.check_bound()
        self._buffers.read(self._moved)
        self._buffers.load(self._committed)
        self.add_gradients(weight)
        loss_sum = loss * weight if weight > 0 else 0.0
        self._loss_sum, self._weight = self._loss_sum + loss_sum, self._weight + weight
        return loss_sum

    def add_gradients(self, weight: float) -> None:
        """Moves the parameters' gradients into the step's sum."""
        for index, slot in enumerate(self._slots):
            gradient, slot.tensor.grad = slot.tensor.grad, None
            if gradient is None or weight == 0:
                continue
            if not self._buckets.has_added(index):
                view = slot.view(self._sums)
                adds = index in self._used
                add_weighted(view, self._transfers.to_host(gradient) if adds and view.is_cpu else gradient, weight, adds)
            self._used.add(index)

    def drop_step(self) -> None:
        self._buffers.check_bound()
        self._buffers.load(self._committed)

    def gradient_squares(self) -> float:
        return sum_of_squares([slot.view(self._sums) for slot in self._slots])

    def complete_gradients(self) -> None:
        """Fills in the rest of the step's sum after the last micro-batch."""
        gradients = self._sums
        for index, slot in enumerate(self._slots):
            if index not in self._used:
                slot.view(gradients).zero_()
        gradients[self._buffer_range] = (self._moved - self._committed) * self._weight
        gradients[self._usage_range] = torch.tensor([self._weight * (index in self._used) for index in range(len(self._slots))])
        self._gradients[self._usage_range.stop :] = torch.tensor([self._loss_sum, self._weight, 0, self.count])

    def install_sum(self, denominator: float) -> float:
        """Gives the script the mean gradients and buffers of all trainers, and returns the mean loss."""
        gradients = self._sums
        self._buckets.release()
        if gradients is self._arena:
            self._transfers.pin(self._gradients)
        for slot, usage in zip(self._slots, gradients[self._usage_range].tolist(), strict=True):
            if usage > 0:
                slot.tensor.grad = torch.div(slot.view(gradients).to(slot.tensor.device), denominator, out=torch.empty_like(slot.tensor))
        if denominator == 0:
            return float("nan")
        self._buffers.check_bound()
        self._buffers.load(self._buffers.read(self._committed) + gradients[self._buffer_range].cpu() / denominator)
        return float(self._gradients[self._usage_range.stop]) / denominator


def _copy(target: torch.Tensor, source: torch.Tensor) -> None:
    if target.data_ptr() != source.data_ptr():
        target.copy_(source)
