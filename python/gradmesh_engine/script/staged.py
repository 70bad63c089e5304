"""A script under `--pipeline`. All stages of a replica run it in step, each with all samples and some of the model's layers."""

import json
import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

import torch
from torch import nn

from ..channel import Message
from ..errors import MateLostError, UsageError
from ..parts.calls import Arguments, intercept
from ..parts.cuts import Plan, decode_plan
from ..parts.split import Mates, Piece, describe_pieces
from ..parts.trace import SkippedProducts
from ..pretrained import Pretrained
from . import packing
from .attached import Attached
from .collectives import Allreduce
from .job import Step
from .part_job import PartJob, mates_of
from .placement import DeferredMoves
from .replica import Replica
from .requests import Requests
from .samples import Key, Samples
from .staged_objects import StagedObjects


class StagedAttached(Attached):
    """Its `slots` and `frozen` hold the parameters that this stage owns."""

    def __init__(self, objects: Sequence[Any], settings: Message, mates: Mates, moves: DeferredMoves, plan: Plan | None) -> None:
        self._place = (mates, moves, os.path.dirname(settings["source"]), plan)
        self._foreign: set[int] = set()
        super().__init__(objects)
        self.frozen = {name: parameter for name, parameter in self.frozen.items() if plan and id(parameter) not in self._foreign}

    def _optimized(self) -> set[int]:
        return super()._optimized() - self._foreign

    def _prepare(self, trained: list[nn.Module]) -> None:
        modules = trained + [value for value in self.others if isinstance(value, nn.Module)]
        self.staged = StagedObjects(self.model, modules, self.optimizers, self.processors, *self._place)
        self._foreign = {id(parameter) for parameter in self.staged.foreign}

    def pretrained(self) -> Pretrained:
        return Pretrained(self.model, self.staged.trained, self.processors)


class _StagedReplica(Replica):
    def add_to_sum(self, name: str, place: slice, values: torch.Tensor) -> None:
        """Adds weighted gradients that another stage has computed to a range of a parameter's sum."""
        for index, slot in enumerate(self._slots):
            if slot.name == name:
                flat = slot.view(self._sums).view(-1)
                if index not in self._used:
                    flat.zero_()
                    self._used.add(index)
                flat[place] += values.to(flat.device)

    def merge_buffers(self, staged: StagedObjects, rate: float) -> None:
        self._buffers.check_bound()
        values = self._buffers.read(torch.empty_like(self._moved))
        self._buffers.load(staged.merge_buffers(self._buffers.slots, self._committed, values, rate))


