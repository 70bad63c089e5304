"""Runs the trials of one check, and further ones that rule out harmless causes if the halves do not add up."""

import dataclasses
from collections.abc import Callable, Generator, Mapping
from typing import Any

import torch

from ...data.copies import copy_sample
from ...data.rows import SampleAxes
from ...data.weighting import Weighting
from ...step.loss_check import LossCheck, Obstacle, Verdict
from ...step.noise import ConstantNoise
from ...step.rounding import SUM_BITS, TENSOR_BITS, precision_of, rounding_differently
from ..loaders.padding import Padding
from ..loaders.samples import MicroBatch, Samples
from ..splits.split import Split
from ..state.script_state import ScriptState
from .counters import Snapshot, changes_since, restoring_counters
from .log_rules import LogRules
from .trial_batches import TrialBatches, Upcoming, read_trials, with_halves
from .trial_effects import TrialEffects

# Yields a batch to the script as a trial, and returns whether the script has called `job.all_gather`.
RunTrial = Callable[[LossCheck, TrialEffects, MicroBatch, Any], Generator[Any, None, bool]]
# Lists the weightings that a check may choose from.
Candidates = Callable[[LossCheck], list[Weighting]]


@dataclasses.dataclass
class TrialStep:
    """A step in which trials may run. `whole` has the samples of all its `batches`, and `own` this trainer's micro-batches."""

    samples: Samples
    whole: MicroBatch
    batches: list[range]
    own: list[MicroBatch]
    upcoming: Upcoming
    run_trial: RunTrial


@dataclasses.dataclass
class Outcome:
    """What the trials of a batch and its halves have shown."""

    check: LossCheck
    effects: TrialEffects
    verdict: Verdict = dataclasses.field(default_factory=lambda: Verdict(obstacle=Obstacle.NO_SIGNAL))
    # Whether the script puts the batch together itself. The trials end there.
    gathers: bool = False
    # It is set if the halves add up only with the padding of the whole.
    axes: SampleAxes | None = None
    # For picked samples: how much each trial has changed the script's counters.
    changes: list[dict[str, float]] = dataclasses.field(default_factory=list)

    @property
    def has_failed(self) -> bool:
        return not self.check.fitting and self.verdict.obstacle is not Obstacle.NO_SIGNAL


@dataclasses.dataclass
class _BegunCheck:
    """A check whose first trial is a probe."""

    step: int
    batches: TrialBatches
    # It is set once the probe has ended.
    outcome: Outcome | None = None


