"""The core of every training step, like the reducer of DistributedDataParallel: it sums the gradients and hands them to the trainer.

A script's loop is in script/step.py, and that for a model's file in model_file/training.py. Both do this:

    reducer.begin_step()
    for each micro-batch:
        run the forward and the backward pass; before the last one, `is_overlapping` may be set
        reducer.take_gradient(index, weight) for each parameter in a hook, or reducer.take_gradients(weight) afterwards
    reducer.write_buffer_changes(weight)
    reducer.finish_step()
"""

from collections.abc import Callable
from functools import partial

import torch

from ..devices.device_group import DeviceGroup
from ..devices.mixed_array import MixedArray
from ..devices.transfers import Transfers
from ..errors import UsageError
from ..model.buffers import Buffers
from ..model.live_buffers import LiveBuffers
from ..model.tensors import Slot
from ..node.channel import Channel
from .gradient_hooks import GradientHooks
from .runs import runs_of
from .step_sum import Buckets, StepSum

# The name of the statistic that says which parameters were used. `tracksUsage` in training/engines describes it.
_USAGE_NAME = "@missed"


class Reducer:
    """The `grad` attributes are not views of the sum, because `zero_grad()` would detach them and the sum would have to be cleared.

    Attributes:
        arena: The trainer's `gradients` arena. It is empty until the trainer has started, and under plain Python.
        statistics: The layout of what follows the parameters in the arenas.
        buffers_before: The values that the buffers had when the step began.
        keeps_sum: Whether the sum stays on the device, for the optimizer or for the device group.
        is_overlapping: Whether each bucket is sent as soon as the hooks have added its gradients.
    """

    def __init__(
        self, step_sum: StepSum, buckets: Buckets, buffers: Buffers | LiveBuffers, transfers: Transfers, channel: Channel | None
    ) -> None:
        self.sum = step_sum
        self.buckets = buckets
        self.transfers = transfers
        self.hooks = GradientHooks(step_sum.slots)
        self._buffers = buffers
        self._channel = channel
        self.arena = torch.empty(0)
        missed = torch.zeros(len(step_sum.slots))
        self.statistics = [*buffers.slots, Slot(_USAGE_NAME, missed, buffers.total, missed.shape)]
        self.buffers_before = torch.empty(buffers.total, device=transfers.device)
        self.keeps_sum = self.is_overlapping = False
        bounds = [step_sum.buffer_range.start, *buckets.starts]
        self.group = DeviceGroup(transfers.device, transfers, bounds, self._summed_arrays)

    def begin_step(self) -> None:
        """Starts a step, or starts it again."""
        self.sum.begin()
        self.buckets.begin()
        self._buffers.read(self.buffers_before)
        self.is_overlapping = self._has_totals = False
        self._sent_from = self.sum.floats

    def take_gradient(self, index: int, weight: float) -> bool:
        """Moves a parameter's weighted gradient into the sum, and returns whether it had one that counts."""
        slot = self.sum.slots[index]
        gradient, slot.tensor.grad = slot.tensor.grad, None
        # A micro-batch without labels may have gradients of NaN.
        if gradient is None or weight == 0:
            return False
        self._check_not_sent(index)
        self.sum.add(index, gradient, weight)
        return True

    def take_gradients(self, weight: float) -> None:
        """Like `take_gradient`, for all parameters."""
        gradients = self.pop_gradients(weight)
        for run in runs_of(gradients):
            self._check_not_sent(run[-1])
            self.sum.add_run(run, [gradients.pop(index) for index in run], weight)

    def pop_gradients(self, weight: float) -> dict[int, torch.Tensor]:
        """Clears the gradients of a micro-batch with this weight, and returns those that count."""
        gradients = {}
        for index, slot in enumerate(self.sum.slots):
            gradient, slot.tensor.grad = slot.tensor.grad, None
            if gradient is not None and weight != 0:
                gradients[index] = gradient
        return gradients

    def _check_not_sent(self, index: int) -> None:
        if self.buckets.is_finished(index):
            raise UsageError(f"'{self.sum.slots[index].name}' got a second gradient after its bucket had been sent; pass --stages 1")

    def listener(self, add_gradient: Callable[[int], bool]) -> Callable[[int], None]:
        """Returns a listener for the `hooks`. `add_gradient` returns whether it has added a parameter's gradient to the sum."""

        def on_gradient(index: int) -> None:
            if not add_gradient(index):
                return
            self.transfers.note_writer()
            if self.is_overlapping:
                for start in self.buckets.arrive(index):
                    self._send(start)

        return on_gradient

    def skip_gradient(self, index: int) -> None:
        """Keeps a bucket from waiting for a parameter that will get no gradient in the last micro-batch."""
        self.sum.sum_of(index)
        for start in self.buckets.arrive(index):
            self._send(start)

    def write_buffer_changes(self, weight: float) -> torch.Tensor:
        """Writes the weighted changes that the step has made to the buffers, and returns that range of the sum."""
        changes = self._buffers.read(self.sum.statistics(self.sum.buffer_range))
        return changes.sub_(self.buffers_before).mul_(weight)

    def write_statistics(self, buffer_changes: torch.Tensor) -> None:
        """Writes all that follows the gradients straight to the arena, for a step that does not use the sum's array.

        Call it within `transfers.overlapping`.
        """
        if len(buffer_changes) > 0:
            self.transfers.download_temporary(self.arena[self.sum.buffer_range], buffer_changes)
        self.arena[self.sum.usage_range].copy_(self.sum.usage())
        self.sum.totals.write(self.arena)

    def write_totals(self, all_used: bool = False) -> None:
        """Writes the step's totals, and which parameters it has used. An exchange on the host needs them with the first bucket."""
        self._has_totals = True
        self.sum.write_usage(all_used)
        # The loss may still be on its way from the device.
        self.transfers.after_downloads(partial(self.sum.totals.write, self.arena))

    def finish_step(self, in_buckets: bool = False) -> None:
        """Sends the rest of the sum, at once or bucket by bucket, and waits until the trainer has all of it."""
        with self.transfers.overlapping():
            self.sum.zero_unused()
            if not self._has_totals:
                self.write_totals()
                if self._sent_from < self.sum.floats and not self.keeps_sum and self.sum.array is not self.arena:
                    # A script's statistics were not final when its first bucket left.
                    statistics = slice(self.sum.buffer_range.start, self.sum.floats)
                    self.transfers.download_temporary(self.arena[statistics], self.sum.statistics(statistics))
            for start in self.buckets.rest() if in_buckets else [0]:
                self._send(start)

    def take_back_buckets(self) -> None:
        """Has the job repeat the step, because the buckets are not final. `DeviceExchange.buckets` in training describes this."""
        self._announce(self.sum.buffer_range.start)

    def _send(self, start: int) -> None:
        """Announces a bucket once it is where the exchange reads it. This does not wait for the device."""
        bucket = slice(start, self._sent_from)
        self._sent_from = start
        announce = partial(self._announce, start)
        if self.sum.array is self.arena:
            announce()
        elif not self.keeps_sum:
            self.transfers.pin(self.arena)
            self.transfers.download(self.sum.values.beside(self.arena, bucket, clears_holes=True), announce)
        elif self.group.is_open and start > 0:
            self.transfers.after_kernels(announce)

    def _announce(self, start: int) -> None:
        # The reply to the trainer's request announces the last bucket.
        if start > 0 and self._channel is not None:
            self._channel.notify("ready", start)

    def _summed_arrays(self) -> tuple[MixedArray, torch.Tensor]:
        return self.sum.values, self.arena[: self.sum.floats]
