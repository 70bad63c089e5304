"""A script under `--pipeline`. All stages of a replica run it in step, each with all samples and some of the model's layers."""

import contextlib
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import nn

from ...compat.torch import checking_gradient_inputs, has_forward_hooks
from ...differences import report_difference
from ...errors import PeerLostError, UsageError
from ...model.pretrained import Pretrained
from ...node.channel import Channel
from ...node.protocol import Export, Join, Squares, Update
from ...node.replies import ModuleDescription, Status
from ...node.settings import PartSpec, Settings
from ...parts.calls import intercept
from ...parts.cuts import Plan, decode_plan
from ...parts.split import Peers, Piece, describe_pieces
from ..gradients.replica import Replica
from ..loaders.samples import MicroBatch
from ..objects.attached import Attached
from .pipeline_objects import PipelineObjects
from .placement import DeferredMoves
from .split import Split


class PipelineAttached(Attached):
    """Its `slots` and `frozen` hold the parameters that this stage owns."""

    keeps_gradients = False

    def __init__(self, objects: Sequence[Any], settings: Settings, peers: Peers, moves: DeferredMoves, plan: Plan | None) -> None:
        self._place = (peers, moves, settings.scratch, plan)
        self._foreign: set[int] = set()
        super().__init__(objects, places_frozen=False)
        self._placed |= {id(parameter) for parameter in self.staged.trained}
        self.frozen = {name: parameter for name, parameter in self.frozen.items() if plan and id(parameter) not in self._foreign}

    def _optimized(self) -> set[int]:
        return super()._optimized() - self._foreign

    def _prepare(self, trained: list[nn.Module]) -> None:
        modules = trained + self.other_modules()
        self.staged = PipelineObjects(self.model, modules, self.optimizers, self.processors, *self._place)
        self._foreign = {id(parameter) for parameter in self.staged.foreign}

    def pretrained(self) -> Pretrained:
        return Pretrained(self.model, self.staged.trained, self.processors)


class PipelineSplit(Split):
    attached: PipelineAttached
    peers: Peers

    def __init__(self, objects: Sequence[Any], settings: Settings, channel: Channel, moves: DeferredMoves) -> None:
        assert settings.split is not None
        # The submitting node has no plan yet, and plays the first stage.
        self.peers = Peers(channel, settings.part or PartSpec(index=0, **settings.split))
        self._plan = decode_plan(settings.found["stages"]) if "stages" in settings.found else None
        attached = PipelineAttached(objects, settings, self.peers, moves, self._plan)
        super().__init__(attached, Replica(attached, settings, channel))
        self.staged = attached.staged
        self._own_squares = 0.0
        # Only the last stage has a loss. One that is NaN only in later steps has another cause.
        self._may_warn_of_nan = self._plan is not None and self.peers.index == self.peers.count - 1
        if self._plan is not None:
            intercept(attached.model, "", lambda _name, proceed, arguments: self.staged.calls.call(proceed, arguments))

    @contextlib.contextmanager
    def micro_batch(self) -> Iterator[None]:
        if self._plan is None:
            yield
            return
        self.staged.calls.begin_micro_batch(self.replica.add_gradients)
        with checking_gradient_inputs(self.staged.calls.check_gradient_input):
            yield

    def end_micro_batch(self, micro_batch: MicroBatch, loss: float, weight: float, is_last: bool) -> tuple[float, float]:
        """Returns the mean loss and the weight of the micro-batches that this stage has finished meanwhile, and has added already."""
        if math.isnan(loss) and weight > 0 and self._may_warn_of_nan:
            self._may_warn_of_nan = False
            report_difference(
                "the loss is NaN; with --pipeline, the parameters of other stages hold NaN, so leave a penalty on the weights to "
                "the optimizer"
            )
        finished = [] if self._plan is None else self.staged.calls.end_micro_batch(loss, weight, is_last)
        total = sum(weight for _, weight in finished)
        return sum(loss * weight for loss, weight in finished if weight > 0) / total if total > 0 else math.nan, total

    def end_step(self) -> None:
        if self._plan is None:
            return
        replica = self.replica
        self.staged.calls.return_tied_gradients(replica.sum.add_to_range)
        before, now = replica.reducer.buffers_before.cpu(), replica.read_buffers().cpu()
        replica.load_buffers(self.staged.merge_buffers(replica.buffer_slots, before, now, self.attached.rate() or 0.0))

    def drop_step(self) -> None:
        self.staged.calls.reset()

    def report(self) -> Status:
        return {} if self._plan is None else {"waitMs": self.staged.link.take_waited_ms()}

    def begin_update(self, update: Update) -> None:
        self._may_warn_of_nan = False
        norm = math.nan if update.gradient_norm is None else update.gradient_norm
        denominator = update.denominator or math.inf
        self.staged.begin_update(norm / denominator, math.sqrt(self._own_squares) / denominator, self.attached.loss_scale())

    def gradient_squares(self, request: Squares) -> float:
        self._own_squares = super().gradient_squares(request)
        return self._own_squares

    def values_to_log(self, values: Mapping[str, Any]) -> Mapping[str, Any]:
        """Only the last stage has the model's outputs."""
        return values if self.peers.index == self.peers.count - 1 else {}

    def explain(self, error: BaseException) -> BaseException:
        """The script may have failed on the placeholders that stand for what other stages have."""
        if isinstance(error, RuntimeError) and "refers to a single memory location" in str(error):
            return UsageError(
                "the script writes to a tensor without memory of its own, which under --pipeline the parameters of other stages are; "
                "change only parameters whose grad is not None, or use --shard"
            ).with_traceback(error.__traceback__)
        if self._plan is None:
            return error
        if self.staged.calls.is_interrupted:
            return PeerLostError()
        if self.staged.calls.has_given_placeholders and re.search(r"\b(nan|finite)\b", str(error), re.IGNORECASE):
            advice = "with --pipeline, all stages but the last get NaN as the model's output, so check step.loss after the inner loop"
            return UsageError(f"{error}; {advice}").with_traceback(error.__traceback__)
        if isinstance(error, LookupError) and any(map(has_forward_hooks, self.attached.model.modules())):
            advice = "with --pipeline, the hooks of a layer run only on its own stage, so return what they collect from forward()"
            return UsageError(f"{type(error).__name__}: {error}; {advice}").with_traceback(error.__traceback__)
        return error

    def begin(self) -> None:
        self.staged.share_state_dict()

    def join(self, request: Join) -> None:
        self.staged.calls.reset()

    def before_step(self) -> None:
        self.staged.begin_step()
        self.staged.link.take_waited_ms()
        # The script, or an averaging round, may have written to the parameters in ways that PyTorch does not count.
        self.staged.calls.tied.lent_for = None

    def describe(self, description: ModuleDescription) -> None:
        description.update(self.staged.signature)  # type: ignore[typeddict-item]
        if self._plan is not None:
            describe_pieces(description, [Piece(slot.name, slot.tensor) for slot in self.attached.slots], self.peers.index)  # type: ignore[arg-type]

    def warnings(self) -> list[str]:
        return self.staged.warnings

    def save_result(self, request: Export) -> list[str]:
        return self.staged.save_result(request.path, request.metadata)
