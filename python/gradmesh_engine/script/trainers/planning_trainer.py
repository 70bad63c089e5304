"""Finds out where the model of a script under `--pipeline` can be cut."""

import math
import tempfile
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import torch

from ...errors import UsageError
from ...node.replies import Status
from ...node.settings import Settings
from ...parts.calls import Arguments, intercept
from ...parts.trace import SkippedProducts
from ...step.step_sum import Totals
from ..loaders.samples import Samples
from ..splits.pipeline import PipelineSplit
from ..splits.split import Split
from ..state.script_state import ScriptState
from .description import describe_loop, describe_model
from .requests import Requests
from .trainer import Limits, Positions, Share, Trainer


class PlanningTrainer(Trainer):
    """Runs a script on the submitting node until its first micro-batch calls the model, which shows where the model can be cut.

    The first trainers cannot do that, because each of them must know its stage before it loads any weights. Nothing is computed here.

    Args:
        summary: Sentences for the job's log.
    """

    is_main = False

    def __init__(self, state: ScriptState, split: Split, requests: Requests, settings: Settings, summary: list[str]) -> None:
        assert isinstance(split, PipelineSplit)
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
            loop = describe_loop(split, samples, limits, 0, summary, {"stages": plan.encode()}, self._settings.skip_model)
            self._requests.reply(describe_model(split, settings, {}, initial) | loop)
            self._requests.next()
        raise AssertionError("a script that is only inspected gets no further request")
