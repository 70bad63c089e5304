"""One optimizer step of a script. `StepRunner.run` has it from top to bottom."""

import contextlib
import itertools
import math
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch

from ..compat.torch import intercepting_backward
from ..errors import AbortedError, UsageError, logger
from ..model.buffers import preserving_buffers
from ..node.program import seed_generators
from .collectives import Allreduce
from .counters import restoring_counters
from .division import DivisionCheck, Verdict, Weighting, unchecked
from .samples import MicroBatch, Samples
from .split import Split
from .state import ScriptState
from .trainer import Positions, Share, Trainer

# The name under which the trainers of a job agree on how micro-batches count.
_WEIGHTING = "weighting"
# The check is made in up to this many steps, until it is conclusive.
_CHECK_ATTEMPTS = 3


class Step:
    """One optimizer step. A loop over it gives this trainer's micro-batches, and leaves the whole step's gradient in `grad`.

    Attributes:
        number: The number of steps before this one, over all epochs.
        index: The number of steps before this one in its epoch.
        phase: With `phases`: the number of earlier steps that have had the same samples.
        offset: The index of the current micro-batch's first sample in the result of `job.all_gather`.
        loss: After the inner loop: the loss of the whole step, which is the same on all trainers.
        is_trial: Whether the current micro-batch only serves to check how the loss depends on the division of a batch.
    """

    def __init__(self, number: int, index: int, run: Callable[["Step"], Generator[Any, None, None]], phase: int = 0) -> None:
        self.number, self.index, self.phase = number, index, phase
        self.offset = 0
        # How often the inner loop has begun, and which of the step's batches the current micro-batch belongs to.
        self.attempts = self.batch_index = 0
        self.loss = math.nan
        self.is_trial = self.has_begun = self.is_complete = False
        self.default_weight: float = 0
        self.own_weight: float | None = None
        self.micro_batches = run(self)

    def __iter__(self) -> Iterator[Any]:
        return self.micro_batches

    @property
    def weight(self) -> float:
        """How much the current micro-batch counts. Set it to what its mean loss divides by, if the job cannot find that out."""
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
    # The place of its first sample in the step's batch, and the size of that batch.
    offset: int
    batch_size: int
    # Whether it is this trainer's only one in the step, and whether it is the last.
    is_only: bool
    is_last: bool
    # The weight of a summed loss, which turns it into a mean of which the step's total weight is its number of samples.
    sum_weight: float | None = None
    runs_backward: bool = True
    # It makes the batches of a step count equally, whatever their sizes.
    batch_weight: float = 1
    # Whether the script has called `job.all_gather`, and the weights with which the gathered rows have got their gradients.
    gathers: bool = False
    gathered_weights: set[float] = field(default_factory=set)

    def weight(self) -> float:
        if self.micro_batch.is_filler or self.step.weight == 0:
            return 0
        return self.step.weight if self.sum_weight is None else self.sum_weight

    def weight_for_gathering(self) -> float:
        self.gathered_weights.add(self.step.weight)
        return self.step.weight


