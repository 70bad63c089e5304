"""Lets a script compute a few samples whole and in halves for the check of its loss, and agrees on the verdict with the other trainers.

The first check runs when a batch is first divided, and a trainer that joins takes over its verdict. Each phase has a check of its own.
It is repeated if a later batch tells apart two weightings that have fitted, or if the loss gets another term. Under a framework's
adapter it also repeats on the schedule in loss_doubts.py, because a loss may couple its samples only once the weights have moved,
and when the training ends early. The same trials show how logged values combine (log_rules.py).

If the halves differ from the whole on a GPU, in 16 bits or in such a repetition, one more trial measures the rounding (rounding.py).
Some further trials are only timed, for the verdict on the job's speed.
"""

import contextlib
import dataclasses
import itertools
import math
import zlib
from collections.abc import Callable, Generator, Iterator
from typing import Any

import torch

from ...data.weighting import Weighting, summing_weightings
from ...differences import report_difference
from ...errors import examples, logger
from ...step.loss_check import FEW_SAMPLES, SAMPLES, LossCheck, Obstacle, Trial, Verdict, is_small
from ...wording import inner_loop, ranks_flag, worded
from ..gradients.buffer_merge import Rule, find_rules, unmerged_warning, unshared_warning
from ..gradients.collectives import Allreduce
from ..loaders.indexed import IndexedSamples
from ..loaders.padding import Padding
from ..loaders.samples import MicroBatch, Samples, StepLayout
from ..loaders.whole_batches import check_cut, harm_of_cut, may_take_turns, turns_warning
from ..splits.split import Split
from ..state.script_state import ScriptState
from ..trainers.pass_times import TimedTrials
from ..trainers.share_plan import is_cut
from ..trainers.trainer import Trainer
from ..variables.combining import RULES
from ..variables.counters import Counters, Part
from ..variables.places import name_of
from .counters import restoring_counters
from .log_rules import LoggedPart, LogRules
from .loss_doubts import (
    MAX_PARTS,
    LossGraphs,
    is_last_check_due,
    is_repetition_due,
    is_worth_repeating,
    may_have_checked,
    rivals_of,
    telling_samples,
)
from .padding_check import PaddingCheck
from .term_weights import TermWeights
from .trial_batches import with_halves
from .trial_effects import TrialEffects
from .trial_runs import Outcome, TrialRuns, TrialStep

# A loss scaler starts with a scale at which the gradients overflow, so that a trial would show nothing.
TRIAL_LOSS_SCALE = 256
# The name under which the trainers of a job agree on how micro-batches count.
_WEIGHTING = "weighting"
# The check is made in up to this many steps, until their samples show something.
_ATTEMPTS = 3
# A trainer tries this often to tell apart the weightings that have fitted equally well.
_SETTLING_ATTEMPTS = 6.0
# An attempt counts only this much if the choice makes no difference to its step.
_HARMLESS_ATTEMPT = 1 / 8
# By this step, a term that starts at 0 has grown, such as the distance to a moving average.
_LATER_STEP = 4
# The trainers agree at the start of at most this many epochs on a term that has had a weight of 0. The job keeps each such finding.
_AWAITED_EPOCHS = 256
# A trainer whose script has failed in a trial says so under this name.
_FAILED = "failed_trial"
_LATER_HARM = "later_harm"
_IN_PROPORTION = "so each micro-batch is weighted by its share of"


