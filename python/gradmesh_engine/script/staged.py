"""A script under `--pipeline`. All stages of a replica run it in step, each with all samples and some of the model's layers."""

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

import torch

from ..channel import Message, bytes_of
from ..errors import MateLostError, UsageError
from ..parts.calls import Arguments, intercept
from ..parts.cuts import Plan, decode_plan, plan_stages
from ..parts.split import Piece, describe_pieces
from ..parts.trace import SkippedProducts
from . import packing
from .collectives import Allreduce
from .job import Step
from .part_job import PartJob, mates_of
from .placement import DeferredMoves
from .replica import Replica
from .requests import Requests
from .samples import Key, Samples
from .staged_objects import StagedAttached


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

    def buffers_of(self, owns: Callable[[str], bool]) -> torch.Tensor:
        """Returns the values of some buffers, with zeros in the places of the others."""
        self._buffers.check_bound()
        values = self._buffers.read(torch.empty_like(self._moved))
        for slot in self._buffers.slots:
            if not owns(slot.name):
                slot.view(values).zero_()
        return values

    def load_buffers(self, values: torch.Tensor) -> None:
        self._buffers.load(values)


class StagedJob(PartJob):
    _attached: StagedAttached
    _replica: _StagedReplica

    def __init__(self, objects: Sequence[Any], requests: Requests, moves: DeferredMoves) -> None:
        settings, mates = requests.settings, mates_of(requests)
        self._plan = None if settings["mode"] == "check" else decode_plan(json.loads(settings["findings"])["stages"])
        super().__init__(StagedAttached(objects, settings, mates, moves, self._plan), requests, mates)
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
        return MateLostError() if not self._is_check and self._attached.calls.is_interrupted else error

    def _open_replica(self) -> Replica:
        return _StagedReplica(self._attached, self._requests.settings, self._requests.channel)

    def _call(self, _name: str, proceed: Callable[[Arguments], Any], arguments: Arguments) -> Any:
        return self._attached.calls.call(proceed, arguments)

    def _begin(self) -> None:
        super()._begin()
        self._has_epochs = True
        if not self._is_check:
            self._attached.share_state_dict()

    def _join(self) -> None:
        self._attached.calls.reset()

    def _before_step(self) -> None:
        self._attached.link.take_waited_ms()
        # The script, or an averaging round, may have written to the parameters in ways that PyTorch does not count.
        self._attached.calls.lent_for = None

    def _drop_step(self) -> None:
        super()._drop_step()
        self._attached.calls.reset()

    def _micro_batch(self, step: Step, samples: Samples, key: Key, later: list[Key]) -> Iterator[Any]:
        """Adds the gradients of the micro-batches that this stage has finished meanwhile, and leaves their weight and mean loss."""
        request, calls = self._requests.pending, self._attached.calls
        is_last = key == self._requested_parts(request, samples)[0][-1]
        calls.begin_micro_batch(self._replica.add_gradients)
        yield from super()._micro_batch(step, samples, key, later)
        finished = calls.end_micro_batch(step.loss, step.weight, is_last)
        step.weight = sum(weight for _, weight in finished)
        step.loss = sum(loss * weight for loss, weight in finished if weight > 0) / step.weight if step.weight > 0 else math.nan
        if is_last and request["index"] == request["pieces"] - 1:
            calls.return_tied_gradients(self._replica.add_to_sum)
            self._compare_stages()

    def _compare_stages(self) -> None:
        """Gives each buffer the values of the stage that owns it, and checks that the script has led all stages to the same rate."""
        attached, mates = self._attached, self._mates
        buffers = self._replica.buffers_of(lambda name: attached.owners.get(name, 0) == mates.index)
        with attached.link.waiting():
            messages = mates.gather(bytes_of(torch.cat([torch.tensor([attached.rate() or 0.0]), buffers])))
        values = torch.stack([torch.frombuffer(bytearray(message), dtype=torch.float32) for message in messages])
        if not torch.allclose(values[:, 0], values[0, 0], atol=0):
            raise UsageError(
                "the stages have different learning rates; with --pipeline, only the last one sees the loss of a micro-batch, "
                "so give the scheduler step.loss or a validation score"
            )
        self._replica.load_buffers(values[:, 1:].sum(0))

    def _step_report(self) -> Message:
        return {"waitMs": self._attached.link.take_waited_ms()}

    def _answer(self, request: Message) -> Message:
        reply = super()._answer(request)
        self._own_squares = float(reply.get("squares", self._own_squares))
        return reply

    def _exchange(self, step: Step, samples: Samples) -> Iterator[Any]:
        if self._is_check:
            yield from self._trial_batch(samples)
        attached = self._attached
        attached.norms = None
        yield from super()._exchange(step, samples)
        request = self._requests.pending
        # JSON has null for a number that is not finite.
        norm = math.nan if request["gradientNorm"] is None else request["gradientNorm"]
        denominator = request["denominator"] or math.inf
        attached.norms = (norm / denominator, math.sqrt(self._own_squares) / denominator)
        attached.calls.lent_for = None
        if math.isnan(norm):
            # A loss scaler must skip the step on all stages.
            for slot in attached.slots:
                slot.tensor.grad = torch.full_like(slot.tensor, math.nan)

    def _save_result(self, request: Message) -> None:
        attached = self._attached
        buffers = dict(attached.model.named_buffers())

        def blocks(name: str) -> Iterator[torch.Tensor]:
            return iter([buffers[name]]) if name in buffers else attached.blocks_for(name, [0])

        if self._mates.index == 0:
            self._pretrained_files = attached.exporter.write(request["path"], request["metadata"], blocks)
        else:
            for name in attached.exporter.names:
                list(blocks(name))

    def _describe(self, summary: list[str]) -> Message:
        attached = self._attached
        if self._is_check:
            assert self._plan is not None
            self._submitted |= {"stages": self._plan.encode(), "stageSizes": self._stage_sizes}
            return super()._describe([*summary, *self._plan.summary(attached.model)]) | attached.signature
        description = super()._describe(summary) | attached.signature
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
        attached, settings = self._attached, self._requests.settings
        memory, optimized = settings["plan"].get("stageMemory") or [], [slot.name for slot in attached.slots]
        plan = plan_stages(attached.model, run, self._mates.count, settings.get("cuts") or [], memory, optimized)
        # The script decides how batches are divided.
        self._plan = Plan(plan.stages, plan.skippable, plan.written, divides=True)
        assert self._samples is not None
        self._inspect(self._samples)

    def _set_trial_gradients(self) -> None:
        """Measures the state of each stage's optimizers instead, and leaves the whole model without gradients."""
        attached = self._attached
        assert self._plan is not None
        users = self._plan.users(attached.model)
        self._stage_sizes = [
            attached.try_stage([slot.tensor for slot in attached.slots if users[slot.name][0] == stage], self._sizes)
            for stage in range(self._mates.count)
        ]

    def _sizes(self) -> Message:
        return packing.sizes_for(self._state())
