"""One optimizer step of a script. `StepRunner.run` has it from top to bottom."""

import contextlib
import itertools
import math
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any

import torch

from ..compat.torch import intercepting_backward
from ..data.generators import preserving
from ..data.weighting import CrossEntropyCalls, Weighting
from ..differences import differences, report_difference
from ..errors import AbortedError, UndonePass, UsageError, examples, logger
from ..model.buffers import preserving_buffers
from ..model.modes import restoring_modes
from ..node.program import seed_generators
from ..step.loss_check import Logged, LossCheck
from ..step.step_sum import Totals
from ..waits import loading, script_clock
from .checks.empty_windows import EmptyWindows
from .checks.gpu_advice import GpuAdvice
from .checks.log_rules import Count, LoggedPart, join_parts
from .checks.loss_trials import TRIAL_LOSS_SCALE, LossTrials
from .checks.own_draws import OwnDraws
from .checks.pass_watch import PassWatch
from .checks.probes import Probes
from .checks.term_weights import TermWeights
from .checks.trial_batches import Upcoming
from .checks.trial_effects import TrialEffects
from .checks.trial_runs import TrialStep
from .checks.used_gradients import UsedGradients
from .compiled_graphs import CompiledGraphs
from .evaluation import Evaluators, gather
from .gradients.collectives import Allreduce
from .gradients.local_normalization import LocalNormalization
from .gradients.loss_weights import LossWeights
from .gradients.normalization import Normalization
from .loaders.padding import Parts
from .loaders.samples import MicroBatch, Samples
from .loaders.whole_batches import WHOLE_STEPS_WARNING
from .own_generators import OwnGenerators
from .step_logs import StepLogs
from .trainers.pass_times import TimedTrials, UnobservedTrials
from .trainers.share_plan import SharePlan, divide_share, plan_share
from .trainers.stages import Stage
from .trainers.trainer import Positions, Share
from .variables.counters import Changes, Counters, Part, received, report_lost
from .variables.places import Variables


class Step:
    """One optimizer step. A loop over it gives this trainer's micro-batches, and leaves the whole step's gradient in `grad`.

    Attributes:
        number: The number of steps before this one, over all epochs.
        index: The number of steps before this one in its epoch.
        phase: With `phases`: the number of earlier steps that have had the same samples.
        offset: The index of the current micro-batch's first sample in the result of `job.all_gather`.
        loss: After the inner loop: the loss of the whole step, which is the same on all trainers.
        is_trial: Whether the current micro-batch only serves to check the loss or to compare the trainers.
    """

    def __init__(self, number: int, index: int, run: Callable[[Step], Generator[Any]], phase: int = 0) -> None:
        self.number, self.index, self.phase = number, index, phase
        self.offset = 0
        # How often the inner loop has begun, and which of the step's batches the current micro-batch belongs to.
        self.attempts = self.batch_index = 0
        self.loss = math.nan
        self.is_trial = self.has_begun = self.is_complete = False
        # Whether `job.is_main` was false above the inner loop.
        self.has_skipped_main_code = False
        self.default_weight: float = 0
        self.own_weight: float | None = None
        self.micro_batches = run(self)

    def __iter__(self) -> Iterator[Any]:
        if self.is_complete:
            raise UsageError("the script loops over a step twice; to compute each batch twice, pass phases=2 to job.steps()")
        return self.micro_batches

    @property
    def weight(self) -> float:
        """How much the current micro-batch counts. Set it to what its mean loss divides by, if the job cannot find that out.

        Example::

            for inputs, targets, mask in step:
                step.weight = mask.sum()
                (model(inputs) - targets)[mask].square().mean().backward()
        """
        return self.default_weight if self.own_weight is None else self.own_weight

    @weight.setter
    def weight(self, value: float) -> None:
        if not 0 <= float(value) < math.inf:
            raise UsageError(f"step.weight is {value}; it must be a finite number of at least 0")
        self.own_weight = float(value)


@dataclass
class Computation:
    """A micro-batch that the script is computing."""

    step: Step
    micro_batch: MicroBatch
    weights: LossWeights
    # The place of its first sample in the step's batch, and the size of that batch.
    offset: int
    batch_size: int
    # Whether it is this trainer's only one in the step, and whether it is the last.
    is_only: bool
    is_last: bool
    # Reads the loader's batch of which it is a part.
    read_whole: Callable[[], Any]
    # The results of the runner's `measure_batch` for all batches of the step.
    measures: list[float] = field(default_factory=list)
    runs_backward: bool = True
    # It gets the tensors on which the script has called `backward()`.
    on_losses: Callable[[list[torch.Tensor]], None] | None = None
    # It watches their backward passes.
    terms: TermWeights | None = None
    # What the rules for logged values have counted in its batch, and in a trial, the values that an adapter has logged.
    counts: dict[Count, float] = field(default_factory=dict)
    logged: dict[str, Logged] = field(default_factory=dict)
    # What it has done to the script's variables. It is None if they keep that until the step's last micro-batch.
    changes: Changes | None = field(default_factory=dict)
    # It encloses the script's code.
    observer: contextlib.AbstractContextManager[None] = field(default_factory=contextlib.nullcontext)
    # Whether the script has called `job.all_gather`, and the weights with which the gathered rows have got their gradients.
    gathers: bool = False
    gathered_weights: set[float] = field(default_factory=set)
    # In a trial, an adapter may say here how the loss couples the samples.
    coupling: str | None = None
    # The weight with which its gradients have entered the step's sum.
    summed_weight: float = 0
    # How long the script has needed for it.
    ms: float = 0
    # See `Parts`.
    plain_factor: float | None = None
    # How long the device has then needed to finish it and the earlier ones.
    wait_ms: float = 0
    # Its losses on their way from a GPU. They have arrived when the step's last micro-batch has ended.
    unread_losses: list[torch.Tensor] = field(default_factory=list)

    def weight(self) -> float:
        return self.weights.gradient_weight(self.micro_batch, self.step.weight)

    def weight_for_gathering(self) -> float:
        self.gathered_weights.add(self.step.weight)
        return self.step.weight


