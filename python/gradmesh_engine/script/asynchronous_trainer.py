"""Answers the requests of a trainer of an asynchronous job."""

from ..errors import AbortedError
from ..node.protocol import (
    Export,
    Step,
    Update,
)
from ..node.replies import Status, StepReply
from ..step.step_sum import Totals
from .mesh_trainer import MeshTrainer, Phase
from .samples import Samples
from .trainer import Share, own_update


class AsynchronousTrainer(MeshTrainer):
    """The script takes whole steps on a copy of the parameters, and the trainer adds the change to its replica."""

    # The update of the step that has just been computed.
    _update: Update | None = None
    # Whether the latest step had samples of the job's last epoch. The script counts its own epochs, which may lag.
    _is_job_ending = False

    def wait_for_epoch(self) -> bool:
        self.report_logged()
        self._finish_update()
        request = self._wait()
        if isinstance(request, Step) and self._phase is not Phase.COPIED:
            self._replica.copy_for_step()
            if not self._state.is_ahead_of_script:
                self._phase = Phase.COPIED
        return not isinstance(request, Export)

    def leave_steps(self) -> None:
        """If this epoch is the script's last, the code at its end must validate and save the job's final model instead of this replica."""
        if self._state.position.epoch >= self._limits.epochs:
            self._finish_update()
            self._wait_for_export()
        elif self._is_job_ending:
            self.wait_for_epoch()

    def next_in_step(self, samples: Samples) -> Share | Update:
        update, self._update = self._update, None
        if update is not None:
            self._phase = Phase.UPDATING
            self._arenas.outdated = {"optimizer"}
            return update
        request = self._wait()
        if not isinstance(request, Step):
            self._restart()
        if self._phase is not Phase.COPIED:
            self._replica.copy_for_step()
        self._phase = Phase.COMPUTING
        self._is_job_ending = request.batch["epoch"] >= self._limits.epochs - 1
        return self._share_of(request)

    def report(self, totals: Totals, fields: Status) -> None:
        request = self._requests.pending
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
            self._files.after_step(self.is_main)
            reply = self._outcome(self._replica.sum.totals)
            reply["decisions"] = self._decisions()
            if self._replica.sent_gradients is not None:
                reply["rate"] = self._replica.sent_gradients.rate
            self._requests.reply(reply)

    def _wait_for_export(self) -> None:
        """A script that has taken all its steps can only be given samples that another trainer has trained on too. It skips them."""
        while isinstance(self._wait(), Step):
            self._replica.copy_for_step()
            self._replica.sum.begin()
            self._replica.store_change()
            self._requests.reply(StepReply(lossSum=0, denominator=0, correct=None, computeMs=0, decisions=self._decisions()))
