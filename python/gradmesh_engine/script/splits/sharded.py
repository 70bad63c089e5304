"""A script under `--shard`. All parts of a replica run it in step, each with some of the samples and some rows of every parameter."""

import contextlib
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NoReturn

import torch
from torch import nn

from ...compat.torch import checking_gradient_inputs
from ...compat.torch_distributed import local_tensor
from ...differences import report_difference
from ...errors import PeerLostError, UsageError, examples
from ...model.pretrained import Pretrained
from ...model.tensors import lay_out
from ...node.channel import Channel
from ...node.protocol import Export, Join, Update
from ...node.replies import ModuleDescription
from ...node.settings import Settings
from ...parts.split import Peers, describe_pieces
from ..gradients.collectives import Allreduce
from ..gradients.replica import Replica
from ..loaders.samples import MicroBatch
from ..objects.attached import Attached
from .placement import DeferredMoves
from .sharded_objects import ShardedObjects, check_gradient_input
from .split import Split


class ShardedAttached(Attached):
    """Its `slots` and `frozen` hold this part's rows as ordinary tensors."""

    keeps_gradients = False

    def __init__(self, objects: Sequence[Any], settings: Settings, peers: Peers, moves: DeferredMoves) -> None:
        self._place = (peers, moves, settings.scratch)
        super().__init__(objects)
        self.parameters: list[Any] = [slot.tensor for slot in self.slots]
        self.pieces = [self.sharded.piece_of(parameter) for parameter in self.parameters]
        self.slots = lay_out([(slot.name, local_tensor(slot.tensor).detach()) for slot in self.slots])
        self.frozen = {name: local_tensor(parameter) for name, parameter in self.frozen.items()}

    def _prepare(self, trained: list[nn.Module]) -> None:
        modules = trained + self.other_modules()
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


