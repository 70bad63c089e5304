"""A script under `--shard`. All parts of a replica run it in step, each with some of the samples and some rows of every parameter."""

import contextlib
import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import torch
from torch import nn

from ..channel import Channel, Message
from ..compat.torch_distributed import local_tensor
from ..errors import MateLostError, UsageError
from ..parts.split import Mates, describe_pieces
from ..pretrained import Pretrained
from ..tensors import describe_layout, lay_out
from . import collectives, packing
from .attached import Attached
from .job import Step
from .part_job import PartJob, mates_of
from .placement import DeferredMoves
from .replica import Replica
from .requests import Requests
from .samples import Key, Samples
from .sharded_objects import ShardedObjects


class _Borrowed(NamedTuple):
    """The key of another part's sample. A part without samples computes it with the weight 0, so that its script keeps in step."""

    epoch: int
    positions: range


class ShardedAttached(Attached):
    """Its `slots` and `frozen` hold this part's rows as ordinary tensors."""

    def __init__(self, objects: Sequence[Any], settings: Message, mates: Mates, moves: DeferredMoves) -> None:
        self._place = (mates, moves, os.path.dirname(settings["source"]))
        super().__init__(objects)
        self.whole_slots = self.slots
        self.parameters: list[Any] = [slot.tensor for slot in self.slots]
        self.pieces = [self.sharded.piece_of(parameter) for parameter in self.parameters]
        self.slots = lay_out([(slot.name, local_tensor(slot.tensor).detach()) for slot in self.slots])
        self.frozen = {name: local_tensor(parameter) for name, parameter in self.frozen.items()}

    def _prepare(self, trained: list[nn.Module]) -> None:
        modules = trained + [value for value in self.others if isinstance(value, nn.Module)]
        self.sharded = ShardedObjects(self.model, modules, self.optimizers, self.processors, *self._place)

    def hold_slots(self) -> None:
        """Makes the modules compute with the slots' tensors, after those have moved."""
        for slot, piece in zip(self.slots, self.pieces, strict=True):
            self.sharded.driver.hold(piece, slot.tensor)

    def take_gradients(self) -> None:
        for slot, parameter in zip(self.slots, self.parameters, strict=True):
            gradient, parameter.grad = parameter.grad, None
            slot.tensor.grad = None if gradient is None else local_tensor(gradient).view(slot.shape)

    def give_gradients(self) -> None:
        for slot, parameter in zip(self.slots, self.parameters, strict=True):
            gradient, slot.tensor.grad = slot.tensor.grad, None
            parameter.grad = None if gradient is None else self.sharded.driver.distribute(gradient, parameter.shape)

    def clear_gradients(self) -> None:
        super().clear_gradients()
        for parameter in self.parameters:
            parameter.grad = None

    def _gradients(self) -> list[torch.Tensor]:
        gradients = [parameter.grad for parameter in self.parameters if parameter.grad is not None]
        # Only another part may have the value that is not finite.
        return [self.sharded.total_norm(gradients, math.inf)] if gradients else []

    def pretrained(self) -> Pretrained:
        return Pretrained(self.model, self.parameters, self.processors)

    def optimizer_tensors(self) -> list[torch.Tensor]:
        return [local_tensor(tensor) for tensor in super().optimizer_tensors()]


class _ShardedReplica(Replica):
    def __init__(self, attached: ShardedAttached, settings: Message, channel: Channel) -> None:
        super().__init__(attached, settings, channel)
        self._attached = attached

    def share_parameters(self) -> None:
        if not self._is_sharing:
            self._is_sharing = True
            pairs = zip(self._slots, self._attached.pieces, strict=True)
            driver = self._attached.sharded.driver
            packing.move_into([(slot.tensor, slot.view(self.parameters)) for slot, piece in pairs if not driver.is_padded(piece)])
            self._attached.hold_slots()

    def unshare_parameters(self) -> None:
        super().unshare_parameters()
        self._attached.hold_slots()

    def average_buffers(self, share: float) -> None:
        """Gives all parts the weighted mean of the buffers that their samples have led to."""
        self._buffers.check_bound()
        if self._buffers.total > 0:
            changes = self._buffers.read(torch.empty_like(self._moved)) - self._moved
            self._buffers.load(self._moved + self._attached.sharded.group.sum(changes * share if share > 0 else changes.zero_()))

    def install_sum(self, denominator: float) -> float:
        loss = super().install_sum(denominator)
        self._attached.give_gradients()
        return loss


