"""Lets a script compute a few samples whole and in halves for the check of its loss, and agrees on the verdict with the other trainers."""

import dataclasses
import itertools
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any

from ..data.batches import are_equal, has_sample_rows, slice_batch
from ..data.weighting import Weighting
from ..errors import logger
from ..step.loss_check import FEW_SAMPLES, SAMPLES, LossCheck, Obstacle, Verdict, is_small
from .samples import MicroBatch, Samples
from .split import Split
from .state import ScriptState
from .trainer import Trainer

# The name under which the trainers of a job agree on how micro-batches count.
_WEIGHTING = "weighting"
# The check is made in up to this many steps, until their samples show something.
_ATTEMPTS = 3
_USE_RANKS = "pass --ranks N, so that each trainer computes whole batches"

# Lists the micro-batches that the loader may read ahead.
Upcoming = Callable[[], Iterable[MicroBatch]]
# Yields a batch to the script as a trial, and returns whether the script has called `job.all_gather`.
RunTrial = Callable[[LossCheck, MicroBatch, Any], Generator[Any, None, bool]]


class LossTrials:
    """Finds the `weighting` of a script's loss, once in a job."""

    def __init__(self, state: ScriptState, split: Split, trainer: Trainer, is_enabled: bool) -> None:
        self.weighting = Weighting()
        self._state = state
        self._split = split
        self._trainer = trainer
        self._remaining_attempts = _ATTEMPTS if is_enabled else 0

    def are_due(self, samples: Samples, whole: MicroBatch, batches: list[range], micro_batches: list[MicroBatch]) -> bool:
        """Whether an unchecked loss is about to be computed on other samples than it would be alone. `whole` has those of the step."""
        layout = samples.layout
        if self._remaining_attempts == 0 or layout.ranks is not None or len(whole.positions) < 2 or not micro_batches:
            return False
        if layout.has_micro_batch_loss:
            alone = self._split.divide(whole, layout.micro_batch_size)
        else:
            alone = [MicroBatch(whole.epoch, batch) for batch in batches]
        return self._split.divides_batches or any(micro_batch not in alone for micro_batch in micro_batches)

    def run(self, samples: Samples, whole: MicroBatch, own_size: int, upcoming: Upcoming, run_trial: RunTrial) -> Iterator[Any]:
        """Takes the weighting that another trainer has found, or else finds it. `own_size` is that of this trainer's micro-batches."""
        attached, peers = self._split.attached, self._split.peers
        known, _ = self._trainer.agree(_WEIGHTING, None)
        is_unknown = known is None
        if peers is not None:
            is_unknown = any(flag[0] for flag in peers.gather(bytes([is_unknown])))
        if not is_unknown:
            self._adopt(known)
            return

        size = self._trial_size(samples, own_size)
        trials = _read_trials(samples, MicroBatch(whole.epoch, whole.positions[:size]), upcoming)
        # Without a backward pass, a trial takes a third of the time and little memory.
        runs_backward = peers is None and is_small(attached.model)
        check = LossCheck([slot.tensor for slot in attached.slots], runs_backward, self._state.randomness.seed)
        for micro_batch, values in trials:
            gathers = yield from run_trial(check, micro_batch, values)
            if gathers:
                # The script puts the batch together itself.
                self._propose(Weighting())
                return

        verdict = check.decide() if trials else Verdict(obstacle=Obstacle.RANDOM_LOADER)
        self._remaining_attempts -= 1
        is_final = verdict.obstacle is not Obstacle.NO_SIGNAL or self._remaining_attempts == 0
        if is_final and self._propose(verdict.weighting):
            _report(verdict, check)

    def give_up(self, reason: str) -> None:
        """Tells all trainers to do without the check."""
        if self._propose(Weighting()):
            _warn_unchecked(reason)

    def _trial_size(self, samples: Samples, own_size: int) -> int:
        size = SAMPLES
        if not is_small(self._split.attached.model):
            size = min(own_size, FEW_SAMPLES) if self._split.peers is None else 2
        return max(2, min(size, samples.layout.micro_batch_size or size))

    def _propose(self, weighting: Weighting) -> bool:
        """Adopts the first weighting that any trainer has proposed, and returns whether that is this one."""
        agreed, is_first = self._trainer.agree(_WEIGHTING, dataclasses.asdict(weighting))
        self._adopt(agreed)
        return is_first

    def _adopt(self, fields: dict[str, Any]) -> None:
        self.weighting = Weighting.decode(fields)
        self._remaining_attempts = 0


def _read_trials(samples: Samples, whole: MicroBatch, upcoming: Upcoming) -> list[tuple[MicroBatch, Any]]:
    """Returns a batch and its halves with their values, or nothing if the loader cannot give the same samples twice."""
    count = len(whole.positions)
    ranges = [slice(0, count // 2), slice(count // 2, count)]
    halves = [MicroBatch(whole.epoch, whole.positions[part]) for part in ranges]
    wanted = [whole, dataclasses.replace(whole, is_variant=True), *halves]

    def read(index: int) -> Any:
        return samples.get(wanted[index], lambda: itertools.chain(wanted[index + 1 :], upcoming()))

    batch, variant, *parts = map(read, range(len(wanted)))
    # Padding can depend on the batch, so the halves are collated by themselves where that gives the same samples.
    if not are_equal(batch, variant):
        if not has_sample_rows(batch, count):
            return []
        parts = [slice_batch(batch, count, part.start, part.stop) for part in ranges]
    return [(whole, batch), *zip(halves, parts, strict=True)]


def _report(verdict: Verdict, check: LossCheck) -> None:
    if verdict.obstacle is not None:
        _warn_unchecked(verdict.obstacle.value)
    elif verdict.mismatch is not None:
        logger.warning(
            f"the result depends on how a batch is divided among trainers and micro-batches: {verdict.mismatch}; if the samples of a "
            f"batch interact, as with in-batch negatives or mixup, {_USE_RANKS}, or use job.all_gather(); if the loss is a mean over "
            "something else than samples, set step.weight to what it divides by"
        )
    elif verdict.weighting.is_sum:
        logger.info("the loss is a sum over the batch, so its parts are added")
    elif verdict.weighting.denominator is not None:
        logger.info(f"the loss is a mean over {verdict.weighting.denominator}, which weight its parts")

    if check.has_batch_norm:
        logger.warning(
            "batch normalization sees only the samples that a trainer computes at once, so the result depends on the number of "
            f"trainers and micro-batches; to avoid that, {_USE_RANKS}"
        )
    elif check.noise.has_noise:
        logger.info("dropout and other noise depend on how a batch is divided; with --ranks they do not")


def _warn_unchecked(reason: str) -> None:
    logger.warning(
        f"it could not be checked whether the loss depends on how a batch is divided, because {reason}; "
        f"unless it is a mean over independent samples, {_USE_RANKS}"
    )
