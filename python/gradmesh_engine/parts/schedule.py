"""The 1F1B schedule for a model's file. Once the pipeline is full, each stage alternates between a forward and a backward pass.

The schedules of `torch.distributed.pipelining` need the default process group, and activations of one shape. Here every micro-batch may
have another one.
"""

from collections import deque
from collections.abc import Callable, Sequence

import torch

from .link import Link, Parcel, parcel_of, set_parcel

# It takes the activations of the stage before, if there is one. It returns those for the next stage, or on the last stage the loss.
Forward = Callable[[torch.Tensor | None], torch.Tensor]


class Schedule:
    def __init__(self, link: Link, index: int, count: int, device: torch.device) -> None:
        self._link, self._index, self._last, self._device = link, index, count - 1, device
        # The latest number of micro-batches in training and in evaluation.
        self._lengths: dict[bool, int] = {}

    def reset(self) -> None:
        """Starts a generation."""
        self._lengths.clear()

    def run(self, micro_batches: Sequence[Forward], training: bool) -> None:
        """Computes this stage's share of a batch. In training, the first of K stages keeps the activations of K micro-batches."""
        unfinished: deque[tuple[torch.Tensor | None, torch.Tensor]] = deque()
        for forward in self._as_release_0_3_expects(micro_batches, training):
            received = self._receive(training)
            unfinished.append((received, self._send(forward(received))))
            if not training:
                unfinished.clear()
            elif len(unfinished) > self._last - self._index:
                self._backward(*unfinished.popleft())
        while unfinished:
            self._backward(*unfinished.popleft())

    def _receive(self, training: bool) -> torch.Tensor | None:
        if self._index == 0:
            return None
        parcel = self._link.receive(self._index - 1)
        received = parcel.tensors[0].to(self._device, non_blocking=True)
        received.requires_grad_(training and parcel.note.get("needsGradient", False))
        set_parcel(received, Parcel(parcel.note, parcel.tensors[1:]))
        return received

    def _send(self, output: torch.Tensor) -> torch.Tensor:
        if self._index < self._last:
            parcel = parcel_of(output)
            self._link.send(self._index + 1, Parcel(parcel.note, [output, *parcel.tensors]))
        return output

    def _backward(self, received: torch.Tensor | None, output: torch.Tensor) -> None:
        gradient, has_gradient = None, output.requires_grad
        if self._index < self._last:
            parcel = self._link.receive(self._index + 1)
            gradient = parcel.tensors[0].to(self._device, non_blocking=True)
            has_gradient = has_gradient and parcel.note.get("hasGradient", True)
        if has_gradient:
            output.backward(gradient)
        if received is None:
            return
        returned = received.grad
        if returned is None:
            returned = received.new_zeros(received.shape if received.requires_grad else (0,))
        self._link.send(self._index - 1, Parcel({"hasGradient": received.grad is not None}, [returned]))

    def _as_release_0_3_expects(self, micro_batches: Sequence[Forward], training: bool) -> list[Forward]:
        """Another stage may be of that release. It needs a micro-batch for each stage, and a message whenever their number changes."""
        length = max(len(micro_batches), self._last + 1)
        if self._lengths.get(training) != length:
            self._lengths[training] = length
            neighbors = [stage for stage in (self._index - 1, self._index + 1) if 0 <= stage <= self._last]
            for stage in neighbors:
                self._link.send(stage, Parcel({}, [torch.zeros(())]))
            for stage in neighbors:
                self._link.receive(stage)
        return [*micro_batches, *[_empty] * (length - len(micro_batches))]


def _empty(_received: torch.Tensor | None) -> torch.Tensor:
    return torch.zeros(0)
