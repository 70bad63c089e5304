"""The 1F1B schedule. Once the pipeline is full, each stage alternates between a forward and a backward pass.

The schedules of `torch.distributed.pipelining` need the default process group and activations of one shape, and they own the loop over
micro-batches. Here the caller owns that loop, and every micro-batch may have another shape.
"""

import itertools
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from ..errors import UsageError
from ..node.channel import Message
from .link import Link, Packet

# It takes the packet of the stage before, if there is one, and returns that for the next stage. The first tensor of such a packet holds
# the activations. On the last stage, it returns the model's output.
Forward = Callable[[Packet | None], Any]


@dataclass
class _Activations:
    """What the forward passes of one micro-batch have received and sent."""

    received: list[torch.Tensor] = field(default_factory=list)
    sent: list[torch.Tensor] = field(default_factory=list)


class Schedule:
    """Orders the passes of one stage. The first of K stages keeps the activations of K micro-batches.

    For each micro-batch, all stages call `forward` equally often. The last stage then runs the backward pass of its loss, and all stages
    call `end_micro_batch`.

    Args:
        before_backward: Is called before each backward pass that the schedule runs.
        after_backward: Is called when this stage has a micro-batch's gradients, with the last stage's `outcome` of that micro-batch.
    """

    def __init__(
        self,
        link: Link,
        index: int,
        count: int,
        device: torch.device,
        before_backward: Callable[[], None] = lambda: None,
        after_backward: Callable[[Message], None] = lambda _outcome: None,
    ) -> None:
        self._link = link
        self._index = index
        self._later_stages = count - 1 - index
        self._device = device
        self._before_backward = before_backward
        self._after_backward = after_backward
        self.reset()

    def reset(self) -> None:
        """Forgets the micro-batches of an interrupted step."""
        self._current = _Activations()
        self._in_flight: deque[_Activations] = deque()

    def forward(self, compute: Forward, training: bool) -> Any:
        """Runs this stage's share of a forward pass, and returns what `compute` returns."""
        packet = None
        if self._index > 0:
            packet = self._link.receive(self._index - 1)
            packet.tensors[0] = packet.tensors[0].to(self._device, non_blocking=True)
            if training:
                needs_gradient = packet.header.get("needsGradient", False)
                self._current.received.append(packet.tensors[0].requires_grad_(needs_gradient))
        output = compute(packet)
        if self._later_stages > 0:
            self._link.send(self._index + 1, output)
            if training:
                self._current.sent.append(output.tensors[0])
        return output

    def end_micro_batch(self, outcome: Message) -> None:
        """Runs the backward pass that is due. The last stage's `outcome`, such as its loss, travels back with the gradients."""
        if self._later_stages == 0:
            self._finish(self._current, outcome)
        else:
            self._in_flight.append(self._current)
        self._current = _Activations()
        if len(self._in_flight) > self._later_stages:
            self._backward()

    def flush(self) -> None:
        """Runs the backward passes of all micro-batches that have ended."""
        while self._in_flight:
            self._backward()

    def _backward(self) -> None:
        activations = self._in_flight.popleft()
        packet = self._receive_gradients()
        has_gradient = packet.header.pop("hasGradient")
        if len(has_gradient) != len(activations.sent):
            raise UsageError("the stages call the model a different number of times; with --pipeline, that cannot depend on its output")
        outputs = list(itertools.compress(activations.sent, has_gradient))
        gradients = [gradient.to(self._device, non_blocking=True) for gradient in packet.tensors]
        self._before_backward()
        with torch.autocast(self._device.type, enabled=False):
            torch.autograd.backward(outputs, gradients)
        self._finish(activations, packet.header)

    def _finish(self, activations: _Activations, outcome: Message) -> None:
        if self._index > 0:
            # A micro-batch without labels may have gradients of NaN.
            has_weight = outcome.get("weight") != 0
            self._send_gradients([tensor.grad if has_weight else None for tensor in activations.received], outcome)
        self._after_backward(outcome)

    def _send_gradients(self, gradients: list[torch.Tensor | None], outcome: Message) -> None:
        header = outcome | {"hasGradient": [gradient is not None for gradient in gradients]}
        self._link.send(self._index - 1, Packet(header, [gradient for gradient in gradients if gradient is not None]))

    def _receive_gradients(self) -> Packet:
        return self._link.receive(self._index + 1)


class FileSchedule(Schedule):
    """Adds the loop for a model's file, and keeps the packets that a neighboring stage of release 0.9.0 expects in such a job."""

    def run(self, micro_batches: Sequence[Forward], training: bool) -> None:
        """Computes this stage's share of a batch. On the last stage, each micro-batch returns its loss."""
        for compute in self._padded(micro_batches, training):
            output = self.forward(compute, training)
            if training:
                if isinstance(output, torch.Tensor) and output.requires_grad:
                    output.backward()
                self.end_micro_batch({})
            # It would keep this micro-batch's activations alive during the next one.
            del output
        self.flush()

    def reset(self) -> None:
        super().reset()
        # The latest number of micro-batches in training and in evaluation.
        self._lengths: dict[bool, int] = {}

    def _padded(self, micro_batches: Sequence[Forward], training: bool) -> list[Forward]:
        """That release needs a micro-batch for each stage, and a packet whenever their number changes."""
        stages = range(self._index + 1 + self._later_stages)
        length = max(len(micro_batches), len(stages))
        empty = Packet({}, [torch.zeros(0)])
        if self._lengths.get(training) != length:
            self._lengths[training] = length
            neighbors = [stage for stage in stages if abs(stage - self._index) == 1]
            for stage in neighbors:
                self._link.send(stage, empty)
            for stage in neighbors:
                self._link.receive(stage)
        return [*micro_batches, *[lambda _received: empty] * (length - len(micro_batches))]

    def _send_gradients(self, gradients: list[torch.Tensor | None], outcome: Message) -> None:
        """That release needs exactly one flag and one tensor."""
        (gradient,) = gradients
        tensor = torch.zeros(0) if gradient is None else gradient
        self._link.send(self._index - 1, Packet({"hasGradient": gradient is not None}, [tensor]))

    def _receive_gradients(self) -> Packet:
        packet = super()._receive_gradients()
        has_gradient = packet.header["hasGradient"]
        return Packet({"hasGradient": [has_gradient]}, packet.tensors if has_gradient else [])