class LossTrials:
    """Finds the `weighting` of a script's loss and the rules for its buffers, and checks again where a later batch raises a doubt.

    Each phase of a step has a loss of its own, and so one of these objects. They share the set of the messages that they have `logged`.
    """

    def __init__(
        self, state: ScriptState, split: Split, trainer: Trainer, counters: Counters, is_enabled: bool, phase: int, logged: set[str]
    ) -> None:
        self._finding = _WEIGHTING if phase == 0 else f"{_WEIGHTING}_phase{phase}"
        self.padding = Padding()
        may_pad = trainer.is_on_mesh and split.peers is None and not state.settings.volatile
        self.log_rules = LogRules(trainer.agree, f"log_rules_{phase}")
        self.runs = TrialRuns(state, split, self.padding, may_pad, self.log_rules)
        self.padding_check = PaddingCheck(state, split, trainer, self.runs, self.padding, f"padding_{phase}")
        # Whether the first step has had a learning rate of 0, as with a warm-up.
        self._starts_still = False
        # Whether the first trials were about to run at the latest probe. A script that fails in one would fail in the others.
        self.follows_probe = False
        self.weighting = Weighting()
        self._state = state
        self._split = split
        self._trainer = trainer
        self._remaining_attempts = _ATTEMPTS if is_enabled else 0
        self.graphs = LossGraphs()
        # A mean over samples that is 0 at first does not change the graph later, and does not fit any other weighting.
        self._may_gain_term = True
        self._has_own_weights = False
        # Whether a term has had a weight of 0 in the first check, and whether the present check precedes the first cut of such a term.
        self._starts_dormant = self._precedes_term = False
        # The latest step in which this trainer has cut a batch.
        self._cut_step = 0
        self._counters = counters
        # How the changes of the script's variables combine, and the names of those that keep a change beyond the next pass.
        self.counter_rules: dict[str, str] = {}
        self._lasting: list[str] = []
        # The step from which on the weighting is checked once more.
        self._confirmation: int | None = None
        # Whether the weighting has fitted so far, the others that have too, and the difference of two weights that counts.
        self._fits = False
        self._rivals: list[Weighting] = []
        self._tolerance = 0.0
        self._settling_attempts = _SETTLING_ATTEMPTS
        floats = [slot.name for slot in split.replica.buffer_slots if slot.tensor.is_floating_point()]
        self._rules: dict[str, Rule] = {} if is_enabled else dict.fromkeys(floats, "mean")
        # Why a cut changes the result, or why that could not be checked.
        self._harm: str | None = None
        self._doubt: str | None = None
        self._may_take_turns = False
        self._has_reported_turns = False
        # Why a cut has changed the result in a later check. The other trainers may not know it yet.
        self._later_harm: str | None = None
        self._repeats = split.attached.framework is not None and split.peers is None
        # Whether batch normalization was the only obstacle to a cut, and the adapter can synchronize it. All trainers agree on this.
        self.may_sync_batch_norm = False
        # Whether the batches stay whole in the steps in which this trainer has looked for the weighting.
        self._stays_whole: dict[int, bool] = {}
        self._warnings = logged
        split.replica.buffer_merge.on_unmerged = lambda names: self.say_once(unmerged_warning(names))

    def buffer_rules(self, layout: StepLayout) -> dict[str, Rule]:
        """A framework that accumulates batches moves a running average once for each of them, which no rule can repeat."""
        return {name: rule for name, rule in self._rules.items() if rule == "sum" or layout.batches == 1}

    def watches_graph(self, step: int, index: int) -> bool:
        return self._fits and self._split.peers is None and self.graphs.wants(step, index)

    def watch_terms(self) -> TermWeights | None:
        return self.graphs.watch_terms() if self._fits and self._split.peers is None else None

    def enter_step(self, layout: StepLayout) -> None:
        self._may_take_turns = may_take_turns(layout, self._state.settings)

    def before_step(self, number: int, step: TrialStep) -> Iterator[Any]:
        if filled := self._split.replica.buffers.take_filled():
            self.say_once(unshared_warning(filled))
        if self._state.has_ended_sorting:
            self.padding.sorting = None
        is_due = self._repeats and is_repetition_due(number)
        total = self._state.planned_steps(step.samples.size.steps)
        is_last = (self._repeats or self.padding.has_sorted) and is_last_check_due(number, total)
        if number == 0:
            self._starts_still = all(group.get("lr") == 0 for own in self._split.attached.optimizers for group in own.param_groups)
        is_worth = is_last or number == 1 + self._starts_still or is_worth_repeating(number, total) or number in self.graphs.due
        if self._fits and is_repetition_due(number) and number > _LATER_STEP:
            self.padding_check.follow_others(step)
        if self._remaining_attempts > 0:
            yield from self._find_weighting(step)
            self.runs.forget_probe()
            if self._may_take_turns:
                # The trials of only some trainers may have shown something, but all must divide the step in the same way.
                stays_whole = self._remaining_attempts > 0 or self.takes_turns
                self._stays_whole[self._state.position.step] = self._trainer.agree(f"whole_{number}", stays_whole)[0]
            if is_due:
                yield from self._repeat_check(number, step, is_worth)
        elif self._awaits_term:
            yield from self._check_dormant_term(number, step, (is_due and is_worth) or is_last or number in self.graphs.due)
        elif is_due:
            yield from self._repeat_check(number, step, is_worth)
        elif self._fits and (is_last or number in self.graphs.due):
            yield from self._check_for_new_term(step)
        elif self._fits and self._may_gain_term and step.whole.epoch > 0 and self._split.peers is None:
            self._may_gain_term = False
            if self._has_own_weights or self.weighting != Weighting():
                yield from self._check_for_new_term(step)
        elif self._fits and self._confirmation is not None and number >= self._confirmation:
            self._confirmation = None
            yield from self._check_for_new_term(step)
        elif self._fits and self.padding.has_sorted and is_repetition_due(number) and is_worth:
            yield from self.check_padding(step)

    def check_padding(self, step: TrialStep, is_common: bool = False) -> Generator[Any, None, bool]:
        """Checks the weighting with samples of unequal length. Returns whether the step has had any that show something."""
        outcome = None if self.has_failed() else (yield from self.padding_check.run(step, self._trial_size(step), self._known_candidates))
        if outcome is not None:
            self._warn_of_effects(outcome.effects)
            self._narrow(step, outcome, is_common)
        return outcome is not None

    def _repeat_check(self, number: int, step: TrialStep, runs_trials: bool) -> Iterator[Any]:
        """All trainers that would cut this step's batches get here, so they can still keep them whole."""
        if self._fits and runs_trials and not (self.padding_check.is_free and (yield from self.check_padding(step, is_common=True))):
            yield from self._check_again(step, step.whole.positions[: self._trial_size(step)], is_common=True)
        if self._can_switch and (harm := self._trainer.agree(f"harm_{number}", self._later_harm or "")[0]):
            self._later_harm = harm
            self._stays_whole[self._state.position.step] = True

    @property
    def _awaits_term(self) -> bool:
        """Whether the step begins an epoch, in which a term's weight may leave 0. It is the same on all trainers."""
        position = self._state.position
        return self._starts_dormant and self._can_switch and position.samples == 0 and 0 < position.epoch <= _AWAITED_EPOCHS

    def _check_dormant_term(self, number: int, step: TrialStep, runs_trials: bool) -> Iterator[Any]:
        """Checks such a term before the first step in which it counts, so that the trainers can take turns from that step on."""
        is_dormant = self.fits and self.graphs.has_dormant_term and not self.has_failed()
        is_new = is_dormant and self.graphs.have_grown((yield from self.runs.weigh_terms(step)))
        is_in_time = is_new and not any(due >= number for due in self.graphs.due)
        if is_new:
            self._precedes_term = is_in_time
            yield from self._check_again(step, step.whole.positions[: self._trial_size(step)], is_common=True)
            self._precedes_term = False
        yield from self._repeat_check(number, step, self.padding_check.is_free if is_new else runs_trials)
        if is_in_time and not self._fits and not self.takes_turns:
            self._warn_of_later_harm()

    def is_final_check_due(self, steps_per_epoch: int) -> bool:
        """Whether the training ends before the check that precedes its planned end. Only one trainer gets true."""
        state, checked = self._state, self.runs.checked_step
        is_early = state.steps_taken < state.planned_steps(steps_per_epoch) and not self._trainer.is_stopped
        if not (is_early and self._repeats and self.fits and self.runs.can_repeat and checked is not None and self._cut_step > checked):
            return False
        return not self.has_failed() and self._trainer.agree(f"final_check_{state.steps_taken}", True)[1]

    def check_at_end(self, step: TrialStep) -> Iterator[Any]:
        checked = self.runs.checked_step or 0
        outcome = yield from self.runs.repeat(step, self._known_candidates)
        if outcome.verdict.mismatch is not None:
            report_difference(
                f"the loss has come to depend on how a batch is divided since step {checked + 1}, which the job has found only at its end: "
                f"{outcome.verdict.mismatch}; {_use_ranks()}"
            )

    def after_step(self, number: int, index: int, samples: Samples, group: Callable[[], tuple[Allreduce, int] | None]) -> None:
        """Puts what any trainer's later check has found into the state, from which a trainer that joins or resumes gets it too."""
        self.graphs.read_terms(number, samples.layout.phases, is_checked=self.runs.checked_step == number)
        may_sort = self.padding_check.may_sort(samples)
        may_find = may_sort or (self._repeats and self._may_take_turns)
        if not (may_find and may_have_checked(number, index)) or self._state.later_harm is not None:
            return
        if self._later_harm is not None:
            self._trainer.agree(_LATER_HARM, self._later_harm)
        found = [self._later_harm is not None, self.padding_check.has_ended_sorting]
        finders = torch.tensor(found, dtype=torch.float64, device="cpu")
        if (others := group()) is not None:
            finders = others[0](finders)
        # The sum is NaN if the group has changed.
        if may_sort and finders[1] > 0:
            self._state.has_ended_sorting = True
        if finders[0] > 0:
            self._state.later_harm = self._trainer.agree(_LATER_HARM, None)[0] or self._later_harm

    @property
    def _can_switch(self) -> bool:
        """With synchronized batch normalization, the trainers ask each other in each step whether they can cut."""
        return self._repeats and self._may_take_turns and not self.may_sync_batch_norm

    @property
    def fits(self) -> bool:
        """Whether the parts of a batch have added up in all trials so far."""
        return self._fits and self._state.later_harm is None

    @property
    def takes_turns(self) -> bool:
        """Whether the batches of the current step stay whole, however many trainers there are."""
        if self._may_take_turns and self._state.later_harm is not None:
            return True
        return self._stays_whole.get(self._state.position.step, self._may_take_turns and bool(self._harm or self._doubt))

    def report_turns(self, layout: StepLayout, is_cut: bool, trainers: int, batch_size: int) -> None:
        """A batch that should stay whole is still cut if it does not fit in the device's memory."""
        harm = self._state.later_harm or self._later_harm or self._harm
        if harm is not None and layout.micro_batch_size is not None and layout.micro_batch_size < batch_size and not self._fits:
            self.say_once(f"with micro_batch_size, the result is not that of whole batches: {harm}", logger.warning)
        if is_cut:
            check_cut(layout, self._state.settings, harm)
            if self._doubt is not None:
                self.say_once(_unchecked_warning(self._doubt))
        elif trainers > layout.accumulation and not self._has_reported_turns and (harm or self._doubt):
            self._has_reported_turns = True
            if self._trainer.agree("turns", True)[1]:
                is_own_loop = self._split.attached.framework is None
                logger.warning(
                    turns_warning(layout, harm, self._doubt, trainers, fits=self.fits, batch_size=batch_size, is_own_loop=is_own_loop)
                )

    def is_in_doubt(self, values: Any, count: int) -> bool:
        """Whether the weightings that have fitted so far give a micro-batch different weights."""
        if not self._rivals:
            return False
        own, *others = self._weights_of(values, count)
        return any(not math.isclose(own, other, rel_tol=4 * self._tolerance) for other in others)

    def settle(self, step: TrialStep, micro_batch: MicroBatch, values: Any) -> Iterator[Any]:
        """Repeats the check with samples near that micro-batch which can rule out some of those weightings."""
        before, is_harmless = len(self._rivals), False
        if self._split.peers is None:
            positions = self._telling_samples(step, step.whole.positions, micro_batch.positions.start)
            # All of the step's samples have been compared, and each weighting puts them in the same proportions.
            is_harmless = positions is None and len(step.whole.positions) <= MAX_PARTS
            if positions is not None:
                parts = yield from self._check_again(step, positions)
                # A loss scaler skips such a step, whatever its weights are.
                is_harmless = self._split.attached.scales_loss and any(math.isinf(part.loss) for part in parts)
        if len(self._rivals) < before:
            if self.is_in_doubt(values, len(micro_batch.positions)):
                yield from self.settle(step, micro_batch, values)
            return
        self._settling_attempts -= _HARMLESS_ATTEMPT if is_harmless else 1
        if self._settling_attempts <= 0 or self._split.peers is not None:
            self._rivals, is_harmless = [], False
        if not (self.weighting.is_observed or is_harmless):
            remedy = worded("set step.weight to that", _use_ranks())
            self.say_once(f"it could not be checked what the mean loss divides by, because several counts fit; {remedy}")

    def _settle_at_once(self, step: TrialStep) -> Iterator[Any]:
        """The parts of a split model must run their trials together, which they cannot do in the middle of a step."""
        while self._rivals and not self.weighting.is_observed:
            before = len(self._rivals)
            positions = self._telling_samples(step, self._samples_around(step), step.whole.positions.start)
            result = None if positions is None else (yield from self._run_trials(step, positions))
            if result is not None:
                self._narrow(step, result)
            if len(self._rivals) == before:
                return

    def _samples_around(self, step: TrialStep) -> range:
        """A small step may have no sample that tells the weightings apart. A stream cannot read those of other steps."""
        samples, own = step.samples, step.whole.positions
        if not isinstance(samples, IndexedSamples) or len(own) >= MAX_PARTS:
            return own
        later = samples.batch_at(step.whole.epoch, min(self._state.position.samples + MAX_PARTS, samples.size.count - 1))
        return range(0 if own.start < MAX_PARTS else own.start, max(own.stop, later.stop))

    def _telling_samples(self, step: TrialStep, among: range, near: int) -> range | None:
        def weights_of(positions: range) -> list[float]:
            return self._weights_of(step.samples.get(MicroBatch(step.whole.epoch, positions)), len(positions))

        return telling_samples(among, near, self._trial_size(step), weights_of, self._tolerance)

    def _weights_of(self, values: Any, count: int) -> list[float]:
        is_causal = self._split.attached.is_causal
        weights = [self.weighting.weight_of(values, count, is_causal)]
        for rival in self._rivals:
            try:
                weights.append(rival.weight_of(values, count, is_causal))
            except LookupError, AttributeError, TypeError:
                # This batch lacks the tensor, so its loss does not depend on that.
                weights.append(weights[0])
        return weights

    def _check_for_new_term(self, step: TrialStep) -> Iterator[Any]:
        """A mean over samples does not show in halves whose weights follow their sizes, so it then takes other ones."""
        if self.padding_check.is_free and (yield from self.check_padding(step)) and (self._repeats or not self._fits):
            return
        for start in range(min(_ATTEMPTS, len(step.whole.positions) - 1)):
            parts = yield from self._check_again(step, step.whole.positions[start : start + self._trial_size(step)])
            if not (parts and self._fits) or self._split.attached.framework is not None:
                return
            first, second = (part.weight_under(self.weighting) / part.count for part in parts)
            counts_samples = first == second == 1 and self.weighting.scale == 1 and not self._has_own_weights
            if counts_samples or not math.isclose(first, second, rel_tol=0.2):
                return

    def _check_again(self, step: TrialStep, positions: range, is_common: bool = False) -> Generator[Any, None, list[Trial]]:
        """Returns the trials of the halves. `is_common` says whether all trainers make this check."""
        result = None if self.has_failed() else (yield from self._run_trials(step, positions))
        if result is None:
            return []
        self._narrow(step, result, is_common)
        return result.check.trials[1:]

    def _narrow(self, step: TrialStep, outcome: Outcome, is_common: bool = False) -> None:
        """Keeps the weightings that fit further trials too."""
        check, verdict = outcome.check, outcome.verdict
        if outcome.axes is not None:
            self.padding_check.keep_whole_padding(outcome.axes, is_late=not (is_common and self._state.steps_taken <= 1))
        if check.fitting:
            self.weighting, *self._rivals = check.fitting
        elif verdict.obstacle not in (Obstacle.NO_SIGNAL, Obstacle.RANDOM_LOADER):
            self._fits, self._rivals = False, []
            self.padding_check.end_sorting()
            if self._can_switch and verdict.mismatch is not None:
                number = self._state.steps_taken + 1
                self._later_harm = f"in step {number}, {verdict.mismatch}"
                # The first check covers step 1, and a common one precedes the cut of its own step.
                if not (is_common and (number <= 2 or self._precedes_term)):
                    self._warn_of_later_harm()
                return
            if not self.may_sync_batch_norm:
                check_cut(step.samples.layout, self._state.settings, verdict.mismatch)
            if self._trainer.agree("later_mismatch", True)[1]:
                _report_loss(verdict, self.say_once)

    def _warn_of_later_harm(self) -> None:
        number = self._state.steps_taken + 1
        if self._trainer.agree("later_mismatch", True)[1]:
            report_difference(f"the loss has come to depend on how a batch is divided, which the job has found in step {number}")

    def _known_candidates(self, check: LossCheck) -> list[Weighting]:
        return [self.weighting, *_applicable(self._rivals, check)]

    def _may_search(self, check: LossCheck) -> bool:
        return not any(trial.is_weight_stated for trial in check.trials)

    def _first_candidates(self, check: LossCheck) -> list[Weighting]:
        candidates = [*check.candidates(), *(summing_weightings(check.trials[0].batch) if self._may_search(check) else ())]
        # An adapter needs the weight before the loss is computed.
        if self._may_search(check) and self._split.attached.framework is None:
            candidates = _with_calls(candidates, check)
        return _applicable(candidates, check)

    def read_for_probe(self, step: TrialStep, probed: MicroBatch) -> Any:
        """Returns the values of a probe's samples. If the check is about to take the same ones, this reads their halves too."""
        self.runs.forget_probe()
        is_due = self._remaining_attempts > 0 and is_cut(step.samples.layout, self._split, step.whole, step.batches, step.own)
        self.follows_probe = is_due and self._trainer.agree(self._finding, None)[0] is None
        if not self.follows_probe or probed.positions != step.whole.positions[: self._trial_size(step)]:
            return step.samples.get(probed, step.upcoming)
        return self.runs.begin_with_probe(step, probed)

    def check_iterators(self, runs_as_alone: bool) -> None:
        """`runs_as_alone` says whether the inner loop runs as often on this trainer as it would in one process."""
        for name in () if runs_as_alone else sorted(self.runs.iterators):
            self.say_once(
                f"{inner_loop()} advances the iterator '{name}', whose position thus depends on micro-batches, joins and failures; "
                "if the loss uses its values, derive them from the step's number instead"
            )

    def note_division(self, number: int, is_cut: bool) -> None:
        """Names the values that a step's division changes."""
        if is_cut:
            self._cut_step = number
        while is_cut and self.log_rules.uncombined:
            self.say_once(
                f"the logged value '{self.log_rules.uncombined.pop()}' is no mean, sum or extreme of those of a batch's parts, so it is "
                f"not the whole batch's; if that matters, {_use_ranks()}"
            )

    def report_counters(self) -> None:
        """Runs if other trainers have some of the step's samples, and the job cannot combine the changes of the script's variables."""
        if self._lasting:
            self.say_once(
                f"the inner loop counts in {examples(self._lasting)}, which thus sees only this trainer's samples; after that loop, add "
                "step.loss for the loss, and combine other values with job.mean()"
            )

    def note_logged(self, name: str, parts: list[LoggedPart]) -> None:
        """Gets the parts of a logged value before they are joined."""
        if self.log_rules.looks_like_unchecked_count(name, parts):
            self.say_once(
                f"the logged value '{name}' looks like a count, but was 0 or missing when the job checked it, so it is the mean of a "
                f"batch's parts and not their sum; if that matters, {_use_ranks()}"
            )

    def _run_trials(self, step: TrialStep, positions: range, is_first: bool = False) -> Generator[Any, None, Outcome | None]:
        """Returns None if the script puts the batch together itself."""
        candidates = self._first_candidates if is_first else self._known_candidates
        outcome = yield from self.runs.run(step, with_halves(step.whole.epoch, positions), candidates, is_first=is_first)
        check, effects = outcome.check, outcome.effects
        if outcome.gathers:
            self._split.replica.buffer_merge.change_per_sample = (effects.buffers[-1] - effects.buffers[0]) / check.trials[-1].count
            needs_statistics = check.has_batch_norm and not (step.samples.layout.syncs_batch_norm or self._state.settings.local_batch_norm)
            if is_first:
                rules = self._counters.guess_rules(Part(0, check.trials[-1].count, 1, check.trials[-1].changes))
                self._propose(Weighting(), {"harm": harm_of_cut(Verdict(), needs_statistics), "counterRules": rules})
            if needs_statistics and not self.takes_turns:
                self.say_once(
                    "batch normalization sees only each trainer's samples, also with job.all_gather(), so the result depends on the "
                    "number of trainers; to avoid that, use GroupNorm or LayerNorm"
                )
            return None
        self._warn_of_effects(effects)
        return outcome

    @contextlib.contextmanager
    def watching_effects(self) -> Iterator[None]:
        """Encloses the script's code for a rank. Ranks have no trials, but each trainer sees only what its own ones change."""
        if self._remaining_attempts == 0:
            yield
            return
        effects = TrialEffects(self._split)
        with effects.trial(undoes=False):
            yield
        self._warn_of_effects(effects)

    def _find_counter_rules(self, check: LossCheck, layout: StepLayout) -> list[str]:
        """Returns the names of the script's values that need whole batches."""
        trials = check.trials[:3]
        parts = [Part(0, trial.count, trial.weight_under(self.weighting), trial.changes) for trial in trials]
        self.counter_rules = rules = self._counters.find_rules(parts, check.tolerance())
        self._lasting = sorted({name_of(path) for part in parts for path, change in part.changes.items() if change.how != "replaced"})
        self.padding_check.counter = next((name for name in self._lasting if rules[name] != "sum"), None)
        # In one process, such a value follows the script's own micro-batches.
        combined = ("sum", "items") if layout.micro_batch_size is not None else RULES
        return [name for name in self._lasting if rules[name] not in combined]

    def _warn_of_effects(self, effects: TrialEffects) -> None:
        for name in sorted(effects.changed):
            self.say_once(f"{inner_loop()} changes {name}, which thus depends on how a batch is divided; move that after {inner_loop()}")

    def _find_weighting(self, step: TrialStep) -> Iterator[Any]:
        """Takes the weighting that another trainer has found, or else finds it."""
        peers = self._split.peers
        known, _ = self._trainer.agree(self._finding, None)
        is_unknown = known is None
        if peers is not None:
            is_unknown = any(flag[0] for flag in peers.gather(bytes([is_unknown])))
        if not is_unknown:
            self._adopt(known)
            self.padding_check.follow_others(step)
            return

        result = yield from self._run_trials(step, step.whole.positions[: self._trial_size(step)], is_first=True)
        if result is None:
            return
        check, effects, verdict = result.check, result.effects, result.verdict
        self.weighting, self._fits, self._tolerance = verdict.weighting, bool(check.fitting), check.tolerance()
        self._rivals = rivals_of(check, self._split.attached.is_causal) if self._may_search(check) else []
        uncombined = self._find_counter_rules(check, step.samples.layout)
        if self._fits:
            verdict = yield from self._find_padding(step, result)
        if peers is not None:
            yield from self._settle_at_once(step)
            verdict.weighting = self.weighting
        found: dict[str, Any] = {
            "fits": self._fits,
            "isUneven": self.weighting.is_sum or any(trial.weight_under(self.weighting) != trial.count for trial in check.trials),
            "hasOwnWeights": self._split.attached.framework is None and any(trial.weight != trial.count for trial in check.trials),
            "rivals": [dataclasses.asdict(rival) for rival in self._rivals],
            "tolerance": self._tolerance,
            "padding": self.padding_check.findings(),
            "buffers": self._find_buffer_rules(check, effects),
            "startsDormant": 0 in check.trials[0].terms.values(),
            "counterRules": self.counter_rules,
            "lasting": self._lasting,
        }
        check.has_batch_norm &= not step.samples.layout.syncs_batch_norm
        needs_statistics = check.has_batch_norm and not self._state.settings.local_batch_norm
        if self._may_take_turns and needs_statistics and self._fits and step.samples.layout.may_sync_batch_norm:
            # Turns keep the exact changes of other buffers and attributes.
            found["maySync"] = not (found["buffers"] or effects.changed)
        harm, doubt = harm_of_cut(verdict, needs_statistics), verdict.obstacle and verdict.obstacle.value
        if self._may_take_turns and (unmerged := [name for name, rule in found["buffers"].items() if rule == "other"]):
            # A trainer whose turn it is passes on the exact changes of its buffers.
            harm = harm or f"the changes of the buffer {examples(unmerged)} in the parts of a batch do not add up"
        if self._may_take_turns and uncombined:
            harm = harm or f"the changes of {examples(uncombined)} in the parts of a batch do not add up"
        if not self._may_take_turns:
            check_cut(step.samples.layout, self._state.settings, harm)
        self._remaining_attempts -= 1
        is_final = verdict.obstacle is not Obstacle.NO_SIGNAL or self._remaining_attempts == 0
        if is_final and self._propose(verdict.weighting, found | {"harm": harm, "doubt": doubt}) and not self.takes_turns:
            _report(verdict, check, self.say_once, needs_statistics)
        if is_final and self._state.settings.times_trials and peers is None and not (self.takes_turns or effects.changed):
            yield from self._time_trials(step, check, effects)

    def _find_padding(self, step: TrialStep, first: Outcome) -> Generator[Any, None, Verdict]:
        """The first samples may have had equal lengths. Returns the verdict that also covers others."""
        outcome = None
        if first.axes is None:
            outcome = yield from self.padding_check.run(step, self._trial_size(step), self._known_candidates, looks_ahead=True)
        if outcome is not None:
            self._fits = bool(outcome.check.fitting)
            self.weighting, *self._rivals = outcome.check.fitting or [Weighting()]
        outcome = outcome or first
        if outcome.axes is not None:
            self.padding_check.keep_whole_padding(outcome.axes, is_late=False)
        return outcome.verdict

    def _time_trials(self, step: TrialStep, check: LossCheck, effects: TrialEffects) -> Iterator[Any]:
        """Repeats the sizes that the check has warmed up. A large model gets only the one that differs more from its micro-batches."""
        whole, half = (trial.count for trial in check.trials[:2])
        if is_small(self._split.attached.model):
            sizes = [whole, half, whole, half]
        elif self.padding.sorting is not None and not self._split.attached.is_on_gpu:
            # The verdict then follows from the lengths of the samples.
            sizes = []
        else:
            sizes = [half if len(step.own[0].positions) > half else whole]
        wanted = [MicroBatch(step.whole.epoch, step.whole.positions[:size], is_variant=index >= 2) for index, size in enumerate(sizes)]
        while wanted:
            micro_batch = wanted.pop(0)
            values = step.samples.get(micro_batch, lambda: itertools.chain(wanted.copy(), step.upcoming()))
            with restoring_counters(check.noise):
                yield from step.run_trial(TimedTrials(check), effects, micro_batch, values)

    def has_failed(self) -> bool:
        """Whether any trainer's script has failed in a trial."""
        return bool(self._trainer.agree(_FAILED, None)[0])

    def give_up(self, reason: str) -> None:
        """Tells all trainers to do without the check."""
        self._propose(Weighting(), {"doubt": reason})
        if self._trainer.agree(_FAILED, True)[1] and not self.takes_turns:
            report_difference(_unchecked_warning(reason))

    def _find_buffer_rules(self, check: LossCheck, effects: TrialEffects) -> dict[str, Rule]:
        replica, settings = self._split.replica, self._state.settings
        share = check.trials[1].count / check.trials[0].count
        rules = find_rules(replica.buffers, effects.buffers[0], effects.buffers[1:], share, check.tolerance())
        if replica.buffer_merge.averages_all or settings.has_local_steps or settings.volatile:
            averaged = [name for name, rule in rules.items() if rule in ("sum", "other") or settings.split is not None]
            if averaged:
                self.say_once(unmerged_warning(averaged))
        return rules

    def say_once(self, text: str, say: Callable[[str], None] = report_difference) -> None:
        """Only the first trainer to find something says it."""
        if text not in self._warnings and self._trainer.agree(f"warned_{zlib.crc32(text.encode())}", True)[1]:
            say(text)
        self._warnings.add(text)

    def _trial_size(self, step: TrialStep) -> int:
        size = SAMPLES
        if not is_small(self._split.attached.model):
            size = min(len(step.own[0].positions), FEW_SAMPLES) if self._split.peers is None else 2
        return max(2, min(size, step.samples.layout.micro_batch_size or size))

    def _propose(self, weighting: Weighting, found: dict[str, Any] | None = None) -> bool:
        """Adopts the first weighting that any trainer has proposed, and returns whether that is this one."""
        agreed, is_first = self._trainer.agree(self._finding, dataclasses.asdict(weighting) | {"found": found or {}})
        self._adopt(agreed)
        return is_first

    def _adopt(self, fields: dict[str, Any]) -> None:
        found = fields.pop("found", {})
        self.weighting = Weighting.decode(fields)
        self._fits, self._tolerance = found.get("fits", False), found.get("tolerance", 0)
        self._rivals = [Weighting.decode(rival) for rival in found.get("rivals", [])]
        self._harm, self._doubt = found.get("harm"), found.get("doubt")
        self._has_own_weights = found.get("hasOwnWeights", False)
        self._rules = found.get("buffers", {})
        self._starts_dormant = found.get("startsDormant", False)
        self.counter_rules, self._lasting = dict(found.get("counterRules", {})), found.get("lasting", [])
        if self._split.attached.framework is not None:
            self.log_rules.follow()
        self.may_sync_batch_norm = found.get("maySync", False)
        self.padding_check.counter = next((name for name in self._lasting if self.counter_rules[name] != "sum"), None)
        if "padding" in found:
            self.padding_check.adopt(found["padding"])
        self._remaining_attempts = 0
        if self._split.peers is not None or self._split.attached.framework is not None:
            return
        if self.weighting.labels and not self.weighting.is_observed:
            # Among many tensors, one may have fitted a few samples by chance.
            self._confirmation = 0
        elif found.get("isUneven") and self._state.position.epoch == 0:
            self._confirmation = _LATER_STEP