class StepRunner:
    """Runs the inner loop of a script.

    Args:
        checks_loss: Whether to check the script's loss when a batch is first divided.
    """

    def __init__(self, state: ScriptState, split: Split, trainer: Trainer, checks_loss: bool) -> None:
        self._state, self._split, self._trainer = state, split, trainer
        self._attached, self._replica = split.attached, split.replica
        self._weighting = Weighting()
        self._remaining_checks = _CHECK_ATTEMPTS if checks_loss else 0
        self.computing: Computation | None = None
        # This trainer's samples in the latest step.
        self.own_samples = 0

    def run(self, step: Step, samples: Samples) -> Generator[Any, None, None]:
        """Yields this trainer's micro-batches, again after a failure, and then gives the parameters the gradients of all trainers."""
        trainer = self._trainer
        step.has_begun = True
        self._attached.check_trained_are_placed()
        self._attached.clear_gradients()
        self._replica.averages_buffers = samples.layout.ranks is None
        self.own_samples = 0
        while isinstance(request := trainer.next_in_step(samples), Share):
            step.attempts += 1
            try:
                yield from self._compute_share(step, samples, request)
                trainer.report(self._replica.sum.totals, self._split.report())
            except AbortedError as error:
                self._drop_step()
                trainer.report_abort(error)
        step.loss = self._replica.install(request)
        self._split.begin_update(request)
        self._complete(step, samples)

    def leave_out(self, step: Step, samples: Samples) -> None:
        """Takes a step without samples. The job has begun it, but the script has left the loop before the inner one."""
        trainer, replica = self._trainer, self._replica
        while isinstance(request := trainer.next_in_step(samples), Share):
            replica.begin_step(request.is_local)
            replica.finish_step()
            trainer.report(replica.sum.totals, self._split.report())
        replica.install(request)
        self._attached.clear_gradients()
        self._state.decisions.empty_steps += 1
        self._complete(step, samples)

    def _complete(self, step: Step, samples: Samples) -> None:
        position = self._state.position
        position.step += 1
        position.samples += samples.size.batch_size
        if position.samples >= samples.size.count:
            position.epoch, position.samples = position.epoch + 1, 0
        step.is_complete = True
        # The code after the inner loop must draw the same numbers on all trainers.
        seed_generators(self._state.randomness.seed, "update", self._state.steps_taken, cuda=self._attached.is_on_gpu)

    def _compute_share(self, step: Step, samples: Samples, share: Share) -> Iterator[Any]:
        """Adds up the gradients of this trainer's micro-batches."""
        replica, positions, layout = self._replica, share.positions, samples.layout
        batch = MicroBatch(positions.epoch, samples.batch_at(positions.epoch, positions.start))
        micro_batches = self._micro_batches(samples, positions)

        def following(index: int) -> Callable[[], Iterable[MicroBatch]]:
            def upcoming() -> Iterator[MicroBatch]:
                yield from micro_batches[index:]
                for later in share.upcoming():
                    yield from self._micro_batches(samples, later)

            return upcoming

        self._attached.clear_gradients()
        replica.begin_step(share.is_local)
        if self._remaining_checks > 0 and self._divides(samples, positions.start, batch, micro_batches):
            yield from self._find_weighting(step, samples, batch, micro_batches, following)
        batches = samples.batches_at(positions.epoch, positions.start)
        # The gradient of a short step is scaled by this.
        fullness = math.ceil(len(batches) / (layout.ranks or 1)) / layout.accumulation if layout.shrinks_short_step else 1
        sum_weight: float | None = None
        if self._weighting.is_sum and len(batches) > 1:
            sum_weight = len(batch.positions) / len(batches)
        elif self._weighting.is_sum:
            sum_weight = min(len(batch.positions), layout.micro_batch_size or 0) if layout.has_micro_batch_loss else len(batch.positions)
        totals, self.own_samples = replica.sum.totals, 0
        count = len(samples.locate(*positions[:3]))
        gathered = batch.positions if share.gathered is None else samples.locate(positions.epoch, *share.gathered)

        for index, micro_batch in enumerate(micro_batches):
            offset, is_last = micro_batch.positions.start - gathered.start, index == len(micro_batches) - 1
            computation = Computation(step, micro_batch, offset, len(gathered), len(micro_batches) == 1, is_last, sum_weight)
            step.batch_index = next(index for index, own in enumerate(batches) if micro_batch.positions.start in own)
            computation.batch_weight = len(batches[0]) / len(batches[step.batch_index])
            values = samples.get(micro_batch, following(index + 1))
            # Dropout depends only on the seed and the samples, so a resumed run repeats it.
            seed_generators(self._state.randomness.seed, micro_batch.epoch, micro_batch.positions, cuda=self._attached.is_on_gpu)
            with replica.last_micro_batch(computation.weight) if is_last else contextlib.nullcontext():
                loss, weight = yield from self._compute(computation, values)
            # A batch without labels may have a loss of NaN.
            totals.add(loss * weight if weight > 0 else 0, weight)
            self.own_samples += 0 if micro_batch.is_filler else len(micro_batch.positions)
            is_whole_sum = computation.is_only and self._split.peers is None and weight > 0 and sum_weight in (None, count)
            if not (is_whole_sum and fullness == 1 and replica.keep_gradients()):
                replica.add_gradients(weight)

        if micro_batches:
            self._split.end_step()
        if sum_weight is not None:
            totals.weight = count
        totals.weight, totals.loss_sum = totals.weight / fullness, totals.loss_sum / fullness
        totals.samples = positions.end - positions.start
        replica.finish_step()

    def _micro_batches(self, samples: Samples, positions: Positions) -> list[MicroBatch]:
        epoch, start, end, pieces = positions
        if samples.layout.ranks is not None:
            return self._split.assign(samples.ranks_at(epoch, start, end))
        edges = [start + (end - start) * piece // pieces for piece in range(pieces + 1)]
        ranges = [samples.locate(epoch, *piece) for piece in itertools.pairwise(edges) if piece[0] < piece[1]]
        batches = samples.batches_at(epoch, start)
        ranges = [range(max(own.start, batch.start), min(own.stop, batch.stop)) for own in ranges for batch in batches]
        return [part for own in ranges if own for part in self._split.divide(MicroBatch(epoch, own), samples.layout.micro_batch_size)]

    def _compute(self, computation: Computation, values: Any) -> Generator[Any, None, tuple[float, float]]:
        """Lets the script compute a micro-batch, and returns the mean loss and the weight of the gradients that the slots then have."""
        step, micro_batch, attached = computation.step, computation.micro_batch, self._attached
        losses: list[torch.Tensor] = []

        def on_backward(tensors: Any, run: Callable[[], None]) -> None:
            if isinstance(tensors, torch.Tensor) and tensors.numel() == 1:
                losses.append(tensors.detach())
            if computation.runs_backward:
                with self._split.backward_pass(computation.weight):
                    run()

        # DistributedDataParallel gives all ranks the same weight, and keeps only the buffers of rank 0.
        count, is_rank = len(micro_batch.positions), micro_batch.rank is not None
        step.own_weight = None
        step.default_weight = 1 if is_rank else computation.batch_weight * self._weighting.weight_of(values, count, attached.is_causal)
        keeps_buffers = not (step.is_trial or micro_batch.is_filler or micro_batch.rank)
        self.computing = computation
        step.offset = 0 if self.group() is None else computation.offset
        with self._split.micro_batch():
            with contextlib.nullcontext() if keeps_buffers else preserving_buffers(attached.model), intercepting_backward(on_backward):
                yield values
            self.computing = None
            if computation.gathered_weights and (computation.gathered_weights != {step.weight} or step.weight == 0):
                raise UsageError("with job.all_gather(), step.weight must be above 0, and must be set before backward()")
            attached.check_no_optimizer_step()
            loss = sum(loss.item() for loss in losses) / attached.loss_scale()
            return self._split.end_micro_batch(micro_batch, loss, computation.weight(), computation.is_last)

    def _drop_step(self) -> None:
        self.computing = None
        self._replica.drop_step()
        self._split.drop_step()
        self._attached.clear_gradients()

    def group(self) -> tuple[Allreduce, int] | None:
        """Returns how to sum values, if other trainers are at the same point of the script, and how many must take part, or 0."""
        computing = self.computing
        replicas = None if computing is not None and computing.step.is_trial else self._trainer.replicas(computing is not None)
        if replicas is None:
            return None
        allreduce, parts = self._split.over_all_trainers(replicas[0], computing is not None and computing.micro_batch.is_filler)
        return None if allreduce is None else (allreduce, replicas[1] * parts)

    # The check of the loss

    def _divides(self, samples: Samples, position: int, batch: MicroBatch, micro_batches: list[MicroBatch]) -> bool:
        """Whether the script computes its loss on other samples than it would alone."""
        layout = samples.layout
        if layout.ranks is not None or len(batch.positions) < 2 or not micro_batches:
            return False
        if self._split.divides_batches:
            return True
        batches = [MicroBatch(batch.epoch, positions) for positions in samples.batches_at(batch.epoch, position)]
        whole = self._split.divide(batch, layout.micro_batch_size) if layout.has_micro_batch_loss else batches
        return any(micro_batch not in whole for micro_batch in micro_batches)

    def _find_weighting(
        self,
        step: Step,
        samples: Samples,
        batch: MicroBatch,
        micro_batches: list[MicroBatch],
        following: Callable[[int], Callable[[], Iterable[MicroBatch]]],
    ) -> Iterator[Any]:
        """Takes the weighting that another trainer has found, or else finds it."""
        peers = self._split.peers
        known, _ = self._trainer.agree(_WEIGHTING, None)
        unknown = [bytes([known is None])] if peers is None else peers.gather(bytes([known is None]))
        if any(flag[0] for flag in unknown):
            own_size = len(micro_batches[0].positions) if peers is None else 0
            check = DivisionCheck(self._attached, samples, batch, own_size, is_split=peers is not None)
            verdict = yield from self._check(step, check, following(0), is_only=len(micro_batches) == 1)
            self._remaining_checks -= 1
            if not verdict.is_conclusive and self._remaining_checks > 0:
                return
            known = self._agree_on(verdict)
        self._weighting, self._remaining_checks = Weighting.decode(known), 0

    def _check(
        self, step: Step, check: DivisionCheck, upcoming: Callable[[], Iterable[MicroBatch]], is_only: bool
    ) -> Generator[Any, None, Verdict]:
        trials = check.read_trials(upcoming)
        if not trials:
            return unchecked("the loader draws random numbers for each batch")
        step.is_trial = True
        try:
            for trial in trials:
                computation = Computation(step, trial.micro_batch, 0, trial.count, is_only, True, runs_backward=check.runs_backward)
                seed_generators(self._state.randomness.seed, "trial", cuda=self._attached.is_on_gpu)
                with restoring_counters(), check.observing(trial):
                    trial.loss, _ = yield from self._compute(computation, trial.batch)
                trial.own_weight = step.own_weight
                self._drop_step()
                if computation.gathers:
                    # The script puts the batch together itself.
                    return Verdict()
        finally:
            step.is_trial = False
        return check.decide(trials)

    def _agree_on(self, verdict: Verdict) -> Any:
        known, is_first = self._trainer.agree(_WEIGHTING, verdict.weighting.encode())
        for note in verdict.notes if is_first else ():
            logger.info(note)
        for warning in verdict.warnings if is_first else ():
            logger.warning(warning)
        return known

    def give_up_check(self, cause: str) -> bool:
        """If the script has failed in a trial, tells all trainers to do without the check and returns true."""
        computing = self.computing
        if computing is None or not computing.step.is_trial:
            return False
        computing.step.micro_batches.close()
        self._agree_on(unchecked(f"the script failed on a batch of {len(computing.micro_batch.positions)} samples with {cause}"))
        return True