class ShardedJob(PartJob):
    _attached: ShardedAttached
    _replica: _ShardedReplica

    def __init__(self, objects: Sequence[Any], requests: Requests, moves: DeferredMoves) -> None:
        # The first part, which the submitting node plays, is the largest.
        mates = mates_of(requests)
        super().__init__(ShardedAttached(objects, requests.settings, mates, moves), requests, mates)
        self._sharded = self._attached.sharded
        self._shards = self._sharded.group
        self._shards.when_broken = _refuse_early_call
        self._is_borrowing = False

    def log(self, values: Mapping[str, Any]) -> None:
        """The values may be sharded, so all parts read them."""
        values = {name: self._sharded.whole(value) if isinstance(value, torch.Tensor) else value for name, value in values.items()}
        if self._mates.index == 0 and not self._shards.is_broken:
            super().log(values)

    def explain(self, error: BaseException) -> BaseException:
        """The script may have failed on the zeros that it computes with once the group is broken."""
        return MateLostError() if self._shards.is_interruptible and self._shards.is_broken else error

    def _open_replica(self) -> Replica:
        return _ShardedReplica(self._attached, self._requests.settings, self._requests.channel)

    def _begin(self) -> None:
        if self._is_check:
            self._shards.when_broken = lambda: None
        super()._begin()

    def _before_request(self) -> None:
        # Between two requests, the group must stay open for an update, which may come after its generation has ended.
        self._shards.is_interruptible, self._shards.when_broken = False, self._shards.raise_lost

    def _before_update(self) -> None:
        if "ranks" not in self._requests.pending:
            # This is a local step of a round. The end of the generation undoes it, so the other parts may never get to it.
            self._shards.is_interruptible, self._shards.when_broken = True, lambda: None

    def _join(self) -> None:
        self._sharded.driver.join(self._requests.joined)

    def _before_step(self) -> None:
        self._shards.check()
        self._shards.is_interruptible = True

    def _parts(self, keys: list[Key]) -> list[Key]:
        """All parts get the same number of micro-batches."""
        parts: list[Key] = []
        for epoch, positions in keys:
            size = self._mates.count * (self._micro_batch_size or max(1, len(positions)))
            for shared in (positions[start : start + size] for start in range(0, len(positions), size)):
                own = shared[self._sharded.driver.share_of(len(shared))]
                parts.append((epoch, own) if own else _Borrowed(epoch, shared[:1]))
        return parts

    def _micro_batch(self, step: Step, samples: Samples, key: Key, later: list[Key]) -> Iterator[Any]:
        """Leaves the weight, the mean loss and the mean gradients of the replica's micro-batch."""
        self._is_borrowing = isinstance(key, _Borrowed)

        def own_weight() -> float:
            return 0 if self._is_borrowing else float(step.weight)

        # Once the micro-batch has succeeded, the group must last for the update.
        self._shards.is_interruptible = False
        with self._shards.computing():
            with _around_each_backward(lambda: self._sharded.backward_pass(own_weight())):
                yield from super()._micro_batch(step, samples, key, later)
            weight = own_weight()
            step.loss, step.weight = self._sharded.end_micro_batch(step.loss, weight)
            self._replica.average_buffers(weight / step.weight if step.weight > 0 else 0)
        self._attached.take_gradients()
        self._own_count -= self._is_borrowing

    def _group(self) -> tuple[collectives.Allreduce, int | None] | None:
        is_computing = self._computing is not None
        if not (is_computing or self._is_updating):
            return None
        allreduce, replicas = super()._group() or (None, 1)

        def over_all_trainers(values: torch.Tensor) -> torch.Tensor:
            values = torch.zeros_like(values) if is_computing and self._is_borrowing else values
            return self._sharded.sum_over_trainers(values, allreduce)

        return over_all_trainers, None if is_computing else (replicas or 1) * self._mates.count

    def _unpack(self) -> Any:
        return packing.unpack(self._replica.state, self._sharded.driver.distribute)

    def _save_result(self, request: Message) -> None:
        self._pretrained_files = self._sharded.save_result(request["path"], request["metadata"])

    def _set_trial_gradients(self) -> None:
        super()._set_trial_gradients()
        self._attached.give_gradients()

    def _describe(self, summary: list[str]) -> Message:
        description = super()._describe(summary) | self._sharded.signature
        if self._is_check:
            return description | {"parameters": describe_layout(self._attached.whole_slots), "notes": self._sharded.warnings}
        describe_pieces(description, self._attached.pieces, self._mates.index)
        return description


def _refuse_early_call() -> NoReturn:
    raise UsageError("with --shard, the script cannot use the model between attach() and job.epochs(); do that inside the loop or after it")


@contextlib.contextmanager
def _around_each_backward(context: Callable[[], contextlib.AbstractContextManager[None]]) -> Iterator[None]:
    """The passes that reentrant checkpointing starts within another one do not count."""
    backward = torch.autograd.backward

    def announced(*args: Any, **kwargs: Any) -> Any:
        with context() if torch._C._current_graph_task_id() == -1 else contextlib.nullcontext():
            return backward(*args, **kwargs)

    torch.autograd.backward = announced
    try:
        yield
    finally:
        torch.autograd.backward = backward