def _applicable(weightings: list[Weighting], check: LossCheck) -> list[Weighting]:
    return [weighting for weighting in weightings if all(weighting.applies_to(trial.batch) for trial in check.trials)]


def _with_calls(candidates: list[Weighting], check: LossCheck) -> list[Weighting]:
    """Adds the weighting that watches each micro-batch's calls. That takes time, so it comes first only if others would fit by chance."""
    if candidates[0].is_observed or all(trial.calls.first_total() == 0 for trial in check.trials):
        return candidates
    watching = Weighting(is_observed=True, follows_calls=True)
    return [watching, *candidates] if check.trials[0].calls.is_uneven else [*candidates, watching]


def _report_loss(verdict: Verdict, say: Callable[..., None]) -> None:
    if verdict.obstacle is not None:
        say(_unchecked_warning(verdict.obstacle.value))
    elif verdict.mismatch is not None:
        remedy = worded(
            f"if the samples of a batch interact, as with in-batch negatives or mixup, {_use_ranks()}, or use job.all_gather(); "
            "if the loss is a mean over something else than samples, set step.weight to what it divides by",
            _use_ranks(),
        )
        say(f"the result depends on how a batch is divided among trainers and micro-batches: {verdict.mismatch}; {remedy}")
    elif verdict.weighting.is_sum:
        say("the loss is a sum over the batch, so the gradients of all micro-batches are added", logger.info)
    elif verdict.weighting.denominator is not None:
        say(f"the loss is a mean over {verdict.weighting.denominator}, {_IN_PROPORTION} them", logger.info)
    elif verdict.weighting.follows_calls:
        say(f"the loss is a mean over the labels of its cross-entropy, {_IN_PROPORTION} them", logger.info)
    elif verdict.weighting.sums_values:
        say(f"the loss divides by the sum of the batch's item {verdict.weighting.labels}, {_IN_PROPORTION} that sum", logger.info)


def _report(verdict: Verdict, check: LossCheck, say: Callable[..., None], needs_statistics: bool) -> None:
    _report_loss(verdict, say)
    if needs_statistics:
        say(
            "batch normalization sees only the samples that a trainer computes at once, so the result depends on the number of "
            f"trainers and micro-batches; to avoid that, {_use_ranks()}"
        )
    elif check.noise.has_noise:
        say(
            f"dropout and other noise depend on how a batch is divided; pass {ranks_flag()} if they must repeat on any number of trainers",
            logger.info,
        )


def _unchecked_warning(reason: str) -> str:
    return (
        f"it could not be checked whether the loss depends on how a batch is divided, because {reason}; "
        f"unless it is a mean over independent samples, {_use_ranks()}"
    )


def _use_ranks() -> str:
    return f"pass {ranks_flag()}, so that each trainer computes whole batches"
