"""Copies a script's parameters, buffers and gradients to and from the trainer's arenas."""

import torch

from ..channel import Message, shared_tensor
from ..tensors import Buffers, Slot, total_of
from .attached import Attached


class Replica:
    """The script keeps its own tensors, on any device and in any type. Between two micro-batches they hold the last committed state."""

    def __init__(self, attached: Attached) -> None:
        self._slots = attached.slots
        self._buffers = Buffers(attached.model, self._slots[0].tensor.device)
        # The last statistic says which parameters were used. `Engine.tracksUsage` describes it.
        missed = torch.zeros(len(self._slots))
        self.statistics = [*self._buffers.slots, Slot("@missed", missed, self._buffers.total, missed.shape)]
        total = total_of(self._slots)
        self._buffer_range = slice(total, total + self._buffers.total)
        self._usage_range = slice(self._buffer_range.stop, self._buffer_range.stop + len(self._slots))
        self._committed, self._moved = torch.zeros(self._buffers.total), torch.zeros(self._buffers.total)
        self._used: set[int] = set()
        self._loss_sum = self._weight = self._count = 0.0

    def bind(self, request: Message) -> None:
        self.parameters, self._gradients, self.state = (shared_tensor(request[name]) for name in ("parameters", "gradients", "optimizer"))

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def load(self, values: torch.Tensor) -> None:
        for slot in self._slots:
            slot.tensor.copy_(slot.view(values))
        self._buffers.check_bound()
        self._buffers.load(values[self._buffer_range])

    def store(self) -> None:
        for slot in self._slots:
            slot.view(self.parameters).copy_(slot.tensor.detach())
        self._buffers.check_bound()
        self._buffers.read(self.parameters[self._buffer_range])

    def begin_micro_batch(self, is_first: bool) -> None:
        self._buffers.check_bound()
        if not is_first:
            return self._buffers.load(self._moved)
        self._buffers.read(self._committed)
        self._used.clear()
        self._loss_sum = self._weight = self._count = 0.0

    def end_micro_batch(self, loss: float, weight: float, count: int) -> float:
        """Adds the weighted gradients to the arena, and returns the weighted loss. A batch without labels may have a loss of NaN."""
        self._buffers.check_bound()
        self._buffers.read(self._moved)
        self._buffers.load(self._committed)
        for index, slot in enumerate(self._slots):
            gradient, slot.tensor.grad = slot.tensor.grad, None
            if gradient is None or weight == 0:
                continue
            view = slot.view(self._gradients)
            gradient = gradient.to_dense().to("cpu", torch.float32)
            if index in self._used:
                view.add_(gradient, alpha=weight)
            else:
                torch.mul(gradient, weight, out=view)
            self._used.add(index)
        loss_sum = loss * weight if weight > 0 else 0.0
        self._loss_sum, self._weight, self._count = self._loss_sum + loss_sum, self._weight + weight, self._count + count
        return loss_sum

    def complete_gradients(self) -> None:
        """Fills in the rest of the `gradients` arena after the last micro-batch."""
        gradients = self._gradients
        for index, slot in enumerate(self._slots):
            if index not in self._used:
                slot.view(gradients).zero_()
        gradients[self._buffer_range] = (self._moved - self._committed) * self._weight
        gradients[self._usage_range] = torch.tensor([self._weight * (index in self._used) for index in range(len(self._slots))])
        gradients[self._usage_range.stop :] = torch.tensor([self._loss_sum, self._weight, 0, self._count])

    def install_sum(self, denominator: float) -> float:
        """Gives the script the mean gradients and buffers of all trainers, and returns the mean loss."""
        gradients = self._gradients
        for slot, usage in zip(self._slots, gradients[self._usage_range].tolist(), strict=True):
            if usage > 0:
                slot.tensor.grad = torch.div(slot.view(gradients).to(slot.tensor.device), denominator, out=torch.empty_like(slot.tensor))
        if denominator == 0:
            return float("nan")
        self._buffers.check_bound()
        self._buffers.load(self._buffers.read(self._committed) + gradients[self._buffer_range] / denominator)
        return float(gradients[self._usage_range.stop]) / denominator
