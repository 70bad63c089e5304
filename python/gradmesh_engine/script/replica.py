"""A script's copy of the model: it sums the gradients of a step, and copies tensors to and from the trainer's arenas."""

import contextlib
import math
from collections.abc import Callable
from functools import partial
from typing import Literal

import torch

from ..devices.device_group import DeviceGroup
from ..devices.transfers import Transfers
from ..errors import logger
from ..model.buffers import Buffers
from ..model.tensors import Slot
from ..node.channel import Channel, shared_tensor
from ..node.protocol import Group, Message, Start, Update
from ..step.step_sum import TAIL, Buckets, StepSum, Totals
from .attached import Attached
from .buckets import EarlyBuckets
from .packing import move_into
from .sent_gradients import SentGradients
from .settings import Settings


class Replica:
    """The script's tensors may be on any device and in any type. While it waits for its trainer, they hold the last committed state.

    Gradients are summed on the script's device. They reach the `gradients` arena only if other trainers need them.

    Args:
        channel: The connection to the trainer. Under plain Python there is none, and there are no arenas.
    """

    def __init__(self, attached: Attached, settings: Settings, channel: Channel | None) -> None:
        self._slots, self._channel = attached.slots, channel
        # An asynchronous step remembers the parameters that it starts from. They are in the `gradients` arena, unless a sum needs that.
        self._keeps_start_in_arena = settings.volatile and settings.worker != "node"
        self._start = torch.empty(0)
        self._device = self._slots[0].tensor.device
        self._buffers = Buffers(torch.nn.Module() if channel is None else attached.model, self._device)
        self.buffer_slots = self._buffers.slots
        self.sum = StepSum(self._slots, self._buffers.total)
        # The last statistic says which parameters were used. `Engine.tracksUsage` describes it.
        missed = torch.zeros(len(self._slots))
        self.statistics = [*self._buffers.slots, Slot("@missed", missed, self._buffers.total, missed.shape)]
        self.buckets = Buckets(self._slots, settings.buckets, settings.min_bucket_floats)
        self._early_buckets = EarlyBuckets(self.sum, self.buckets)
        self._transfers = Transfers(self._device, logger.warning)
        bounds = [self.sum.buffer_range.start, *self.buckets.starts]
        self._group = DeviceGroup(self._device, self._transfers, bounds, self._summed_arrays)
        self._gradients: torch.Tensor | None = None
        self.sent_gradients = SentGradients(attached) if settings.sends_gradients else None
        self._is_sharing = False
        # The buffers before the step and after it.
        self.committed_buffers = self._moved_buffers = self.read_buffers()
        # Whether no other trainer gets the step's sum, and whether the parameters' own gradients are that sum.
        self._is_local = self._is_in_place = False
        # Whether the changes of the buffers are averaged. Otherwise only one trainer has any.
        self.averages_buffers = True

    # The arenas

    def bind(self, request: Start) -> None:
        self.parameters, self._gradients = shared_tensor(request.parameters), shared_tensor(request.gradients)

    @property
    def _arena(self) -> torch.Tensor:
        assert self._gradients is not None
        return self._gradients

    def share_parameters(self, can_move: Callable[[int], bool]) -> bool:
        """Moves the parameters into their arena where that is possible, so that a CPU holds them only once. Returns whether any moved."""
        if self._is_sharing:
            return False
        self._is_sharing = True
        move_into([(slot.tensor, slot.view(self.parameters)) for index, slot in enumerate(self._slots) if can_move(index)])
        return True

    def unshare_parameters(self) -> None:
        """The code after the last step must not change the job's state."""
        for slot in self._slots:
            if slot.tensor.data_ptr() == slot.view(self.parameters).data_ptr():
                slot.tensor.data = slot.tensor.data.clone()

    def load(self, values: torch.Tensor) -> None:
        for slot in self._slots:
            _copy(slot.tensor.detach(), slot.view(values))
        self.load_buffers(values[self.sum.buffer_range])

    def store(self, into: torch.Tensor) -> None:
        for slot in self._slots:
            _copy(slot.view(into), slot.tensor.detach())
        into[self.sum.buffer_range] = self.read_buffers()

    def read_buffers(self) -> torch.Tensor:
        self._buffers.check_bound()
        return self._buffers.read(torch.empty(self._buffers.total, device=self._device))

    def load_buffers(self, values: torch.Tensor) -> None:
        self._buffers.check_bound()
        self._buffers.load(values)

    # A step

    def begin_step(self, is_local: bool) -> None:
        """Starts a step, or starts it again. With `is_local`, the trainer does not need the gradients."""
        self._is_local, self._is_in_place = is_local and not self._group.is_open, False
        self.committed_buffers = self.read_buffers()
        self._early_buckets.release()
        self.sum.begin()

    def last_micro_batch(self, weight: Callable[[], float]) -> contextlib.AbstractContextManager[None]:
        """Encloses the script's code for the step's last micro-batch, during which a device group starts its sum."""
        if self._channel is None or not self._group.is_open or len(self.buckets.starts) == 1:
            return contextlib.nullcontext()
        return self._early_buckets.sending(weight, self._transfers, partial(self._channel.notify, "ready"))

    def keep_gradients(self) -> bool:
        """Leaves the gradients of a step's only micro-batch where they are, if no other trainer needs them. Returns whether it did."""
        self._is_in_place = self._is_local
        for slot in self._slots if self._is_in_place and self._channel is not None else ():
            # The script must get the same kind of gradient with any number of trainers.
            if slot.tensor.grad is not None and slot.tensor.grad.layout != torch.strided:
                slot.tensor.grad = slot.tensor.grad.to_dense()
        return self._is_in_place

    def add_gradients(self, weight: float) -> None:
        """Moves the parameters' weighted gradients into the step's sum."""
        self.allocate_sum()
        for index, slot in enumerate(self._slots):
            gradient, slot.tensor.grad = slot.tensor.grad, None
            if gradient is not None and weight > 0 and not self._early_buckets.has_added(index):
                self.sum.add(index, gradient, weight)

    def allocate_sum(self) -> None:
        """On a GPU, the sum takes memory only from the end of the first backward pass to the end of the step."""
        if len(self.sum.array) > 0:
            return
        uses_arena = self._gradients is not None and self._device.type == "cpu" and not self._keeps_start_in_arena
        self.sum.bind(self._arena if uses_arena else torch.empty(self.sum.floats, device=self._device))

    def finish_step(self) -> None:
        """Delivers the step's sum after the last micro-batch, and gives the buffers their committed values again."""
        step_sum = self.sum
        self._moved_buffers = self.read_buffers()
        self._buffers.load(self.committed_buffers)
        if self._gradients is not None and not self._keeps_start_in_arena:
            step_sum.totals.write(self._gradients)
        if self._is_in_place:
            return
        self.allocate_sum()
        step_sum.zero_unused()
        if self._is_local:
            return
        weight = step_sum.totals.weight
        step_sum.array[step_sum.buffer_range] = (self._moved_buffers - self.committed_buffers) * (weight if self.averages_buffers else 1)
        step_sum.write_usage(weight)
        if step_sum.array is not self._arena and not self._group.is_open:
            self._transfers.pin(self._arena)
            self._arena[:-TAIL].copy_(step_sum.array)

    def summed_gradients(self, place: Literal["host", "device"]) -> list[torch.Tensor]:
        """Returns the sum of each parameter's gradients, from the arena or from where this trainer's own step has left it."""
        if place == "device" and len(self.sum.array) > 0:
            return self.sum.views
        return [slot.view(self._arena) for slot in self._slots]

    def drop_step(self) -> None:
        self.load_buffers(self.committed_buffers)

    def install(self, update: Update) -> float:
        """Gives the script the mean gradients and the buffers of the whole step, and returns the mean loss."""
        step_sum, weight = self.sum, update.denominator
        self._early_buckets.release()
        is_own = update.gradients == "device" and not self._group.is_open
        if not (is_own and self._is_in_place and weight > 0):
            for slot in self._slots:
                slot.tensor.grad = None
        if weight == 0:
            return math.nan
        if is_own:
            used, buffers, loss_sum = step_sum.used, self._moved_buffers, step_sum.totals.loss_sum
        else:
            self._receive_sum(update)
            used = {index for index, usage in enumerate(step_sum.array[step_sum.usage_range].tolist()) if usage > 0}
            changes = step_sum.array[step_sum.buffer_range]
            buffers = self.read_buffers() + (changes / weight if self.averages_buffers else changes)
            loss_sum = float(self._arena[-TAIL])
        self.load_buffers(buffers)
        self._give_gradients(used, weight)
        return loss_sum / weight

    def _receive_sum(self, update: Update) -> None:
        self.allocate_sum()
        if update.gradients == "host" and self.sum.array is not self._arena:
            self._transfers.pin(self._arena)
            self.sum.array.copy_(self._arena[:-TAIL])

    def _give_gradients(self, used: set[int], weight: float) -> None:
        # Peers may still read the arena while the script clips its gradients, and a device group uses its array again.
        is_spare = self.sum.array is not self._gradients and not self._group.is_open
        for index in used:
            parameter, total = self._slots[index].tensor, self.sum.views[index]
            if is_spare and (parameter.dtype, parameter.device) == (total.dtype, total.device) and parameter.is_contiguous():
                parameter.grad = total.div_(weight)
            else:
                parameter.grad = torch.div(total.to(parameter.device), weight, out=torch.empty_like(parameter))
        if is_spare:
            self.sum.unbind()

    # The device group

    def answer_group(self, request: Group) -> Message:
        if request.restore and not request.empty:
            self._early_buckets.restore()
        reply = self._group.handle(request)
        if request.call in ("open", "close"):
            self.sum.unbind()
            if self._group.is_open:
                self.sum.bind(torch.zeros(self.sum.floats, device=self._device))
        return reply

    def _summed_arrays(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Before a group is open, only their length is needed."""
        host = self._arena[:-TAIL]
        return self.sum.array if self._group.is_open else host, host

    # Asynchronous steps

    def copy_for_step(self) -> None:
        """Starts an asynchronous step. It remembers the values, as the script's types have rounded them."""
        self._transfers.pin(self.parameters)
        self._transfers.pin(self._arena)
        self.load(self.parameters)
        if len(self._start) == 0:
            self._start = self._arena if self._keeps_start_in_arena else torch.empty_like(self._arena)
        self.store(self._start)

    def read_totals(self) -> Totals:
        """Takes over the totals of the sum that the trainer has left in the arena."""
        self.sum.totals = Totals.read(self._arena)
        return self.sum.totals

    def store_change(self) -> None:
        """Ends an asynchronous step by writing its change to the `gradients` arena, or its gradients if the strategy wants them."""
        arena, step_sum = self._arena, self.sum
        for slot in self._slots:
            view = slot.view(arena)
            if self.sent_gradients is None:
                torch.sub(self._transfers.to_host(slot.tensor.detach()), slot.view(self._start), out=view)
                continue
            gradient = self.sent_gradients.pop(slot.tensor)
            if gradient is None:
                view.zero_()
            else:
                torch.mul(self._transfers.to_host(gradient), step_sum.totals.weight, out=view)
        arena[step_sum.buffer_range] = (self.read_buffers().cpu() - self._start[step_sum.buffer_range]) * step_sum.totals.weight
        arena[step_sum.usage_range] = step_sum.totals.weight
        step_sum.totals.write(arena)


def _copy(target: torch.Tensor, source: torch.Tensor) -> None:
    if target.data_ptr() != source.data_ptr():
        target.copy_(source)
