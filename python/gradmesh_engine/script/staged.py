"""A script under `--pipeline`. All stages of a replica run it in step, each with all samples and some of the model's layers."""

import contextlib
import math
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

import torch
from torch import nn

from ..compat.torch import checking_gradient_inputs, has_forward_hooks
from ..errors import PeerLostError, UsageError, warn_of_result
from ..model.pretrained import Pretrained
from ..node.channel import Channel
from ..node.protocol import Export, Join, Squares, Update
from ..node.replies import ModuleDescription, Status
from ..node.settings import PartSpec, Settings
from ..parts.calls import Arguments, intercept
from ..parts.cuts import Plan, decode_plan
from ..parts.split import Peers, Piece, describe_pieces
from ..parts.trace import SkippedProducts
from ..step.step_sum import Totals
from .attached import Attached
from .description import describe_loop, describe_model
from .placement import DeferredMoves
from .replica import Replica
from .requests import Requests
from .samples import MicroBatch, Samples
from .split import Split
from .staged_objects import StagedObjects
from .state import ScriptState
from .trainer import Limits, Positions, Share, Trainer


class StagedAttached(Attached):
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
        self.staged = StagedObjects(self.model, modules, self.optimizers, self.processors, *self._place)
        self._foreign = {id(parameter) for parameter in self.staged.foreign}

    def pretrained(self) -> Pretrained:
        return Pretrained(self.model, self.staged.trained, self.processors)


class StagedSplit(Split):
    attached: StagedAttached
    peers: Peers

    def __init__(self, objects: Sequence[Any], settings: Settings, channel: Channel, moves: DeferredMoves) -> None:
        assert settings.split is not None
        # The submitting node has no plan yet, and plays the first stage.
        self.peers = Peers(channel, settings.part or PartSpec(index=0, **settings.split))
        self._plan = decode_plan(settings.found["stages"]) if "stages" in settings.found else None
        attached = StagedAttached(objects, settings, self.peers, moves, self._plan)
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
            warn_of_result(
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


class PlanningTrainer(Trainer):
    """Runs a script on the submitting node until its first micro-batch calls the model, which shows where the model can be cut.

    The first trainers cannot do that, because each of them must know its stage before it loads any weights. Nothing is computed here.

    Args:
        summary: Sentences for the job's log.
    """

    is_main = False

    def __init__(self, state: ScriptState, split: Split, requests: Requests, settings: Settings, summary: list[str]) -> None:
        assert isinstance(split, StagedSplit)
        super().__init__(state)
        self._split, self._requests, self._settings, self._summary = split, requests, settings, summary
        self.output_dir = tempfile.mkdtemp(dir=settings.scratch, prefix=".output-")
        self._limits: Limits | None = None
        self._samples: Samples | None = None
        intercept(split.attached.model, "", self._call)

    def begin(self, limits: Limits) -> None:
        self._limits = limits

    def use(self, samples: Samples) -> None:
        self._split.attached.check_unattached()

    def next_in_step(self, samples: Samples) -> Share:
        self._samples, layout, size = samples, samples.layout, samples.size.batch_size
        batch = len(samples.batch_at(0, 0))
        if layout.batches == 1 and batch <= (layout.micro_batch_size or batch):
            self._summary.append("pipeline: a step has one micro-batch, so the stages take turns; set micro_batch_size in job.steps()")
        # Two samples are enough.
        return Share(Positions(0, 0, min(size, math.ceil(2 * size / batch))), tuple, is_local=True)

    def report(self, totals: Totals, fields: Status) -> None:
        raise UsageError("the first micro-batch does not call the attached module, which --pipeline needs; call it as in model(inputs)")

    def _call(self, _name: str, proceed: Callable[[Arguments], Any], arguments: Arguments) -> Any:
        if self._limits is None:
            raise UsageError("with --pipeline, the script cannot call the model between attach() and job.epochs(); do that inside the loop")
        if self._samples is not None and torch.is_grad_enabled():
            self._describe(partial(proceed, arguments), self._samples, self._limits)
        with torch.no_grad(), SkippedProducts():
            return proceed(arguments)

    def _describe(self, run: Callable[[], Any], samples: Samples, limits: Limits) -> NoReturn:
        """Answers the request `open`. The node then ends this process."""
        split, settings = self._split, self._settings
        plan = split.staged.plan_stages(run, settings.cuts, settings.plan.get("stageMemory") or [])
        summary = [*self._summary, *plan.summary(split.attached.model)]
        with tempfile.TemporaryFile(dir=settings.scratch) as initial:
            loop = describe_loop(split, samples, limits, 0, summary, {"stages": plan.encode()})
            self._requests.reply(describe_model(split, settings, {}, initial) | loop)
            self._requests.next()
        raise AssertionError("a script that is only inspected gets no further request")
