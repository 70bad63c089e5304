"""Answers the requests of a trainer that takes local steps between averaging rounds."""

from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer

from ...node.protocol import Arena, Update
from ...node.replies import SentDecisions
from ...waits import script_clock
from .mesh_trainer import MeshTrainer, Phase
from .trainer import Limits


class LocalStepsTrainer(MeshTrainer):
    """The last `optimizer.step()` of a round returns only after the merge, so that the script validates and saves the merged model.

    Such an update therefore takes two requests: one up to that point, and one for the code after it.
    """

    _awaits_merge = False
    # The latest step whose merge the script has waited for.
    _merged_step: int | None = None

    def begin(self, limits: Limits) -> None:
        # For the id of each optimizer, the latest step that it has taken at the end of a round.
        self._stepped: dict[int, int] = {}
        self._hooks = [optimizer.register_step_post_hook(self._after_optimizer) for optimizer in self._attached.optimizers]
        super().begin(limits)

    def leave_stage(self) -> None:
        for hook in self._hooks:
            hook.remove()
        super().leave_stage()

    @property
    def _is_before_merge(self) -> bool:
        update = self._pending_update()
        if update is None or self._merged_step == self._state.position.step:
            return False
        return self._has_taken_last_step or update.ends_round

    def _after_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        if not self._is_before_merge:
            return
        step = self._stepped[id(optimizer)] = self._state.position.step
        if all(self._stepped.get(id(each)) == step for each in self._attached.optimizers):
            self._wait_for_merge()

    def leave_steps(self) -> None:
        """An optimizer may have left out the last step of the epoch."""
        if self._is_before_merge:
            self._wait_for_merge()

    def _wait_for_merge(self) -> None:
        self._awaits_merge = True
        with script_clock.counting(times=0):
            self._finish_update()
            request = self._wait()
        self._awaits_merge, self._merged_step = False, self._state.position.step
        if isinstance(request, Update):
            self._phase = Phase.UPDATING
            self._arenas.outdated = {"parameters", "optimizer"}

    def _load(self, arenas: Sequence[Arena]) -> None:
        """Another trainer's state at this step includes the effects of the code that a waiting script has yet to run."""
        if self._awaits_merge and "optimizer" in arenas and not self._has_taken_last_step:
            self._restart()
        super()._load(arenas)

    def _decisions(self) -> SentDecisions:
        decisions = super()._decisions()
        decisions["awaitsMerge"] = self._awaits_merge
        return decisions
