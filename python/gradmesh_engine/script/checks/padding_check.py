"""Finds out whether a loss depends on the padding or the order of its samples, and tells `Padding` what that allows."""

import itertools
from collections.abc import Generator, Iterable
from typing import Any

from ...data.lengths import Sorting
from ...data.rows import SampleAxes, dense_tensors
from ...differences import report_difference
from ...errors import logger
from ..loaders.indexed import IndexedSamples
from ..loaders.padding import Padding, sorting_for
from ..loaders.samples import MicroBatch, Samples
from ..splits.split import Split
from ..state.script_state import ScriptState
from ..trainers.trainer import Trainer
from .several_passes import find_obstacle, may_call_collectives
from .trial_batches import MAX_SEARCHED, MIN_CONTRAST, UnequalSamples, UnreadableError, find_unequal
from .trial_runs import Candidates, Outcome, TrialRuns, TrialStep

# A trainer begins the check this often when the shapes of its micro-batches change.
_ATTEMPTS = 4
# The long samples need be only so many times as long as the short ones, which keeps the trials cheap.
_FIRST_CONTRAST, _LATER_CONTRAST = 4, 2
_ENDED = "sorting_ended"


class PaddingCheck:
    """It computes short and long samples together and apart, as soon as the loader shows any.

    Args:
        name: The name under which the trainers agree on the result.
    """

    def __init__(self, state: ScriptState, split: Split, trainer: Trainer, runs: TrialRuns, padding: Padding, name: str) -> None:
        self._state, self._attached, self._trainer = state, split.attached, trainer
        self._runs, self._padding, self._name = runs, padding, name
        self.is_running = False
        # A variable of the script whose value depends on the number or the order of the passes.
        self.counter: str | None = None
        # Whether any trials have had samples of unequal length, and whether those have added up in another order too.
        self._is_known = self.is_free = False
        self._attempts = _ATTEMPTS
        # The first shapes of a micro-batch, by its number of samples.
        self._shapes: dict[int, list[Any]] = {}
        self._has_reported = False
        # Whether a later check has ended the sorting. The job's state may not say so yet.
        self.has_ended_sorting = False

    def findings(self) -> dict[str, Any]:
        return {"isKnown": self._is_known, "isFree": self.is_free, "sorts": self._padding.sorting is not None, "axes": self._padding.axes}

    def adopt(self, found: dict[str, Any]) -> None:
        self._is_known, self.is_free, self._padding.axes = found["isKnown"], found["isFree"], found["axes"]
        self._padding.sorting = self._sorting() if found["sorts"] else None

    def follow_others(self, step: TrialStep) -> None:
        """Learns whether another trainer has found later that the padding matters, or that sorting does harm."""
        if self._padding.sorting is not None and self._trainer.agree(_ENDED, None)[0]:
            self.end_sorting()
        is_open = self._is_possible(step) and self._padding.axes is None
        if is_open and (axes := self._trainer.agree(self._name, None)[0]) is not None:
            self.adopt({"isKnown": True, "isFree": False, "sorts": False, "axes": axes})

    def end_sorting(self) -> None:
        if self._padding.sorting is not None:
            self._padding.sorting, self.has_ended_sorting = None, True
            self._trainer.agree(_ENDED, True)

    def may_sort(self, samples: Samples) -> bool:
        """Unlike the results of the checks, this is the same on all trainers."""
        settings = self._state.settings
        return self._runs.may_pad and samples.can_sort and not (settings.ranks or settings.has_local_steps or self._state.has_ended_sorting)

    def keep_whole_padding(self, axes: SampleAxes, is_late: bool) -> None:
        self.end_sorting()
        self.adopt({"isKnown": True, "isFree": False, "sorts": False, "axes": axes})
        if not self._trainer.agree(self._name, axes)[1]:
            return
        logger.info("the loss depends on the padding, so each trainer reads whole batches and computes its rows of them")
        if is_late:
            report_difference(
                f"the loss depends on the padding, which the job has found only in step {self._state.steps_taken + 1}, so some parts of "
                "batches have had less of it than in one process; to avoid that, pad to a fixed length"
            )

    def give_up(self, reason: str) -> None:
        """Tells all trainers to do without this check, in which the script has failed."""
        if self._trainer.agree(f"failed_{self._name}", True)[1]:
            logger.info(f"the samples are not sorted by length, and the effect of their padding is not checked, because {reason}")

    def is_due(self, step: TrialStep, values: Any, count: int) -> bool:
        """Whether a micro-batch is the first sign that the loader pads."""
        if self._is_known or self._attempts == 0 or not self._is_possible(step):
            return False
        shapes = [tensor.shape for tensor in dense_tensors(values)]
        is_due = self._shapes.setdefault(count, shapes) != shapes
        self._attempts -= is_due
        return is_due

    def run(self, step: TrialStep, size: int, candidates: Candidates, looks_ahead: bool = False) -> Generator[Any, None, Outcome | None]:
        """Returns None if the step has no samples that show anything. With `looks_ahead`, those of the next steps count too."""
        if not self._is_possible(step) or self._padding.axes is not None or self._trainer.agree(f"failed_{self._name}", None)[0]:
            return None
        enough = _LATER_CONTRAST if self.is_free else _FIRST_CONTRAST
        try:
            found = find_unequal(step.samples, step.whole.epoch, self._batches(step, looks_ahead), step.upcoming, size, enough)
        except UnreadableError as error:
            self.give_up(str(error))
            return None
        except Exception:
            # If the data are at fault, the step that has them reports that.
            return None
        if found is None:
            return None
        self.is_running = True
        try:
            outcome = yield from self._compare(step, found, candidates)
        except UnreadableError as error:
            self.give_up(str(error))
            outcome = None
        self.is_running = False
        return outcome

    def report_saving(self, parts: int, saving: float) -> None:
        if parts > 1 and not self._has_reported:
            self._has_reported = True
            if self._trainer.agree("sorting", True)[1]:
                logger.info(
                    f"each trainer sorts its samples by length to compute less padding; in step {self._state.steps_taken + 1}, {parts} "
                    f"parts have saved {100 * saving:.0f} % of one trainer's tokens; --keep-padding turns that off"
                )

    def _compare(self, step: TrialStep, found: UnequalSamples, candidates: Candidates) -> Generator[Any, None, Outcome | None]:
        chosen = found.as_sorted(step.whole.epoch)
        outcome = yield from self._runs.run(step, chosen, candidates, tries_rows=False)
        if outcome.has_failed:
            if self._padding.has_sorted and self._trainer.agree("sorting_harm", True)[1]:
                # The first check has covered step 1.
                (report_difference if self._state.steps_taken > 1 else logger.warning)(
                    f"the loss has come to depend on how samples are grouped or padded, so from step {self._state.steps_taken + 1} they "
                    "are no longer sorted by length; pass --keep-padding to never sort them"
                )
            self._is_known, self.is_free = True, False
            self.end_sorting()
            outcome = yield from self._runs.run(step, found.as_cut(step.whole.epoch), candidates)
            return None if outcome.verdict.obstacle is not None else outcome
        short = outcome.check.trials[1] if outcome.check.fitting else None
        if short is None or short.weight_under(outcome.verdict.weighting) == 0 or not short.gradients.nan_to_num().any():
            return None
        is_new = not self._is_known
        if is_new:
            self._is_known, self.is_free = True, found.contrast >= MIN_CONTRAST
            self._padding.sorting = self._sorting() if self.is_free and step.samples.layout.may_sort else None
        if self._padding.sorting is not None:
            yield from self._check_code(step, outcome, chosen[1], is_new)
        return outcome

    def _check_code(self, step: TrialStep, outcome: Outcome, short: MicroBatch, is_new: bool) -> Generator[Any]:
        obstacle: str | None
        if self._runs.iterators:
            obstacle = f"each pass advances the iterator '{min(self._runs.iterators)}'"
        elif self.counter is not None:
            obstacle = f"'{self.counter}' depends on the number of passes"
        elif is_new and step.samples.layout.adapted is None and may_call_collectives(self._state.settings.source):
            obstacle = "the script may call job.mean() or job.all_gather()"
        else:
            obstacle = yield from find_obstacle(step, outcome, short)
        if obstacle is not None:
            if not is_new:
                self.end_sorting()
            self._padding.sorting = None
            if self._trainer.agree("no_sorting", True)[1]:
                logger.info(f"the samples are not sorted by length to save padding, because {obstacle}")

    def _is_possible(self, step: TrialStep) -> bool:
        return self._runs.may_pad and step.samples.can_sort and step.samples.layout.may_pick and step.samples.layout.group_size == 1

    def _sorting(self) -> Sorting | None:
        if self._state.settings.keep_padding or self._state.has_ended_sorting:
            return None
        return sorting_for(self._attached.model, self._attached.slots[0].tensor.device)

    def _batches(self, step: TrialStep, looks_ahead: bool) -> Iterable[range]:
        samples, size = step.samples, step.samples.size
        if not (looks_ahead and isinstance(samples, IndexedSamples)):
            return step.batches
        # A run may resume just before the end of an epoch.
        first = max(0, min(self._state.position.samples, size.count - MAX_SEARCHED))
        starts = range(first - first % size.batch_size, size.count, size.batch_size * samples.layout.phases)
        return itertools.chain.from_iterable(itertools.takewhile(bool, (samples.batches_at(step.whole.epoch, own) for own in starts)))
