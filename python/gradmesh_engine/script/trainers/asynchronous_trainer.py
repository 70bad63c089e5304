"""Answers the requests of a trainer of an asynchronous job."""

import socket

import torch

from ...errors import AbortedError, logger
from ...node.channel import shared_tensor
from ...node.protocol import Export, Request, Step, Update
from ...node.replies import SentDecisions, Status, StepReply
from ...step.step_sum import Totals
from ..loaders.samples import Samples
from .mesh_trainer import MeshTrainer, Phase
from .replica_age import ReplicaAge
from .skipped_steps import SkippedSteps
from .stop_requests import StopRequests
from .trainer import Limits, Positions, Share, ValidationResult, own_update


class AsynchronousTrainer(MeshTrainer):
    """The script takes whole steps on a copy of the parameters, and the trainer adds the change to its replica.

    A script that has fallen behind the job skips steps, so that its schedules, moving averages and validations follow the job's progress.
    """

    # The update of the step that has just been computed.
    _update: Update | None = None
    # The samples that the script has computed last, and its own epoch at that time.
    _computed: Positions | None = None
    _computed_epoch: int | None = None
    # The first step that the script has run on the job's final model.
    _first_final_step: int | None = None
    # The validation state that this trainer has yet to send, and the one that it has received last.
    _unsent: str | None = None
    _received: str | None = None
    # The step of this script's latest validation as the main one.
    _validated_step: int | None = None
    # The weights that become the run's model in place of the mean of the replicas. Steps that follow the stop overwrite the script's.
    _scored_weights: torch.Tensor | None = None
    _has_explained_stop = False

    @property
    def _is_behind(self) -> bool:
        request = self._requests.pending
        if request is None or self._has_taken_last_step or request.job_step <= self._state.position.step:
            return False
        return self._age.may_skip if isinstance(request, Step) else isinstance(request, Export) and self._computed is not None

    @property
    def is_stopped(self) -> bool:
        return super().is_stopped and not self._is_behind

    def begin(self, limits: Limits) -> None:
        self._skipped = SkippedSteps(self._attached, self._replica.sent_gradients)
        self._age = ReplicaAge(self._attached, self._requests.is_restarted)
        self._stops = StopRequests(self._age)
        super().begin(limits)

    def end(self) -> None:
        self._skipped.is_skipping = False
        score, first = self._state.decisions.latest, self._first_final_step
        if self.final_score is None and score is not None and first is not None and score.step >= first:
            self.final_score = score
        if self._state.has_stopped and not self.is_stopped:
            self._report_stop()
            # The Trainer and Lightning validate the mean afterwards, but any other script would report the score of other weights.
            is_scored = score is not None and score.step == self._state.position.step == self._validated_step
            if is_scored and not self.validates_result:
                self._scored_weights = torch.zeros_like(self._replica.parameters)
                self._replica.store(self._scored_weights)
        super().end()

    @property
    def _job_step(self) -> int:
        request = self._requests.pending
        return max(self._state.position.step, 0 if request is None else request.job_step)

    def _describe_stop(self, verb: str) -> str:
        return f"the script on {socket.gethostname()} has {verb} the training after step {self._state.steps_taken}"

    def _describe_age(self) -> str:
        lag = self._job_step - self._state.position.step
        return f"its weights were {self._age.steps} steps old" + (f", and it was {lag} steps behind the job" if lag > 0 else "")

    def _report_stop(self) -> None:
        age, stop = self._age, self._describe_stop("stopped")
        # The job keeps the scores of outdated weights out of the patience that it counts.
        is_counted = self._validated_step == self._state.position.step
        if age.longest == 0 or (is_counted and not age.is_stale):
            logger.info(stop)
            return
        earlier = f"; they had been up to {age.longest} steps old before" if age.longest > age.steps else ""
        logger.warning(f"{stop}, when {self._describe_age()}{earlier}; the other replicas may still have been improving")

    def _load_result(self, request: Export) -> None:
        scored, self._scored_weights = self._scored_weights, None
        if scored is not None and request.is_main:
            shared_tensor(request.parameters).copy_(scored)
        super()._load_result(request)

    def share_validation(self, own: ValidationResult | None) -> None:
        if own is not None:
            self._unsent, self._validated_step = own[0], self._state.position.step

    def has_outdated_weights(self) -> bool:
        request = self._requests.pending
        if request is None or self.is_stopped or self._has_taken_last_step:
            return False
        return self._age.is_outdated(lag=request.job_step - self._state.position.step)

    def puts_off_stop(self) -> bool:
        if self.is_stopped or self._has_taken_last_step or self._stops.counts(self._state.position.step, self._job_step):
            return False
        if not (self._has_explained_stop or isinstance(self._requests.pending, Export)):
            self._has_explained_stop = True
            logger.warning(
                f"{self._describe_stop('asked to stop')}, but the job goes on, because {self._describe_age()}; "
                "count patience by the answer of job.score(), which allows for that"
            )
        return True

    def overrule_stop(self) -> None:
        self.report_logged()
        self._finish_update()
        if isinstance(self._wait(), Step):
            self.restart_from_here(f"it has stopped at step {self._state.steps_taken} with weights that lag behind the job")

    def _copy_replica(self) -> None:
        with self._age.copying():
            self._replica.copy_for_step()

    def _wait(self) -> Request:
        request = super()._wait()
        # A trainer that joins loads its state once more before its first step.
        is_loaded = self._samples is not None and not self._state.step_start.is_ahead
        if is_loaded and request.validation_state is not None and request.validation_state != self._received:
            self._received = request.validation_state
            self._state.load_validation_state(self._received)
        return request

    def _decisions(self) -> SentDecisions:
        decisions = super()._decisions()
        if self._unsent is not None:
            decisions["validationState"], self._unsent = self._unsent, None
        return decisions

    def wait_for_step(self) -> bool:
        return super().wait_for_step() or self._is_behind

    def wait_for_epoch(self) -> bool:
        self.report_logged()
        self._finish_update()
        request = self._wait()
        if isinstance(request, Step) and self._phase is not Phase.COPIED:
            self._copy_replica()
            if not self._state.is_ahead_of_script:
                self._phase = Phase.COPIED
        return not self.is_stopped

    def leave_steps(self) -> None:
        """If this epoch is the script's last, the code at its end must validate and save the job's final model instead of this replica."""
        if self._state.position.epoch >= self._limits.epochs:
            self._finish_update()
            self._wait_for_export()

    def next_in_step(self, samples: Samples) -> Share | Update:
        update, self._update = self._update, None
        if update is not None:
            if not self._skipped.is_skipping:
                self._phase = Phase.UPDATING
            self._arenas.outdated = {"optimizer"}
            return update
        if self._state.step_start.is_ahead:
            self._load(["optimizer"])
        request = self._wait()
        self._skipped.is_skipping = self._is_behind
        if self._skipped.is_skipping:
            return self._skip(samples)
        if not isinstance(request, Step):
            self._restart()
        if self._phase is not Phase.COPIED:
            self._copy_replica()
        self._phase = Phase.COMPUTING
        share = self._share_of(request)
        self._computed, self._computed_epoch = share.positions, self._state.position.epoch
        return share

    def _skip(self, samples: Samples) -> Share | Update:
        """A script may rely on its inner loop having run, at all and in each epoch. It then gets a batch whose gradients are dropped."""
        request, position = self._requests.pending, self._state.position
        ends_epoch = position.samples + samples.size.batch_size >= samples.size.count
        needs_batch = self._computed is None or (ends_epoch and self._computed_epoch != position.epoch)
        if isinstance(request, Step):
            self._computed = self._share_of(request).positions
            if self._phase is not Phase.COPIED:
                self._copy_replica()
            self._phase = Phase.COPIED
        elif self._first_final_step is None:
            self._first_final_step = position.step + 1
        if not needs_batch:
            return own_update(Totals())
        assert self._computed is not None
        self._computed_epoch = position.epoch
        return Share(self._computed, lambda: (), is_local=True)

    def complete_step(self, loss: float) -> float:
        self._age.count_step(self._skipped.is_skipping)
        return self._skipped.install() if self._skipped.is_skipping else loss

    def report(self, totals: Totals, fields: Status) -> None:
        request = self._requests.pending
        if totals.weight > 0:
            self._skipped.note_loss(totals.loss_sum / totals.weight)
        if self._skipped.is_skipping:
            self._update = own_update(Totals())
            return
        if not (isinstance(request, Step) and request.sums_gradients):
            self._update = own_update(totals)
            return
        try:
            self._channel.call("sumGradients", {})
        except AbortedError as error:
            # The next request has this step's samples again, divided among the trainers that are left.
            self.report_abort(error)
            return
        self._update = Update(message={}, rate=0, denominator=self._replica.read_totals().weight, gradients="host")

    def _finish_update(self) -> None:
        """The change includes the code between the steps."""
        if self._phase is Phase.UPDATING:
            self._phase = Phase.WAITING
            self._replica.store_change()
            self._files.after_step(self._state.position.step)
            reply = self._outcome(self._replica.sum.totals)
            reply["decisions"] = self._decisions()
            if self._replica.sent_gradients is not None:
                reply["rate"] = self._replica.sent_gradients.rate
            self._requests.reply(reply)

    def _wait_for_export(self) -> None:
        """A script that has taken all its steps can only be given samples that another trainer has trained on too. It skips them."""
        while isinstance(self._wait(), Step):
            self._copy_replica()
            self._replica.sum.begin()
            self._replica.store_change()
            self._requests.reply(StepReply(lossSum=0, denominator=0, correct=None, computeMs=0, decisions=self._decisions()))
