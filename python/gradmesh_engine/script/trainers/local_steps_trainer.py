"""Answers the requests of a trainer that takes local steps between averaging rounds."""

from typing import Any

from torch.optim import Optimizer

from ...node.protocol import Update
from ...node.replies import SentDecisions
from .mesh_trainer import MeshTrainer, Phase
from .trainer import Limits


class LocalStepsTrainer(MeshTrainer):
    """The script's last `optimizer.step()` returns only after the last round, so that it validates and saves the final model.

    The last update therefore takes two requests: one up to that point, and one for the code after it.
    """

    _awaits_merge = _has_merged = False

    def begin(self, limits: Limits) -> None:
        # The ids of the optimizers that have yet to take their last step.
        self._unfinished = {id(optimizer) for optimizer in self._attached.optimizers}
        self._hooks = [optimizer.register_step_post_hook(self._after_optimizer) for optimizer in self._attached.optimizers]
        super().begin(limits)

    def leave_stage(self) -> None:
        for hook in self._hooks:
            hook.remove()
        super().leave_stage()

    @property
    def _is_in_last_update(self) -> bool:
        return self._phase is Phase.UPDATING and self._has_taken_last_step and not self._has_merged

    def _after_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        if not self._is_in_last_update:
            return
        self._unfinished.discard(id(optimizer))
        if not self._unfinished:
            self._wait_for_merge()

    def leave_steps(self) -> None:
        """An optimizer may have left out the last step."""
        if self._is_in_last_update:
            self._wait_for_merge()

    def _wait_for_merge(self) -> None:
        self._awaits_merge = True
        self._finish_update()
        request = self._wait()
        self._awaits_merge, self._has_merged = False, True
        if isinstance(request, Update):
            self._phase = Phase.UPDATING
            self._arenas.outdated = {"parameters", "optimizer"}

    def _decisions(self) -> SentDecisions:
        decisions = super()._decisions()
        decisions["awaitsMerge"] = self._awaits_merge
        return decisions
