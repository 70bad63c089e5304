"""A script under `--shard`. All parts of a replica run it in step, each with some of the samples and some rows of every parameter."""

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import torch

from ..channel import Channel, Message
from ..errors import MateLostError, UsageError
from ..parts.split import describe_pieces
from ..tensors import describe_layout
from . import collectives, packing
from .job import Step
from .part_job import PartJob, mates_of
from .placement import DeferredMoves
from .replica import Replica
from .requests import Requests
from .samples import Key, Samples
from .sharded_objects import ShardedAttached


class _Borrowed(NamedTuple):
    """The key of another part's sample. A part without samples computes it with the weight 0, because the others need its rows."""

    epoch: int
    positions: range


class _ShardedReplica(Replica):
    def __init__(self, attached: ShardedAttached, settings: Message, channel: Channel) -> None:
        super().__init__(attached, settings, channel)
        self._attached = attached

    def share_parameters(self) -> None:
        if not self._is_sharing:
            self._is_sharing = True
            pairs = zip(self._slots, self._attached.parameters, strict=True)
            packing.move_into([(slot.tensor, slot.view(self.parameters)) for slot, p in pairs if not self._attached.is_padded(p)])
            self._attached.hold_slots()

    def unshare_parameters(self) -> None:
        super().unshare_parameters()
        self._attached.hold_slots()

    def average_buffers(self, share: float) -> None:
        """Gives all parts the weighted mean of the buffers that their samples have led to."""
        self._buffers.check_bound()
        if self._buffers.total > 0:
            changes = self._buffers.read(torch.empty_like(self._moved)) - self._moved
            self._buffers.load(self._moved + self._attached.group.sum(changes * share if share > 0 else changes.zero_()))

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
        self._shards = self._attached.group
        self._shards.when_broken = _refuse_early_call
        self._is_borrowing = False

    def log(self, values: Mapping[str, Any]) -> None:
        """The values may be sharded, so all parts read them."""
        values = {name: self._attached.whole(value) if isinstance(value, torch.Tensor) else value for name, value in values.items()}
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
        for module in self._attached.modules:
            module.forget_calls()
        self._shards.connect(self._requests.joined)

    def _before_step(self) -> None:
        self._shards.check()
        self._shards.is_interruptible = True

    def _parts(self, keys: list[Key]) -> list[Key]:
        """All parts get the same number of micro-batches."""
        index, count = self._mates.index, self._mates.count
        parts: list[Key] = []
        for epoch, positions in keys:
            size = count * (self._micro_batch_size or max(1, len(positions)))
            for shared in (positions[start : start + size] for start in range(0, len(positions), size)):
                own = shared[len(shared) * index // count : len(shared) * (index + 1) // count]
                parts.append((epoch, own) if own else _Borrowed(epoch, shared[:1]))
        return parts

    def _micro_batch(self, step: Step, samples: Samples, key: Key, later: list[Key]) -> Iterator[Any]:
        """Leaves the weight, the mean loss and the mean gradients of the replica's micro-batch."""
        attached, shards, self._is_borrowing = self._attached, self._shards, isinstance(key, _Borrowed)
        # This part's weight at each call of backward().
        weights: list[float] = []

        def own_weight() -> float:
            return 0 if self._is_borrowing else float(step.weight)

        def before_backward() -> None:
            weights.append(own_weight())
            total = self._meet(True, weights[-1])
            for module in attached.modules:
                module.weight = weights[-1] / total if total > 0 else 0

        # Once the micro-batch has succeeded, the group must last for the update.
        shards.is_interruptible = False
        with shards.computing():
            with _before_each_backward(before_backward):
                yield from super()._micro_batch(step, samples, key, later)
            weight = own_weight()
            total = self._meet(False, weight)
            if any(earlier != weight for earlier in weights):
                raise UsageError("with --shard, step.weight must be set before backward()")
            share = weight / total if total > 0 else 0
            self._replica.average_buffers(share)
            usages = [module.take_usage() for module in attached.modules]
            loss = torch.tensor([step.loss * share if share > 0 else 0], dtype=torch.float64)
            loss, *usages = shards.sum(torch.cat([loss, *usages])).split([1, *map(len, usages)])
        attached.take_gradients({module: module.used_by_any(usage) for module, usage in zip(attached.modules, usages, strict=True)})
        self._own_count -= self._is_borrowing
        step.weight, step.loss = total, float(loss) if total > 0 else math.nan

    def _meet(self, is_backward: bool, weight: float) -> float:
        """Returns the replica's weight. The parts call this before each backward pass and at the end of a micro-batch."""
        backwards, total = self._shards.sum(torch.tensor([is_backward, weight], dtype=torch.float64)).tolist()
        if backwards not in (0, self._mates.count):
            raise UsageError("with --shard, call backward() for every micro-batch; to leave one out, set step.weight = 0 before that")
        return float(total)

    def _group(self) -> tuple[collectives.Allreduce, int | None] | None:
        """The trainers with the same part sum first, so that all parts learn if that was interrupted."""
        is_computing = self._computing is not None
        if not (is_computing or self._is_updating):
            return None
        allreduce, replicas = super()._group() or (None, 1)

        def over_all_trainers(values: torch.Tensor) -> torch.Tensor:
            values = torch.zeros_like(values) if is_computing and self._is_borrowing else values
            sums = self._shards.sum(values if allreduce is None else allreduce(values))
            return sums.fill_(math.nan) if self._shards.is_broken else sums

        return over_all_trainers, None if is_computing else (replicas or 1) * self._mates.count

    def _unpack(self) -> Any:
        return packing.unpack(self._replica.state, self._attached.distribute)

    def _save_result(self, request: Message) -> None:
        attached = self._attached
        tensors = dict([*attached.model.named_parameters(), *attached.model.named_buffers()])
        if self._mates.index == 0:
            self._pretrained_files = attached.exporter.write(
                request["path"], request["metadata"], lambda name: [attached.whole(tensors[name])]
            )
        else:
            for name in attached.exporter.names:
                attached.whole(tensors[name])
        attached.gathers_state = True

    def _set_trial_gradients(self) -> None:
        super()._set_trial_gradients()
        self._attached.give_gradients()

    def _describe(self, summary: list[str]) -> Message:
        description = super()._describe(summary) | self._attached.signature
        if self._is_check:
            return description | {"parameters": describe_layout(self._attached.whole_slots)}
        describe_pieces(description, self._attached.pieces, self._mates.index)
        return description


def _refuse_early_call() -> NoReturn:
    raise UsageError("with --shard, the script cannot use the model between attach() and job.epochs(); do that inside the loop or after it")


@contextlib.contextmanager
def _before_each_backward(call: Callable[[], None]) -> Iterator[None]:
    """The passes that reentrant checkpointing starts within another one do not count."""
    backward = torch.autograd.backward

    def announced(*args: Any, **kwargs: Any) -> Any:
        if torch._C._current_graph_task_id() == -1:
            call()
        return backward(*args, **kwargs)

    torch.autograd.backward = announced
    try:
        yield
    finally:
        torch.autograd.backward = backward