class ShardedSplit(Split):
    attached: ShardedAttached
    peers: Peers
    divides_batches = True

    def __init__(self, objects: Sequence[Any], settings: Settings, channel: Channel, moves: DeferredMoves) -> None:
        assert settings.part is not None
        self.peers = Peers(channel, settings.part)
        attached = ShardedAttached(objects, settings, self.peers, moves)
        super().__init__(attached, Replica(attached, settings, channel))
        self._sharded, self._group = attached.sharded, attached.sharded.group
        self._group.when_broken = _refuse_early_call
        self._has_ranks = settings.ranks is not None
        limited = [
            name for name, layer in attached.model.named_modules() if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm
        ]
        if limited and self.peers.index == 0:
            report_difference(f"with --shard, max_norm shortens only a copy of the rows of {examples(limited)}, and not the stored weights")

    def divide(self, samples: MicroBatch, size: int | None) -> list[MicroBatch]:
        """All parts get the same number of micro-batches. One without samples of its own computes another part's with the weight 0."""
        micro_batches = []
        for shared in super().divide(samples, size and size * self.peers.count):
            own = shared.positions[self._sharded.driver.share_of(len(shared.positions))]
            micro_batches.append(MicroBatch(samples.epoch, own or shared.positions[:1], is_filler=not own))
        return micro_batches

    def assign(self, ranks: list[list[MicroBatch]]) -> list[MicroBatch]:
        """The parts take the ranks in turn."""
        micro_batches = []
        for start in range(0, len(ranks), self.peers.count):
            together = ranks[start : start + self.peers.count]
            own = together[self.peers.index] if self.peers.index < len(together) else []
            most = max(together, key=len)
            for longest, batch in itertools.zip_longest(most, own):
                micro_batches.append(batch or MicroBatch(longest.epoch, longest.positions, is_filler=True))
        return micro_batches

    @contextlib.contextmanager
    def micro_batch(self) -> Iterator[None]:
        self._buffers_before = self.replica.read_buffers()
        # Once the micro-batch has succeeded, the group must last for the update.
        self._group.is_interruptible = False
        with self._group.computing(), checking_gradient_inputs(check_gradient_input):
            yield

    def backward_pass(self, weight: Callable[[], float]) -> contextlib.AbstractContextManager[None]:
        return self._sharded.backward_pass(weight())

    def end_micro_batch(self, micro_batch: MicroBatch, loss: float, weight: float, is_last: bool) -> tuple[float, float]:
        loss, total = self._sharded.end_micro_batch(loss, weight)
        if len(self._buffers_before) > 0:
            # All parts get the weighted mean of the changes of the buffers. With ranks, at most one part has any.
            changes = self.replica.read_buffers() - self._buffers_before
            if not self._has_ranks:
                changes = changes * (weight / total) if weight > 0 else changes.zero_()
            self.replica.load_buffers(self._buffers_before + self._group.sum(changes))
        self.attached.take_gradients()
        return loss, total

    def begin_update(self, update: Update) -> None:
        self.attached.give_gradients()

    def over_all_trainers(self, over_replicas: Allreduce | None, is_filler: bool) -> tuple[Allreduce | None, int]:
        def allreduce(values: torch.Tensor) -> torch.Tensor:
            return self._sharded.sum_over_trainers(torch.zeros_like(values) if is_filler else values, over_replicas)

        return allreduce, self.peers.count

    def values_to_log(self, values: Mapping[str, Any]) -> Mapping[str, Any]:
        """The values may be sharded, so all parts read them."""
        values = {name: self._sharded.whole(value) if isinstance(value, torch.Tensor) else value for name, value in values.items()}
        return values if self.peers.index == 0 and not self._group.is_broken else {}

    def explain(self, error: BaseException) -> BaseException:
        """The script may have failed on the zeros that it computes with once the group is broken."""
        if isinstance(error, RuntimeError) and "mixed torch.Tensor and DTensor" in str(error):
            return UsageError(
                "with --shard, the script combines a sharded parameter with an ordinary tensor outside of the model; "
                "attach a copy of the model as a module, make other copies after attach(), and compute terms of the loss in forward()"
            ).with_traceback(error.__traceback__)
        if isinstance(error, RuntimeError) and "require placement changes" in str(error):
            return UsageError(
                f"with --shard, PyTorch cannot apply {str(error).partition(':')[0]} in place to a result that spans the parts; "
                "if an optimizer such as Adafactor does that, use one such as AdamW"
            ).with_traceback(error.__traceback__)
        if isinstance(error, RuntimeError) and "out of bounds for storage of size 0" in str(error):
            return UsageError(
                "with --shard, the script uses weights that an earlier pass has freed, as a gradient penalty with create_graph=True does; "
                "train it without --shard"
            ).with_traceback(error.__traceback__)
        return PeerLostError() if self._group.is_interruptible and self._group.is_broken else error

    def run_alone(self, on_model_call: Callable[[], None]) -> None:
        self._group.when_broken = on_model_call

    def before_request(self) -> None:
        # Between two requests, the group must stay open for an update, which may come after its generation has ended.
        self._group.is_interruptible, self._group.when_broken = False, self._group.raise_lost

    def join(self, request: Join) -> None:
        self._sharded.driver.join(request)

    def before_step(self) -> None:
        self._group.check()
        self._group.is_interruptible = True

    def before_update(self, update: Update) -> None:
        if update.ranks is None:
            # This is a local step of a round. The end of the generation undoes it, so the other parts may never get to it.
            self._group.is_interruptible, self._group.when_broken = True, lambda: None

    def can_move(self, index: int) -> bool:
        return not self._sharded.driver.is_padded(self.attached.pieces[index])

    def hold_slots(self) -> None:
        self.attached.hold_slots()

    def distribute(self, local: torch.Tensor, shape: list[int] | None) -> torch.Tensor:
        return self._sharded.driver.distribute(local, shape)

    def describe(self, description: ModuleDescription) -> None:
        description.update(self._sharded.signature)  # type: ignore[typeddict-item]
        describe_pieces(description, self.attached.pieces, self.peers.index)

    def warnings(self) -> list[str]:
        # With ranks, batch normalization sees whole batches.
        return [warning for warning in self._sharded.warnings if not (self._has_ranks and "batch normalization" in warning)]

    def save_result(self, request: Export) -> list[str]:
        return self._sharded.save_result(request.path, request.metadata)

    def skip_result(self) -> None:
        self._sharded.gather_state()


def _refuse_early_call() -> NoReturn:
    raise UsageError("with --shard, the script cannot use the model between attach() and job.epochs(); do that inside the loop or after it")