class StepRunner:
    """Runs the inner loop of a script."""

    def __init__(self, stage: Stage) -> None:
        state, split, trainer = stage.state, stage.split, stage.trainer
        self._state, self._split, self._trainer = state, split, trainer
        self._attached, self._replica = split.attached, split.replica
        self.counters = Counters()
        is_checked = stage.checks_loss or state.settings.ranks is not None
        self._watches_counters = trainer.is_on_mesh and split.attached.framework is None and is_checked
        # An adapter names the values to which a pass only adds.
        self.records: dict[str, Variables] = {}
        self._may_combine_records = trainer.is_on_mesh and stage.checks_loss
        # Whether the current step's changes of the script's variables are combined, and the latest share of any step.
        self.combines_counters = False
        self._latest_share = Positions(0, 0, 0)
        # Whether a trial leaves its changes of those variables to the next one, and what the latest has changed.
        self._keeps_changes = False
        self._trial_changes: Changes = {}
        self._trials_of_phase = cache(partial(LossTrials, state, split, trainer, self.counters, stage.checks_loss, logged=set()))
        self._trials = self._trials_of_phase(0)
        self.probes = Probes(split.attached, trainer, stage.checks_loss, sums_gradients=not state.settings.has_local_steps)
        self._normalization = Normalization(split.attached.model)
        self._local_normalization = LocalNormalization(split.attached.model, state.settings.local_batch_norm)
        self._passes = PassWatch(split.attached, is_enabled=trainer.is_on_mesh and split.peers is None, has_copy=state.settings.volatile)
        self._empty_windows = EmptyWindows(split.attached.model, trainer)
        is_advised = split.attached.is_on_gpu and trainer.is_on_mesh and split.peers is None
        self._gpu_advice = GpuAdvice(split.attached.model, state.settings, trainer) if is_advised else None
        self.own_generators = OwnGenerators(state, is_sharded=split.divides_batches)
        self.own_draws = OwnDraws(state, trainer)
        self.used_gradients = UsedGradients(split.attached)
        self._compiled = CompiledGraphs(state.settings.deterministic)
        self.computing: Computation | None = None
        # Whether an adapter has asked for the whole of a cut batch. The loader's workers then read those ahead too.
        self._reads_whole = False
        # While an adapter sets this, each trainer begins a step of several batches by calling it for all of them.
        self.measure_batch: Callable[[Any], float] | None = None
        # Whether an adapter gives each micro-batch its weight. Counting the labels here too would wait for the GPU.
        self.gets_weights = False
        # What an adapter exchanges about the next step.
        self.logs: StepLogs | None = None
        # The number of steps that this process has taken.
        self.completed = 0
        # This trainer's samples in the latest step.
        self.own_samples = 0

    def run(self, step: Step, samples: Samples) -> Generator[Any]:
        """Yields this trainer's micro-batches, again after a failure, and then gives the parameters the gradients of all trainers."""
        trainer = self._trainer
        trainer.times.outside_ms = script_clock.now()
        step.has_begun = True
        self.own_draws.look()
        self._attached.check_trained_are_placed()
        self.own_generators.enter_inner_loop()
        self._enter(samples)
        self.own_samples = 0
        self._trials = self._trials_of_phase(step.phase)
        self._trials.enter_step(samples.layout)
        was_ahead_of_main = False
        own_logs = self._enter_counters(samples)
        logs = self._take_logs() or own_logs
        while isinstance(request := trainer.next_in_step(samples), Share):
            if request.probe is not None:
                yield from self._probe(step, samples, request)
                continue
            # If another trainer has the first samples, the main one may have none, and then begins the step last.
            was_ahead_of_main |= not trainer.is_main and request.positions.start == self._state.position.samples
            if not request.continues:
                step.attempts += 1
                self.counters.parts.clear()
                self.own_samples = 0
            assert step.attempts > 0, "the script has the gradients that it is to keep"
            try:
                yield from self._compute_and_report(step, samples, request, logs)
            except AbortedError as error:
                self._drop_step()
                trainer.report_abort(error)
        if was_ahead_of_main and trainer.is_main and step.has_skipped_main_code:
            report_difference(f"the main trainer changed in step {step.number + 1}, so files from above that inner loop may be missing")
        if logs is not None and (group := self.group()) is not None and group[1] > 1:
            logs.exchange(Evaluators(group[0], trainer.replica_index(), group[1]))
        if self.combines_counters:
            yield from self._combine_counters(step, samples, own_logs)
        self.counters.leave()
        step.loss = trainer.complete_step(self._replica.install(request))
        self._split.begin_update(request)
        self._attached.kept.end_step(has_samples=request.denominator > 0)
        self.used_gradients.leave_inner_loop()
        self._attached.watch.after_inner_loop(self._is_divided)
        self._trials.after_step(step.number, step.index, samples, self.group)
        self._complete(step, samples)
        script_clock.set(trainer.times.outside_ms)

    def _enter_counters(self, samples: Samples) -> StepLogs | None:
        """Returns the logs with which the changes of the script's variables travel, if it has any. An adapter's own take their place."""
        settings = self._state.settings
        can_combine = not (settings.is_split or settings.volatile or settings.has_local_steps)
        # Under DistributedDataParallel, each rank has records of its own.
        has_records = bool(self.records) and self._may_combine_records and can_combine and samples.layout.ranks is None
        has_counters = self.counters.enter_records(self.records) if has_records else self._watches_counters and self.counters.enter()
        self.combines_counters = has_counters and can_combine
        return StepLogs(value=self.counters.parts_to_send) if self.combines_counters else None

    def _combine_counters(self, step: Step, samples: Samples, logs: StepLogs | None) -> Iterator[Any]:
        parts, group = self.counters.parts, self.group()
        if logs is not None and group is not None and group[1] > 1:
            evaluators = Evaluators(group[0], self._trainer.replica_index(), group[1])
            sent = gather(self.counters.parts_to_send(), evaluators, rows=logs.rows)
            parts = sorted((part for own in sent for part in received(own or [])), key=lambda part: part.start)
            report_lost(parts)
        _, epoch, position = self._latest
        whole = samples.batch_at(epoch, position)
        if [whole.start, *(part.stop for part in parts)] != [*(part.start for part in parts), whole.stop]:
            parts = yield from self._count_again(step, samples)
        if len(parts) > 1:
            report_lost(parts)
        has_ranks = samples.layout.ranks is not None
        batches = samples.batches_at(epoch, position) if self.records else []
        # A framework's batches may stay whole on several trainers, and computing all of them again is always right.
        if name := self.counters.apply(parts, has_ranks, has_ranks or (self._takes_turns and not batches), batches):
            self.keep_whole(f"the changes of '{name}' in the parts of a batch do not add up")
            self.counters.apply((yield from self._count_again(step, samples)), has_ranks, True, batches)

    def _count_again(self, step: Step, samples: Samples) -> Generator[Any, None, list[Part]]:
        """Computes all samples once more, if the changes of other trainers are lost or of no use. The weights are still the same."""
        _, epoch, position = self._latest
        is_whole = self._takes_turns or self._passes.gathers or self._latest_share.replicas is None
        pieces = 1 if is_whole else self._latest_share.pieces * (self._latest_share.replicas or 1)
        positions = Positions(epoch, position, min(position + samples.size.batch_size, samples.size.count), pieces)
        batches = divide_share(positions, samples.batches_at(epoch, position), samples, self._split, takes_turns=False)
        check, effects = self._trials.runs.new_check()
        parts: list[Part] = []
        for index, batch in enumerate(batches):
            values = samples.get(batch, batches[index + 1 :].copy)
            seed_generators(self._state.randomness.seed, epoch, batch.positions, cuda=self._attached.is_on_gpu)
            step.batch_index = sum(whole.stop <= batch.positions.start for whole in samples.batches_at(epoch, position))
            self._keeps_changes = pieces == 1 and samples.layout.ranks is None and index + 1 < len(batches)
            yield from self._run_trial(step, samples, True, UnobservedTrials(check), effects, batch, values)
            start = parts[-1].stop if parts else batches[0].positions.start
            parts += [] if self._keeps_changes else [Part(start, batch.positions.stop, step.weight, self._trial_changes)]
        return parts

    def _take_logs(self) -> StepLogs | None:
        logs, self.logs = self.logs, None
        return logs if self._split.peers is None else None

    def _compute_and_report(self, step: Step, samples: Samples, share: Share, logs: StepLogs | None) -> Iterator[Any]:
        if logs is not None:
            logs.begin_attempt()
        with self._state.frozen.computing(is_last_step=step.number + 1 == self._state.planned_steps(samples.size.steps)):
            yield from self._compute_share(step, samples, share)
        if logs is None:
            self._trainer.report(self._replica.sum.totals, self._split.report())
        else:
            self._trainer.report_with_logs(self._replica.sum.totals, self._split.report(), logs)

    def leave_out(self, step: Step, samples: Samples) -> None:
        """Takes a step without samples. The job has begun it, but the script has left the loop before the inner one."""
        trainer, replica = self._trainer, self._replica
        self._enter(samples)
        while isinstance(request := trainer.next_in_step(samples), Share):
            if request.probe is None:
                replica.begin_step(request.is_local, request.by_tensor)
                replica.finish_step()
            trainer.report(replica.sum.totals, self._split.report())
        replica.install(request)
        self._attached.clear_gradients()
        self._attached.kept.end_step(has_samples=False)
        self._state.decisions.empty_steps += 1
        self._complete(step, samples)

    def latest_batches(self) -> list[MicroBatch]:
        """Returns the loader's batches in the step whose inner loop has begun last."""
        samples, epoch, position = self._latest
        return [MicroBatch(epoch, batch) for batch in samples.batches_at(epoch, position)]

    def read_again(self) -> Iterator[tuple[Any, int]]:
        """Right after the inner loop: yields all batches of the step with their sizes."""
        samples, batches = self._latest[0], self.latest_batches()
        for index, batch in enumerate(batches):
            with loading.running():
                values = samples.get(batch, batches[index + 1 :].copy)
            seed_generators(self._state.randomness.seed, batch.epoch, batch.positions, cuda=self._attached.is_on_gpu)
            yield values, len(batch.positions)
        self._seed_update()

    def _enter(self, samples: Samples) -> None:
        self._latest: tuple[Samples, int, int] = (samples, self._state.position.epoch, self._state.position.samples)
        self._state.step_start.enter_inner_loop()
        self.used_gradients.enter_inner_loop()
        self._attached.kept.take()
        self._attached.clear_gradients()
        self._replica.buffer_merge.has_ranks = samples.layout.ranks is not None
        self._is_divided = False

    def _complete(self, step: Step, samples: Samples) -> None:
        self._state.step_start.end_step()
        self.completed += 1
        position = self._state.position
        position.step += 1
        position.samples += samples.size.batch_size
        if position.samples >= samples.size.count:
            position.epoch, position.samples = position.epoch + 1, 0
        step.is_complete = True
        self._seed_update()

    def _seed_update(self) -> None:
        """The code after the inner loop must draw the same numbers on all trainers."""
        seed_generators(self._state.randomness.seed, "update", self._state.steps_taken, cuda=self._attached.is_on_gpu)

    def _compute_share(self, step: Step, samples: Samples, share: Share) -> Iterator[Any]:
        """Adds up the gradients of this trainer's micro-batches."""
        if self.completed == 0:
            self.probes.check_scaler(is_alone=share.positions.replicas == 1 and self._split.peers is None)
        plan = plan_share(share, samples, self._split, takes_turns=self._takes_turns)
        self._attached.clear_gradients()
        self._replica.begin_step(share.is_local, share.by_tensor, share.continues)
        self._passes.begin()
        self._compiled.begin_pass(share)
        self._latest_share = share.positions
        is_only = len(plan.micro_batches) == 1
        self._is_divided = not is_only or plan.assigned < len(plan.whole.positions)

        trials = self._trial_step(step, samples, plan, partial(self._reads_from, samples, plan, 0), is_only=is_only)
        plan = yield from self._check_plan(step, plan, trials)
        differences.stop_if_any()
        self._plan_buffers(samples, plan)
        measures = list(self._measure(samples, plan))

        finished = []
        with self._empty_windows.computing(plan.is_cut):
            for index in range(len(plan.micro_batches)):
                finished.append((yield from self._compute_parts(step, plan, index, trials, measures)))
        self._trials.padding.release()
        self._normalization.end_share(step.number, max(1, len(plan.whole.positions)) / samples.size.batch_size)
        if self._trainer.is_on_mesh and (written := self._replica.buffers.take_written()):
            report_difference(f"the buffer {examples(written)} changes, but is too large to be shared unless it is persistent; make it so")
        differences.stop_if_any()
        self._finish_share(samples, plan, finished)

    def _check_plan(self, step: Step, plan: SharePlan, trials: TrialStep) -> Generator[Any, None, SharePlan]:
        """Runs the trials that are due. Returns the plan to follow, which is another one if they show that batches must stay whole."""
        share = plan.share
        # A continued step may be the first to cut an accumulated batch. The weights of the whole ones do not depend on the verdict.
        if plan.is_cut and (not share.continues or len(plan.batches) > 1):
            yield from self._trials.before_step(step.number, trials)
        if self._trials.takes_turns:
            plan = self._plan_turn(step, share, trials.samples)
        else:
            self._normalization.skip_choice()
        if not self.combines_counters and plan.assigned < len(plan.whole.positions):
            self._trials.report_counters()
        if trials.samples.layout.keeps_steps_whole and (share.positions.replicas or 1) > 1:
            self._trials.say_once(WHOLE_STEPS_WARNING, logger.warning)
        has_run_each_step_once = step.attempts == 1 and not share.continues and self.completed == step.number
        if self._gpu_advice is not None:
            self._gpu_advice.look(plan, trials.samples.size.batch_size)
        self._local_normalization.look(plan.share.positions.replicas, trials.samples, self._trainer.agree)
        self._trials.note_division(step.number, plan.is_cut)
        self._trials.check_iterators(runs_as_alone=has_run_each_step_once and len(plan.micro_batches) == len(plan.batches))
        return plan

    @property
    def _takes_turns(self) -> bool:
        return self._trials.takes_turns and not self._normalization.is_chosen

    def _plan_turn(self, step: Step, share: Share, samples: Samples) -> SharePlan:
        """Keeps the batches whole, unless the trainers choose to synchronize batch normalization."""
        trainers = share.positions.replicas or 1
        allreduce, _ = self._trainer.replicas(True) or (None, 0)
        if self._trials.may_sync_batch_norm and trainers > 1 and allreduce is not None:
            cut = plan_share(share, samples, self._split, takes_turns=False)
            can_cut = self._trials.fits and len(cut.micro_batches) == 1 and not share.continues
            self._normalization.choose(allreduce, step.number, trainers, can_cut=can_cut, is_main=self._trainer.is_main)
            if self._normalization.is_chosen:
                return cut
        else:
            self._normalization.skip_choice()
        plan = plan_share(share, samples, self._split, takes_turns=True)
        if plan.is_cut or self._normalization.is_rejected:
            # Plain Python cuts a batch into the script's own micro-batches too.
            is_cut = plan.is_cut and share.positions.pieces > 1
            self._trials.report_turns(samples.layout, is_cut, trainers, samples.size.batch_size)
        return plan

    def keep_whole(self, reason: str) -> None:
        """For the adapters: lets the trainers take turns from this step on, if they can. All must call it before the inner loop."""
        self._state.later_harm = self._state.later_harm or reason

    def log_part(self, name: str, value: float, kind: str = "mean", weight: float | None = None) -> LoggedPart:
        """For the adapters: describes a value that the current micro-batch logs, for `join_logged`. Call it in trials too.

        Args:
            kind: Whether the whole batch's value is the "mean", "sum", "max" or "min" of its parts', unless the trials show otherwise.
            weight: The same for the micro-batch's weight in a mean. The default is that of its loss.
        """
        computing = self.computing
        assert computing is not None
        if computing.step.is_trial:
            computing.logged[name] = Logged(value, kind, weight)
        weight = computing.step.weight if weight is None else weight
        return self._trials.log_rules.part(name, value, kind, weight, len(computing.micro_batch.positions), computing.counts)

    def join_logged(self, name: str, parts: list[LoggedPart]) -> float:
        """For the adapters: returns a batch's logged value, given the results of `log_part` for its parts."""
        if any(part["rule"] != parts[0]["rule"] for part in parts):
            # Only some trainers have made the latest check.
            self._trials.log_rules.follow()
        self._trials.note_logged(name, parts)
        return join_parts(parts)

    def check_at_end(self, compute: Callable[[Step], None]) -> None:
        """For the adapters: checks the loss once more if the training ends early. `compute` loops over a step that has only trials."""
        if self.completed == 0 or not self._trials.is_final_check_due(self._latest[0].size.steps):
            return
        samples, epoch, _ = self._latest

        def run(step: Step) -> Generator[Any]:
            self._attached.clear_gradients()
            self._enter_counters(samples)
            run_trial = partial(self._run_trial, step, samples, True)
            yield from self._trials.check_at_end(TrialStep(samples, MicroBatch(epoch, range(0)), [], [], tuple, run_trial))

        step = Step(self._state.steps_taken, 0, run)
        try:
            with preserving({}), restoring_modes(self._attached.model):
                compute(step)
        except Exception as error:
            # The training itself is complete.
            step.micro_batches.close()
            self.computing = None
            self.counters.take_changes()
            self._attached.clear_gradients()
            logger.info(f"the loss could not be checked at the end of the training, because the script failed with {type(error).__name__}")

    def normalizing(self) -> contextlib.AbstractContextManager[None]:
        """An adapter whose layout allows synchronized batch normalization encloses both passes of each micro-batch in this."""
        computing = self.computing
        assert computing is not None
        allreduce, _ = self.group() or (None, 0)
        count = len(computing.micro_batch.positions)
        return self._normalization.computing(self._latest[0].layout, count, allreduce, computing.weight, is_trial=computing.step.is_trial)

    def _plan_buffers(self, samples: Samples, plan: SharePlan) -> None:
        self._replica.buffer_merge.plan(
            rules=self._trials.buffer_rules(samples.layout),
            share=plan.computed / max(1, len(plan.gathered)),
            is_first=bool(plan.micro_batches) and plan.micro_batches[0].positions.start == plan.gathered.start,
            samples=plan.computed,
        )

    def _compute_parts(
        self, step: Step, plan: SharePlan, index: int, trials: TrialStep, measures: list[float]
    ) -> Generator[Any, None, list[Computation]]:
        """Computes one of the plan's micro-batches. If its values leave its padding or weight in doubt, trials settle that first."""
        samples, own = trials.samples, plan.micro_batches[index]
        trials = replace(trials, upcoming=lambda: itertools.islice(self._reads_from(samples, plan, index), 1, None))
        step.batch_index = self._weights(samples, plan).batch_index(own)
        parts = self._read(step, plan, own, trials)
        is_padding_new = (
            plan.is_cut and self._trials.fits and self._trials.padding_check.is_due(trials, parts.values[0][1], len(own.positions))
        )
        if is_padding_new and (yield from self._trials.check_padding(trials)):
            parts = self._read(step, plan, own, trials)
        self._trials.padding_check.report_saving(len(parts.values), parts.saving)
        self._is_divided |= len(parts.values) > 1
        finished = []
        for part, values in parts.values:
            if plan.is_cut and self._trials.is_in_doubt(values, len(part.positions)):
                yield from self._trials.settle(trials, part, values)
            computation = self._prepare(step, samples, plan, index, part)
            computation.measures, computation.plain_factor = measures, parts.plain_factor
            yield from self._accumulate(computation, values, plan)
            finished.append(computation)
        return finished

    def _read(self, step: Step, plan: SharePlan, own: MicroBatch, trials: TrialStep) -> Parts:
        with loading.running():
            parts = self._trials.padding.read(trials.samples, own, plan.batches, plan.share.positions.replicas, trials.upcoming)
        if trials.samples.seeds_this_process:
            self.own_draws.look_in_batch(step.index)
        return parts

    def _prepare(self, step: Step, samples: Samples, plan: SharePlan, index: int, part: MicroBatch) -> Computation:
        """Describes a micro-batch or a part of it, and chooses the checks that watch it."""
        computation = Computation(
            step=step,
            micro_batch=part,
            weights=self._weights(samples, plan),
            offset=part.positions.start - plan.gathered.start,
            batch_size=len(plan.gathered),
            is_only=plan.micro_batches == [part],
            is_last=index == len(plan.micro_batches) - 1 and part.positions.stop == plan.micro_batches[index].positions.stop,
            read_whole=partial(self._read_whole, step, samples, plan, index),
        )
        if not self.combines_counters or (self._is_as_alone(plan) and not computation.is_last):
            computation.changes = None
        if plan.is_cut and self._trials.watches_graph(step.number, step.index // samples.layout.phases):
            computation.on_losses = partial(self._trials.graphs.add, step.number, samples.layout.phases)
        if plan.is_cut and (computation.on_losses or self._trials.graphs.has_dormant_term or self._trials.runs.checked_step == step.number):
            computation.terms = self._trials.watch_terms()
        is_first_of_process = self.completed == 0 and index == 0
        if is_first_of_process and (samples.layout.ranks or 1) > 1:
            computation.observer = self._trials.watching_effects()
        elif self._trials.weighting.follows_calls:
            computation.observer = CrossEntropyCalls(partial(setattr, step, "default_weight"))
        return computation

    def _is_as_alone(self, plan: SharePlan) -> bool:
        """Whether the script gets the micro-batches of one process, so that its variables can pass from one to the next."""
        return plan.computed == len(plan.whole.positions) and plan.share.positions.pieces == 1 and self._latest[0].layout.ranks is None

    def _accumulate(self, computation: Computation, values: Any, plan: SharePlan) -> Iterator[Any]:
        """Lets the script compute a micro-batch, and adds the result to the step's sum."""
        replica, micro_batch = self._replica, computation.micro_batch
        self._attached.kept.offer(computation.weights.kept_factor(micro_batch))
        # Dropout depends only on the seed and the samples, so a resumed run repeats it.
        seed_generators(self._state.randomness.seed, micro_batch.epoch, micro_batch.positions, cuda=self._attached.is_on_gpu)
        with replica.last_micro_batch(computation.weight, plan.share.reports_buckets) if computation.is_last else contextlib.nullcontext():
            loss, weight = yield from self._compute(computation, values)
        computation.summed_weight = weight
        if computation.changes is not None:
            start = plan.whole.positions.start if self._is_as_alone(plan) else micro_batch.positions.start
            self.counters.parts.append(Part(start, micro_batch.positions.stop, computation.step.weight, computation.changes))
        self.own_draws.look_in_batch(computation.step.index)
        replica.buffer_merge.end_micro_batch(len(micro_batch.positions) / max(1, plan.computed))
        # A batch without labels may have a loss of NaN.
        if weight > 0:
            replica.sum.totals.add(loss * weight, weight)
        is_final = computation.is_only and self._split.peers is None and computation.weights.cancels_out(weight, self._counted(plan))
        if not (is_final and replica.keep_gradients()):
            replica.add_gradients(weight)

    def _finish_share(self, samples: Samples, plan: SharePlan, finished: list[list[Computation]]) -> None:
        if finished:
            self._record(samples, plan, finished)
            self._split.end_step()
        self.own_samples += sum(len(each.positions) for each in plan.micro_batches if not each.is_filler)
        totals = self._replica.sum.totals
        self._weights(samples, plan).correct_totals(totals, self._counted(plan))
        totals.samples = plan.share.positions.end - plan.share.positions.start
        self._replica.finish_step()
        self._passes.end()

    def _counted(self, plan: SharePlan) -> int:
        """The changes of the running statistics count by this too, so a trainer that has computed nothing must have no weight."""
        if self._split.peers is not None:
            return plan.assigned
        return sum(len(each.positions) for each in plan.micro_batches)

    def _weights(self, samples: Samples, plan: SharePlan) -> LossWeights:
        return LossWeights(self._trials.weighting, samples.layout, plan.batches, self._attached.is_causal)

    def _record(self, samples: Samples, plan: SharePlan, finished: list[list[Computation]]) -> None:
        """Adds the losses that have arrived with the last one, and divides the wait for them among the micro-batches."""
        sizes = [len(each.positions) for each in plan.micro_batches]
        wait_per_sample = finished[-1][-1].wait_ms / max(1, sum(sizes))
        for parts, size in zip(finished, sizes, strict=True):
            uncut = parts[0].weights.batch_size(parts[0].micro_batch) if plan.is_cut else size
            size_alone = min(uncut, samples.layout.micro_batch_size or uncut)
            self._trainer.times.add(size, size_alone, sum(each.ms for each in parts) + size * wait_per_sample, parts[0].plain_factor)
        counted = [each for parts in finished for each in parts if each.summed_weight > 0]
        unread = [each.summed_weight * loss.item() for each in counted for loss in each.unread_losses]
        if unread:
            self._replica.sum.totals.add(sum(unread) / self._attached.loss_scale())

    def _read_losses(self, computation: Computation, losses: list[torch.Tensor]) -> float:
        """Returns the sum of a micro-batch's losses, or 0 if it leaves them to `_record`. A GPU is waited for only after the last one."""
        if not self._attached.is_on_gpu or self._split.peers is not None or computation.step.is_trial:
            return sum(loss.item() for loss in losses)
        transfers = self._replica.reducer.transfers
        computation.unread_losses = [transfers.start_read(loss) for loss in losses]
        if computation.is_last:
            self._replica.start_comparison()
            started = script_clock.now()
            transfers.finish_reads()
            computation.wait_ms = script_clock.now() - started
        return 0

    def _measured(self, micro_batches: list[MicroBatch], batches: list[range]) -> list[MicroBatch]:
        if self.measure_batch is None or len(batches) == 1 or not micro_batches:
            return []
        return [MicroBatch(micro_batches[0].epoch, batch) for batch in batches]

    def _measure(self, samples: Samples, plan: SharePlan) -> Iterator[float]:
        batches = self._measured(plan.micro_batches, plan.batches)
        for index, batch in enumerate(batches):
            assert self.measure_batch is not None
            with loading.running():
                values = samples.get(batch, partial(itertools.chain, batches[index + 1 :], self._reads_from(samples, plan, 0)))
            yield self.measure_batch(values)

    def _read_whole(self, step: Step, samples: Samples, plan: SharePlan, index: int) -> Any:
        self._reads_whole = True
        batch = MicroBatch(plan.whole.epoch, plan.batches[step.batch_index])
        with self._state.randomness.set_aside(self._state.steps_taken, on_gpu=False), loading.running():
            return self._trials.padding.read_whole(samples, batch, partial(self._reads_from, samples, plan, index + 1))

    def _reads_from(self, samples: Samples, plan: SharePlan, index: int) -> Iterator[MicroBatch]:
        """Lists what the loader's workers may read ahead, from one of the plan's micro-batches on."""
        yield from self._reads_for(plan.micro_batches[index:], plan.batches, plan.share.positions.replicas)
        yield from self._reads_of_shares(samples, plan.share.upcoming())

    def _reads_of_shares(self, samples: Samples, shares: Iterable[Positions]) -> Iterator[MicroBatch]:
        for share in shares:
            batches = samples.batches_at(share.epoch, share.start)
            own = divide_share(share, batches, samples, self._split, takes_turns=self._takes_turns)
            yield from self._measured(own, batches)
            yield from self._reads_for(own, batches, share.replicas)

    def _reads_for(self, micro_batches: list[MicroBatch], batches: list[range], replicas: int | None) -> Iterator[MicroBatch]:
        """Lists what the loader will be asked for, given some micro-batches and the batches of their step."""
        padding = self._trials.padding
        requests = (padding.request_for(own, batches, replicas) for own in micro_batches)
        if padding.axes is not None:
            yield from dict.fromkeys(requests)
            return
        for own in requests:
            yield own
            if self._reads_whole and len(batches) > 1 and own.positions not in batches and not own.is_filler:
                yield from (MicroBatch(own.epoch, batch) for batch in batches if own.positions.start in batch)

    def _compute(self, computation: Computation, values: Any) -> Generator[Any, None, tuple[float, float]]:
        """Lets the script compute a micro-batch, and returns the mean loss and the weight of the gradients that the slots then have."""
        step, micro_batch, attached = computation.step, computation.micro_batch, self._attached
        losses: list[torch.Tensor] = []

        def on_backward(tensors: Any, run: Callable[[], None]) -> None:
            for tensor in tensors if isinstance(tensors, list | tuple) else [tensors]:
                if not isinstance(tensor, torch.Tensor) or tensor.numel() != 1:
                    continue
                losses.append(tensor if computation.on_losses else tensor.detach())
                if computation.terms is not None:
                    computation.terms.watch(tensor)
                if self._trainer.is_main and self._replica.reducer.hooks.has_listener:
                    self._compiled.before_backward(tensor)
                if step.is_trial and attached.scales_loss and tensor.requires_grad:
                    tensor.register_hook(partial(torch.mul, other=TRIAL_LOSS_SCALE / attached.loss_scale()))
            self.used_gradients.before_backward()
            attached.kept.before_backward()
            if computation.runs_backward:
                with self._split.backward_pass(computation.weight):
                    run()

        step.own_weight = None
        if not self.gets_weights:
            step.default_weight = computation.weights.default_weight(micro_batch, values)
        computation.counts = self._trials.log_rules.counts_in(values)
        # DistributedDataParallel keeps only the buffers of rank 0.
        keeps_buffers = not (step.is_trial or micro_batch.is_filler or micro_batch.rank)
        self.computing = computation
        step.offset = 0 if self.group() is None else computation.offset
        side_effects = self._replica.side_effects
        self.own_generators.is_divided = self._is_divided
        draws = self.own_generators.micro_batch("trial" if step.is_trial else (micro_batch.epoch, micro_batch.positions))
        normalization = self._local_normalization.micro_batch(len(micro_batch.positions), self._latest[0].layout, is_trial=step.is_trial)
        with self._split.micro_batch(), self.used_gradients.micro_batch(), self._compiled.micro_batch():
            buffers = contextlib.nullcontext() if keeps_buffers else preserving_buffers(side_effects.modules)
            with buffers, computation.observer, draws, side_effects.micro_batch(step.is_trial), intercepting_backward(on_backward):
                if micro_batch.rank:
                    self._replica.buffer_merge.rewind()
                if computation.changes is not None or self.combines_counters:
                    self.counters.begin_pass()
                started = script_clock.now()
                with normalization:
                    yield values
                scaled_loss = self._read_losses(computation, losses)
                computation.ms = script_clock.now() - started - computation.wait_ms
                if computation.changes is not None:
                    computation.changes = self.counters.take_changes(self._trials.counter_rules)
            self._passes.gathers |= computation.gathers
            if computation.on_losses is not None:
                computation.on_losses(losses)
            self.computing = None
            if computation.gathered_weights and (computation.gathered_weights != {step.weight} or step.weight == 0):
                raise UsageError("with job.all_gather(), step.weight must be above 0, and must be set before backward()")
            attached.check_no_optimizer_step()
            loss = 0.0 if computation.unread_losses else scaled_loss / attached.loss_scale()
            return self._split.end_micro_batch(micro_batch, loss, computation.weight(), computation.is_last)

    def _drop_step(self) -> None:
        self.computing = None
        self.counters.take_changes()
        self._replica.drop_step()
        self._split.drop_step()
        self._attached.clear_gradients()

    def undo_pass(self) -> UndonePass | None:
        """Returns to the state before the inner loop that an exception has ended. It returns None if that is impossible."""
        computing = self.computing
        if self._attached.watch.has_stepped or (computing is not None and computing.step.is_trial):
            return None
        # The device may be full.
        self._attached.clear_gradients()
        if not self._passes.can_undo():
            return None
        undone = UndonePass(canBeCut=not (self._passes.gathers or self._replica.buffer_merge.has_ranks))
        if computing is not None:
            computing.step.micro_batches.close()
            undone["samples"] = len(computing.micro_batch.positions)
            undone["canBeCut"] &= not computing.gathers
        self._drop_step()
        return undone

    def group(self) -> tuple[Allreduce, int] | None:
        """Returns how to sum values, if other trainers are at the same point of the script, and how many must take part, or 0."""
        computing = self.computing
        replicas = None if computing is not None and computing.step.is_trial else self._trainer.replicas(computing is not None)
        if replicas is None:
            return None
        allreduce, parts = self._split.over_all_trainers(replicas[0], computing is not None and computing.micro_batch.is_filler)
        return None if allreduce is None else (allreduce, replicas[1] * parts)

    # The check of the loss, and the comparison of the trainers

    def _probe(self, step: Step, samples: Samples, share: Share) -> Iterator[Any]:
        """It leaves alone the gradients that an interrupted step has kept."""
        assert share.probe is not None

        def upcoming() -> Iterator[MicroBatch]:
            return self._reads_of_shares(samples, itertools.chain([share.positions], share.upcoming()))

        plan = plan_share(share, samples, self._split, takes_turns=self._takes_turns)
        trials = self._trial_step(step, samples, plan, upcoming, is_only=True)
        step.batch_index = 0
        self._attached.clear_gradients()
        self._replica.make_room()
        fields = yield from self.probes.run(share.probe, self._trials, trials, share.positions.replicas)
        self._trainer.report(Totals(), fields)

    def _trial_step(self, step: Step, samples: Samples, plan: SharePlan, upcoming: Upcoming, *, is_only: bool) -> TrialStep:
        run_trial = partial(self._run_trial, step, samples, is_only)
        return TrialStep(samples, samples.joinable(plan.whole), plan.batches, plan.micro_batches, upcoming, run_trial)

    def _run_trial(
        self, step: Step, samples: Samples, is_only: bool, check: LossCheck, effects: TrialEffects, micro_batch: MicroBatch, values: Any
    ) -> Generator[Any, None, bool]:
        """Lets the script compute a batch for the check, and restores its model. Returns whether the script has called `job.all_gather`."""
        count = len(micro_batch.positions)
        weights = LossWeights(Weighting(), samples.layout, [micro_batch.positions], self._attached.is_causal)
        computation = Computation(step, micro_batch, weights, 0, count, is_only, is_last=True, read_whole=lambda: values)
        computation.runs_backward, computation.observer = check.runs_backward, effects.trial()
        if self._attached.framework is not None and not check.trials:
            computation.terms = TermWeights()
        if self._keeps_changes:
            computation.changes = None
        step.is_trial = True
        try:
            with check.trial(values, count) as trial:
                trial.loss, _ = yield from self._compute(computation, values)
        finally:
            step.is_trial = False
        if isinstance(check, TimedTrials):
            self._trainer.times.add_trial(count, computation.ms)
        trial.weight = step.weight
        trial.changes = self._trial_changes = computation.changes or {}
        trial.coupling, trial.logged = computation.coupling, computation.logged
        trial.terms = {} if computation.terms is None else computation.terms.read()
        trial.is_weight_stated = step.own_weight is not None
        self._split.drop_step()
        self._attached.clear_gradients()
        self._replica.buffers.load(effects.buffers[0])
        return computation.gathers

    def give_up_check(self, cause: str) -> bool:
        """If the script has failed in a trial, tells all trainers to do without the check and returns true."""
        computing = self.computing
        if computing is None or not computing.step.is_trial:
            return False
        computing.step.micro_batches.close()
        reason = f"the script failed on a batch of {len(computing.micro_batch.positions)} samples with {cause}"
        if self._trials.padding_check.is_running:
            self._trials.padding_check.give_up(reason)
        elif self.probes.is_running and not self._trials.follows_probe:
            self.probes.give_up(reason)
        else:
            self._trials.give_up(reason)
        return True
