"""A script's copy of the model: it sums the gradients of a step, and copies tensors to and from the trainer's arenas."""

import contextlib
import math
from collections.abc import Callable
from dataclasses import astuple, dataclass, replace
from typing import Literal, cast

import torch

from ...compat.torch import copy_all, divide_all, unflatten_all
from ...devices.chunks import chunks_of
from ...devices.digest import digest_of
from ...devices.transfers import Transfers, has_streams, to_device
from ...errors import UsageError, examples, logger
from ...node.channel import Channel, shared_tensor
from ...node.protocol import BucketLimits, Group, Start, Update
from ...node.replies import GroupReply, OpenedGroup
from ...node.settings import Settings
from ...step.reducer import Reducer
from ...step.runs import runs_of
from ...step.spare_memory import SpareMemory
from ...step.step_sum import TAIL, Buckets, StepSum, Totals
from ..objects.attached import Attached
from ..objects.model_state import ExtraStates, ModelState
from ..objects.packing import move_into
from .buffer_merge import BufferMerge
from .delivery import Delivery
from .early_buckets import EarlyBuckets
from .sent_gradients import SentGradients
from .side_effects import SideEffects
from .sum_types import SumTypes


@dataclass
class _Pass:
    """What a trainer has computed for a share of a step."""

    sums: dict[int, torch.Tensor]
    totals: Totals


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
        self._is_split = settings.split is not None
        self._marks_overflow = attached.scales_loss and not (self._is_split or settings.volatile)
        self.side_effects = SideEffects(attached, settings, self._device)
        self.buffers = self.side_effects.buffers
        self.buffer_merge = BufferMerge(self.buffers, averages_all=self._is_split)
        if channel is not None:
            attached.model_state = ExtraStates(attached.model) if self._is_split else ModelState(attached.model, self.buffers)
        self.buffer_slots = self.buffers.slots
        self.sum = StepSum(self._slots, self.buffers.total)
        self.buckets = Buckets(self._slots, settings.buckets, settings.min_bucket_floats)
        self._transfers = Transfers(self._device, logger.warning)
        if channel is not None and has_streams(self._device):
            self.buffer_merge.transfers = self._transfers
        self.reducer = Reducer(self.sum, self.buckets, self.buffers, self._transfers, channel)
        self.statistics = self.reducer.statistics
        self._group = self.reducer.group
        self._group.on_summed = self._start_reading_usages
        # How much each parameter was used, once the device group has summed that.
        self._usages: torch.Tensor | None = None
        self._types = SumTypes(self._slots)
        # A group learns of an unfrozen parameter when a member takes its buckets back.
        self._can_take_back = len(self.buckets.starts) > 1 and not settings.has_local_steps
        self._early_buckets = EarlyBuckets(self.reducer)
        self._delivery = Delivery(self.reducer, channel)
        self._earlier_pass: _Pass | None = None
        self.sent_gradients = SentGradients(attached) if settings.sends_gradients else None
        self._is_sharing = False
        # Whether no other trainer gets the step's sum, and whether the parameters' own gradients are that sum.
        self._is_local = self._is_in_place = False

    # The arenas

    def bind(self, request: Start) -> None:
        self.parameters = shared_tensor(request.parameters)
        self.reducer.arena = shared_tensor(request.gradients)
        self._delivery.bind(self._arena)

    @property
    def _arena(self) -> torch.Tensor:
        return self.reducer.arena

    @property
    def _has_arena_for_sum(self) -> bool:
        return len(self._arena) > 0 and not self._keeps_start_in_arena

    def share_parameters(self, can_move: Callable[[int], bool]) -> bool:
        """Moves the parameters of a split model into their arena, so that a CPU holds them only once. Returns whether any moved.

        Those of a whole model keep their memory, of which the script may have views.
        """
        if self._is_sharing or not self._is_split:
            return False
        self._is_sharing = True
        move_into([(slot.tensor, slot.view(self.parameters)) for index, slot in enumerate(self._slots) if can_move(index)])
        return True

    def unshare_parameters(self) -> None:
        """The code after the last step must not change the job's state."""
        if not self._is_sharing:
            return
        for slot in self._slots:
            if slot.tensor.data_ptr() == slot.view(self.parameters).data_ptr():
                slot.tensor.data = slot.tensor.data.clone()

    def load(self, values: torch.Tensor) -> None:
        for slot in self._slots:
            parameter, stored = slot.tensor.detach(), slot.view(values)
            is_more_exact = parameter.dtype == torch.float64 and torch.equal(parameter.to(stored), stored)
            if not is_more_exact:
                _copy(parameter, stored)
        self.side_effects.load_stored(values[self.sum.buffer_range])

    def store(self, into: torch.Tensor) -> None:
        for slot in self._slots:
            _copy(slot.view(into), slot.tensor.detach())
        into[self.sum.buffer_range] = self.side_effects.stored_values()

    def stored_digest(self) -> str:
        """Hashes what `store` would write, without copying it from the device."""
        return digest_of([*(slot.tensor for slot in self._slots), self.side_effects.stored_values()])

    def read_buffers(self) -> torch.Tensor:
        return self.buffers.read(torch.empty(self.buffers.total, device=self._device))

    def load_buffers(self, values: torch.Tensor) -> None:
        self.buffers.load(values)

    # A step

    def begin_step(self, is_local: bool, by_tensor: BucketLimits | None = None, continues: bool = False) -> None:
        """Starts a step, or starts it again.

        Args:
            is_local: Whether the trainer does not need the gradients.
            continues: Whether the result of the previous pass is added, as that of another trainer would be.
        """
        self._earlier_pass = _Pass(self._delivery.take_sums(), self.sum.totals) if continues else None
        self._is_local = is_local and not self._group.is_open
        self._is_in_place = False
        self._usages = None
        self._early_buckets.overlap.release()
        self.reducer.keeps_sum = self._group.is_open
        self.reducer.begin_step()
        self.buffer_merge.begin_step(continues, self.reducer.buffers_before)
        if not continues:
            self.side_effects.begin_step()
        self._delivery.begin_step(by_tensor)
        if self._delivery.is_active:
            if self.sum.array is not self._arena:
                self.sum.unbind()
            if self._earlier_pass is not None:
                self._delivery.start_from(self._earlier_pass.sums)

    def last_micro_batch(self, weight: Callable[[], float], reports_buckets: bool) -> contextlib.AbstractContextManager[None]:
        """Encloses the script's code for the step's last micro-batch, during which the trainers start their sum."""
        if self._delivery.is_active:
            return self._delivery.last_micro_batch(weight)
        if not reports_buckets or len(self.buckets.starts) == 1:
            return contextlib.nullcontext()
        self.allocate_sum()
        return self._early_buckets.last_micro_batch(weight)

    def start_comparison(self) -> None:
        """Queues the check whether the script has changed gradients that were sent during its last micro-batch."""
        self._delivery.overlap.start_comparison()
        self._early_buckets.overlap.start_comparison()

    def make_room(self) -> None:
        """Lets a trial fit beside what an interrupted step has left on the device."""
        self._delivery.merge_terms()

    def keep_gradients(self) -> bool:
        """Leaves the gradients of a step's only micro-batch where they are, if no other trainer needs them. Returns whether it did."""
        self._is_in_place = self._is_local and self._earlier_pass is None
        for slot in self._slots if self._is_in_place and self._channel is not None else ():
            # The script must get the same kind of gradient with any number of trainers.
            if slot.tensor.grad is not None and slot.tensor.grad.layout != torch.strided:
                slot.tensor.grad = slot.tensor.grad.to_dense()
        return self._is_in_place

    def add_gradients(self, weight: float) -> None:
        """Moves the parameters' weighted gradients into the step's sum."""
        if self._delivery.is_active:
            self._delivery.take_gradients(weight)
            return
        self.allocate_sum()
        self.reducer.take_gradients(weight)

    def allocate_sum(self) -> None:
        """On a GPU, the sum takes memory only from the end of the first backward pass to the end of the step."""
        if len(self.sum.array) > 0:
            return
        if self._has_arena_for_sum and self._device.type == "cpu":
            self.sum.bind(self._arena)
        elif self._device.type == "cuda" and not self._is_split:
            self.sum.allocate(self._types.own(), self._device)
        else:
            self.sum.bind(torch.empty(self.sum.floats, dtype=torch.float32, device=self._device))

    def finish_step(self) -> None:
        """Delivers the step's sum after the last micro-batch, and gives the buffers their committed values again."""
        self.buffer_merge.finish_step(self.sum.totals.weight)
        self.side_effects.contribute(self.buffer_merge.contribution)
        if self._earlier_pass is not None:
            self._add_pass(self._earlier_pass)
            self._earlier_pass = None
        unshared = self.buffers.unshared_changes() if self._is_split else []
        if unshared:
            raise UsageError(
                f"the parts of a split model cannot share the changes of the buffer {examples(unshared)}; keep its shape, and start it "
                "with finite float32 values, or give it persistent=False"
            )
        if not (self._is_in_place or self._delivery.is_active):
            self.allocate_sum()
            self.sum.zero_unused()
            self._note_unfrozen()
        if self._marks_overflow and not (self._is_local or self._group.is_open or self.reducer.is_overlapping):
            self._mark_overflow()
        if self._delivery.is_active:
            self._delivery.finish_step(self.buffer_merge.contribution)
        elif not self._is_local:
            self.sum.statistics(self.sum.buffer_range).copy_(self.buffer_merge.contribution)
            self.reducer.finish_step()
        elif self._has_arena_for_sum:
            self.sum.totals.write(self._arena)

    def _note_unfrozen(self) -> None:
        """A device group has to be formed again, with places for the parameters that were frozen when it was formed."""
        unfrozen = self.sum.without_place(self.sum.used)
        self._types.unfrozen |= unfrozen
        if unfrozen and self._group.is_open:
            self.reducer.take_back_buckets()

    def _mark_overflow(self) -> None:
        """A codec could round an overflow away, or keep it in its residual for ever. It travels in the usage, which is never encoded."""
        terms = self._delivery.terms() if self._delivery.is_active else [(index, self.sum.views[index]) for index in self.sum.used]
        if not terms:
            return
        sums = torch.stack([term.detach().sum(dtype=torch.float32).to(self._device) for _, term in terms]).tolist()
        self.sum.overflowed = {index for (index, _), total in zip(terms, sums, strict=True) if not math.isfinite(total)}
        if not self._delivery.is_active:
            for index in self.sum.overflowed:
                self.sum.views[index].zero_()

    def _add_pass(self, earlier: _Pass) -> None:
        if not self._delivery.is_active:
            self.allocate_sum()
            for index, gradient in earlier.sums.items():
                self.sum.add(index, gradient)
        self.sum.totals.add(*astuple(earlier.totals))

    def redeliver(self) -> None:
        self._delivery.repeat()

    def summed_gradients(self, place: Literal["host", "device"]) -> list[torch.Tensor]:
        """Returns the sum of each parameter's gradients, from the arena or from where this trainer's own step has left it."""
        if place == "device" and len(self.sum.array) > 0:
            return self.sum.views
        return [slot.view(self._arena) for slot in self._slots]

    def drop_step(self) -> None:
        self.buffer_merge.drop_step()

    def install(self, update: Update) -> float:
        """Gives the script the mean gradients and the buffers of the whole step, and returns the mean loss."""
        step_sum, weight = self.sum, update.denominator
        self._early_buckets.overlap.release()
        memory = SpareMemory(self._delivery.terms())
        self._delivery.release()
        is_own = update.gradients == "device" and not self._group.is_open
        if not (is_own and self._is_in_place and weight > 0):
            for slot in self._slots:
                slot.tensor.grad = None
        if weight == 0:
            return math.nan
        usages: list[float] = []
        if is_own:
            used, loss_sum = step_sum.used, step_sum.totals.loss_sum
            self.buffer_merge.apply_own(weight)
            self.side_effects.apply(self.buffer_merge.contribution)
        else:
            self._receive_sum(update)
            usages = (step_sum.statistics(step_sum.usage_range) if self._usages is None else self._usages).tolist()
            self._usages = None
            used = {index for index, usage in enumerate(usages) if usage > 0}
            changes = step_sum.statistics(step_sum.buffer_range)
            self.buffer_merge.apply_sum(to_device(changes, self._device), weight)
            self.side_effects.apply(changes)
            loss_sum = float(self._arena[-TAIL])
        self._give_gradients(used, weight, memory)
        for slot, usage in zip(self._slots, usages, strict=False):
            if not math.isfinite(usage):
                slot.tensor.grad = torch.full_like(slot.tensor, math.nan)
        return loss_sum / weight

    def _receive_sum(self, update: Update) -> None:
        if update.gradients == "host" and not self._group.is_open:
            # Only the gradients that exist are copied to the device.
            self.sum.bind(self._arena)
        self.allocate_sum()
        if update.gradients == "host" and self.sum.array is not self._arena:
            self._transfers.pin(self._arena)
            self._usages = None
            for source, target in self.sum.values.beside(self._arena, slice(0, self.sum.floats)):
                target.copy_(source)

    def _give_gradients(self, used: set[int], weight: float, memory: SpareMemory) -> None:
        # Peers may still read the arena while the script clips its gradients, and the group of a whole model uses its array again.
        is_spare = self.sum.array is not self._arena and (self._is_split or not self._group.is_open)
        is_uploaded = self.sum.array is self._arena and has_streams(self._device)
        runs = [[index] for index in used] if is_spare else runs_of({index: self._slots[index].tensor for index in used})
        for run in runs:
            joined = self.sum.values.view(self.sum.range_of(run)) if len(run) > 1 else None
            if joined is not None:
                self._give_run(run, joined, weight, is_uploaded)
                continue
            for index in run:
                parameter, total = self._slots[index].tensor, self.sum.views[index]
                if is_spare and (parameter.dtype, parameter.device) == (total.dtype, total.device) and parameter.is_contiguous():
                    # Views share one version, by which a later change of a single gradient is noticed.
                    parameter.grad = total.div_(weight).data
                    continue
                gradient = parameter.grad = memory.empty_like(index, parameter)
                for target, chunk in chunks_of(gradient, total):
                    chunk = chunk.to(parameter.device, non_blocking=is_uploaded and parameter.device == self._device)
                    torch.div(chunk, weight, out=target)
        if is_uploaded:
            # The trainer may write to the arena after the update.
            torch.cuda.current_stream(self._device).synchronize()
        if is_spare or self.sum.array.device != self._device:
            self.sum.unbind()

    def _give_run(self, run: list[int], joined: torch.Tensor, weight: float, is_uploaded: bool) -> None:
        """Each gradient gets memory of its own, as it would from autograd."""
        parameters = [self._slots[index].tensor for index in run]
        totals = [self.sum.views[index] for index in run]
        first = parameters[0]
        is_on_host = first.is_cpu and self.sum.array.is_cpu
        if is_on_host and first.dtype == torch.float32 and all(map(torch.Tensor.is_contiguous, parameters)):
            gradients = divide_all(totals, weight)
        else:
            total = joined.to(first.device, non_blocking=is_uploaded and first.device == self._device)
            gradients = [torch.empty_like(parameter) for parameter in parameters]
            copy_all(list(zip(gradients, unflatten_all(total / weight, totals), strict=True)))
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient

    # The device group

    def answer_group(self, request: Group) -> GroupReply:
        if request.call == "open":
            return self._open_group(request)
        if request.call == "allreduce":
            # A shard has no sum yet if its replica had no samples in this step.
            self.allocate_sum()
        reply = self._group.handle(request)
        if request.call == "close":
            self.sum.unbind()
            self._usages = None
        elif request.call == "allGather" and "value" in reply and self._place_used_parameters():
            return self._group.handle(request)
        return reply

    def _open_group(self, request: Group) -> GroupReply:
        self._delivery.release()
        self.sum.unbind()
        if self._is_split:
            # A shard's sum is allocated for each step, as without a group, so that the group costs it no further copy of its gradients.
            return self._group.handle(request)
        votes = self._types.votes(leaves_out_frozen=self._can_take_back)
        reply = self._group.handle(replace(request, known=request.known + votes))
        types: list[torch.dtype | None] = [torch.float32] * len(self._slots)
        if votes and "value" in reply:
            sums = cast(OpenedGroup, reply["value"])["sum"]
            types = SumTypes.agreed(sums[len(request.known) :], request.size)
            del sums[len(request.known) :]
        if self._group.is_open:
            self.sum.allocate(types, self._device)
        return reply

    def _start_reading_usages(self) -> None:
        usages = self.sum.statistics(self.sum.usage_range)
        self._usages = usages.to("cpu", non_blocking=usages.is_cuda)

    def _place_used_parameters(self) -> bool:
        """Makes places for the frozen parameters that only other nodes have used. All members of the group get the same answer."""
        assert self._usages is not None
        unfrozen = self.sum.without_place(set(self._usages.nonzero().flatten().tolist()))
        if unfrozen:
            self._types.unfrozen |= unfrozen
            self.sum.allocate([torch.float32 if index in unfrozen else dtype for index, dtype in enumerate(self.sum.types)], self._device)
        return bool(unfrozen)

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