class StagedJob(PartJob):
    _attached: StagedAttached
    _replica: _StagedReplica

    def __init__(self, objects: Sequence[Any], requests: Requests, moves: DeferredMoves) -> None:
        settings, mates = requests.settings, mates_of(requests)
        self._plan = None if settings["mode"] == "check" else decode_plan(json.loads(settings["findings"])["stages"])
        super().__init__(StagedAttached(objects, settings, mates, moves, self._plan), requests, mates)
        self._staged = self._attached.staged
        if not self._is_check:
            self._submitted["sizes"] = self._submitted["stageSizes"][mates.index]
        self._own_squares = 0.0
        self._has_epochs = False
        intercept(self._attached.model, "", self._call_at_submission if self._is_check else self._call)

    def log(self, values: Mapping[str, Any]) -> None:
        """Only the last stage has the model's outputs."""
        if self._mates.index == self._mates.count - 1:
            super().log(values)

    def explain(self, error: BaseException) -> BaseException:
        """The script may have failed on the placeholders that it gets once the generation has ended."""
        return MateLostError() if not self._is_check and self._staged.calls.is_interrupted else error

    def _open_replica(self) -> Replica:
        return _StagedReplica(self._attached, self._requests.settings, self._requests.channel)

    def _call(self, _name: str, proceed: Callable[[Arguments], Any], arguments: Arguments) -> Any:
        return self._staged.calls.call(proceed, arguments)

    def _begin(self) -> None:
        super()._begin()
        self._has_epochs = True
        if not self._is_check:
            self._staged.share_state_dict()

    def _join(self) -> None:
        self._staged.calls.reset()

    def _before_step(self) -> None:
        self._staged.link.take_waited_ms()
        # The script, or an averaging round, may have written to the parameters in ways that PyTorch does not count.
        self._staged.calls.lent_for = None

    def _drop_step(self) -> None:
        super()._drop_step()
        self._staged.calls.reset()

    def _micro_batch(self, step: Step, samples: Samples, key: Key, later: list[Key]) -> Iterator[Any]:
        """Adds the gradients of the micro-batches that this stage has finished meanwhile, and leaves their weight and mean loss."""
        request, calls = self._requests.pending, self._staged.calls
        is_last = key == self._requested_parts(request, samples)[0][-1]
        calls.begin_micro_batch(self._replica.add_gradients)
        yield from super()._micro_batch(step, samples, key, later)
        finished = calls.end_micro_batch(step.loss, step.weight, is_last)
        step.weight = sum(weight for _, weight in finished)
        step.loss = sum(loss * weight for loss, weight in finished if weight > 0) / step.weight if step.weight > 0 else math.nan
        if is_last and request["index"] == request["pieces"] - 1:
            calls.return_tied_gradients(self._replica.add_to_sum)
            self._replica.merge_buffers(self._staged, self._attached.rate() or 0.0)

    def _step_report(self) -> Message:
        return {"waitMs": self._staged.link.take_waited_ms()}

    def _answer(self, request: Message) -> Message:
        reply = super()._answer(request)
        self._own_squares = float(reply.get("squares", self._own_squares))
        return reply

    def _exchange(self, step: Step, samples: Samples) -> Iterator[Any]:
        if self._is_check:
            yield from self._trial_batch(samples)
        self._staged.begin_step()
        yield from super()._exchange(step, samples)
        request = self._requests.pending
        # JSON has null for a number that is not finite.
        norm = math.nan if request["gradientNorm"] is None else request["gradientNorm"]
        denominator = request["denominator"] or math.inf
        self._staged.begin_update(norm / denominator, math.sqrt(self._own_squares) / denominator, self._attached.loss_scale())

    def _save_result(self, request: Message) -> None:
        self._pretrained_files = self._staged.save_result(request["path"], request["metadata"])

    def _describe(self, summary: list[str]) -> Message:
        attached = self._attached
        if self._is_check:
            assert self._plan is not None
            self._submitted |= {"stages": self._plan.encode(), "stageSizes": self._stage_sizes}
            description = super()._describe([*summary, *self._plan.summary(attached.model)])
            return description | self._staged.signature | {"notes": self._staged.warnings}
        description = super()._describe(summary) | self._staged.signature
        describe_pieces(description, [Piece(slot.name, slot.tensor) for slot in attached.slots], self._mates.index)
        return description

    # At submission, the script runs until its first micro-batch calls the model, because only that shows where the model can be cut.

    def _use(self, samples: Samples) -> None:
        if self._is_check:
            self._samples = samples
        else:
            super()._use(samples)

    def _wait_for_step(self) -> bool:
        return self._is_check or super()._wait_for_step()

    def _group(self) -> tuple[Allreduce, int | None] | None:
        return None if self._is_check else super()._group()

    def _trial_batch(self, samples: Samples) -> Iterator[Any]:
        epoch, positions = samples.batch_at(0, 0)
        size = self._micro_batch_size or len(positions)
        if len(positions) <= size:
            self._summary.append("pipeline: a step has one micro-batch, so the stages take turns; set micro_batch_size in job.steps()")
        self._is_in_step = True
        samples.start()
        yield from super(PartJob, self)._micro_batch(Step(self, 0), samples, (epoch, positions[: min(size, 2)]), [])
        raise UsageError("the first micro-batch does not call the attached module, which --pipeline needs; call it as in model(inputs)")

    def _call_at_submission(self, _name: str, proceed: Callable[[Arguments], Any], arguments: Arguments) -> Any:
        if not self._has_epochs:
            raise UsageError("with --pipeline, the script cannot call the model between attach() and job.epochs(); do that inside the loop")
        if self._is_in_step and torch.is_grad_enabled():
            self._cut(partial(proceed, arguments))
        with torch.no_grad(), SkippedProducts():
            return proceed(arguments)

    def _cut(self, run: Callable[[], Any]) -> NoReturn:
        settings = self._requests.settings
        self._plan = self._staged.plan_stages(run, settings.get("cuts") or [], settings["plan"].get("stageMemory") or [])
        assert self._samples is not None
        self._inspect(self._samples)

    def _set_trial_gradients(self) -> None:
        """Measures the state of each stage's optimizers instead, and leaves the whole model without gradients."""
        assert self._plan is not None
        self._stage_sizes = self._staged.measure_stages(self._plan, lambda: packing.sizes_for(self._state()))