class TrialRuns:
    """The trials of one loss.

    Attributes:
        iterators: The names of the script's iterators that the inner loop advances.
        may_pad: Whether the job can choose the padding of a micro-batch.
        checked_step: The number of the latest step that has had a check.
    """

    def __init__(self, state: ScriptState, split: Split, padding: Padding, may_pad: bool, log_rules: LogRules) -> None:
        self._state, self._split, self._padding = state, split, padding
        self.may_pad = may_pad
        self._log_rules = log_rules
        self.checked_step: int | None = None
        # Under an adapter: copies of the batches of the latest check that has added up.
        self._kept: list[tuple[MicroBatch, Any]] = []
        self.iterators: set[str] = set()
        self._begun: _BegunCheck | None = None
        # What the latest trial has seen whose operators were observed, if there was nothing to replace.
        self._quiet: ConstantNoise | None = None
        self._rounding_shares: dict[int, float] = {}

    def new_check(self) -> tuple[LossCheck, TrialEffects]:
        # The parts of a split model would have to exchange the gradients of a trial.
        runs_backward = self._split.peers is None
        slots = self._split.attached.slots
        check = LossCheck([slot.tensor for slot in slots], runs_backward, self._state.randomness.seed, names=[slot.name for slot in slots])
        check.rounding_shares = self._rounding_shares
        return check, TrialEffects(self._split)

    def begin_with_probe(self, step: TrialStep, probed: MicroBatch) -> Any:
        """Returns the values of a probe's samples, and reads their halves too."""
        batches = read_trials(step.samples, with_halves(probed.epoch, probed.positions), step.upcoming, self._padding.axes)
        self._begun = _BegunCheck(self._state.position.step, batches)
        return batches.values[0][1]

    def end_probe(self, outcome: Outcome, variables: Snapshot, may_continue: bool) -> None:
        self._note(outcome.check, variables)
        if self._begun is not None and may_continue:
            self._begun.outcome = outcome
        else:
            self._begun = None

    def forget_probe(self) -> None:
        self._begun = None

    def run(
        self, step: TrialStep, chosen: list[MicroBatch], candidates: Candidates, *, is_first: bool = False, tries_rows: bool = True
    ) -> Generator[Any, None, Outcome]:
        """Checks a batch and its halves. With `tries_rows`, halves that differ are computed again with the padding of the whole."""
        outcome, axes = yield from self._run_with(self._padding.axes, step, chosen, candidates, is_first)
        if outcome.has_failed and axes is not None and tries_rows and self.may_pad and outcome.check.trials[0].coupling is None:
            padded, _ = yield from self._run_with(axes, step, chosen, candidates, is_first)
            if padded.check.fitting:
                outcome = dataclasses.replace(padded, axes=axes)
        self.checked_step = self._state.steps_taken
        # A stage of a pipeline logs values that it has not computed.
        if outcome.check.fitting and not outcome.gathers and self._split.peers is None:
            self._log_rules.learn(outcome.check, outcome.verdict.weighting)
            self._keep(chosen, outcome.check)
        return outcome

    def _keep(self, chosen: list[MicroBatch], check: LossCheck) -> None:
        """A batch that the trial could not copy may have been changed by the script."""
        batches = [trial.batch for trial in check.trials]
        if self._split.attached.framework is not None and all(isinstance(own, Mapping | list | tuple | torch.Tensor) for own in batches):
            self._kept = list(zip(chosen, batches, strict=True))

    @property
    def can_repeat(self) -> bool:
        return bool(self._kept)

    def repeat(self, step: TrialStep, candidates: Candidates) -> Generator[Any, None, Outcome]:
        """Checks the batches of an earlier check with the present loss, without using the loader."""
        outcome = Outcome(*self.new_check())
        self._quiet = None
        for micro_batch, values in self._kept:
            yield from self._run_one(step, outcome, micro_batch, copy_sample(values))
        yield from self._decide(step, outcome, self._kept[0][0], candidates)
        if outcome.verdict.mismatch is not None and not outcome.check.has_small_difference and outcome.check.trials[0].coupling is None:
            yield from self._allow_for_rounding(step, outcome, self._kept[0][0], candidates(outcome.check), is_first=False)
        return outcome

    def weigh_terms(self, step: TrialStep) -> Generator[Any, None, dict[Any, float]]:
        """Returns the present weights of the loss's terms, from a single trial of two samples."""
        outcome, micro_batch = Outcome(*self.new_check()), MicroBatch(step.whole.epoch, step.whole.positions[:2])
        yield from self._run_one(step, outcome, micro_batch, step.samples.get(micro_batch, step.upcoming))
        return outcome.check.trials[0].terms

    def _run_with(
        self, axes: SampleAxes | None, step: TrialStep, chosen: list[MicroBatch], candidates: Candidates, is_first: bool
    ) -> Generator[Any, None, tuple[Outcome, SampleAxes | None]]:
        outcome, batches = self._begin(step, chosen, axes)
        check, is_observed = outcome.check, False
        check.has_random_loader = batches.is_random
        for micro_batch, values in batches.values[len(check.trials) :]:
            # An adapter's weighting cannot follow the calls, which only suggest the first candidates.
            check.records_calls = self._split.attached.framework is None or (is_first and not check.trials)
            yield from self._run_one(step, outcome, micro_batch, values)
            is_observed |= check.observes_operators
            if outcome.gathers:
                return outcome, None
        yield from self._decide(step, outcome, chosen[0], candidates)
        is_small = check.has_small_difference
        if outcome.has_failed and not is_observed:
            # The loss may have begun to draw random numbers.
            self._quiet = None
            return (yield from self._run_with(axes, step, chosen, candidates, is_first))
        if outcome.verdict.mismatch is not None and not is_small and self._split.peers is None and check.trials[0].coupling is None:
            yield from self._allow_for_rounding(step, outcome, chosen[0], candidates(check), is_first)
        return outcome, batches.axes

    def _decide(self, step: TrialStep, outcome: Outcome, whole: MicroBatch, candidates: Candidates) -> Generator[Any]:
        check = outcome.check
        outcome.verdict = check.decide(candidates=candidates(check))
        if check.has_small_difference:
            bits = min(precision_of(check, self._split.attached.is_on_gpu), TENSOR_BITS)
            yield from self._measure_rounding(step, outcome, whole, candidates(check), bits)

    def _begin(self, step: TrialStep, chosen: list[MicroBatch], axes: SampleAxes | None) -> tuple[Outcome, TrialBatches]:
        begun, self._begun = self._begun, None
        if begun and begun.outcome and (begun.step, begun.batches.values[0][0]) == (self._state.position.step, chosen[0]):
            return begun.outcome, begun.batches
        return Outcome(*self.new_check()), read_trials(step.samples, chosen, step.upcoming, axes)

    def _run_one(self, step: TrialStep, outcome: Outcome, micro_batch: MicroBatch, values: Any) -> Generator[Any]:
        """Observing each operator makes the pass of a narrow model several times slower, so that is left out where it changes nothing."""
        check = outcome.check
        with restoring_counters(check.noise) as variables:
            check.observes_operators = self._quiet is None or not variables.save_all_tensors()
            if self._quiet is not None:
                check.noise.half_types |= self._quiet.half_types
            before = variables.tallies() if micro_batch.picks is not None else None
            outcome.gathers = yield from step.run_trial(check, outcome.effects, micro_batch, values)
            if before is not None:
                outcome.changes.append(changes_since(before))
        self._note(check, variables)

    def _note(self, check: LossCheck, variables: Snapshot) -> None:
        self.iterators.update(variables.advanced)
        if check.observes_operators and self._split.attached.framework is not None and self._split.peers is None:
            noise = check.noise
            self._quiet = None if noise.has_noise or noise.keeps_random or noise.saved_addresses else noise

    def _allow_for_rounding(
        self, step: TrialStep, outcome: Outcome, whole: MicroBatch, candidates: list[Weighting], is_first: bool
    ) -> Generator[Any]:
        """A GPU chooses its kernels by the size of the batch, and near a minimum, even float32 leaves little of a gradient."""
        check, attached = outcome.check, self._split.attached
        bits = min(precision_of(check, attached.is_on_gpu), SUM_BITS)
        is_late = not is_first and self._state.steps_taken > 0 and attached.framework is not None
        if bits == SUM_BITS and not is_late:
            return
        is_rounding = yield from self._measure_rounding(step, outcome, whole, candidates, bits)
        if is_rounding and is_late and not check.fitting and (bits == SUM_BITS or whole.picks is None):
            outcome.verdict = Verdict(obstacle=Obstacle.NO_SIGNAL)

    def _measure_rounding(
        self, step: TrialStep, outcome: Outcome, whole: MicroBatch, candidates: list[Weighting], bits: int
    ) -> Generator[Any, None, bool]:
        """Repeats the whole batch with other rounding, and decides again. Returns the result of `LossCheck.take_rounding`."""
        check = outcome.check
        # The script may have changed its batch in place, and a loader's worker may not give the same one again.
        kept = check.trials[0].batch
        copied = copy_sample(kept)
        is_copy = isinstance(kept, Mapping | list | tuple | torch.Tensor) and copied is not kept
        values = copied if is_copy else step.samples.get(whole, step.upcoming)
        with rounding_differently(self._split.attached.model, bits):
            yield from self._run_one(step, Outcome(check, TrialEffects(self._split)), whole, values)
        is_rounding = check.take_rounding(candidates)
        outcome.verdict = check.decide(candidates=candidates)
        return is_rounding
