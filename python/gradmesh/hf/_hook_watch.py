"""Warns if a callback changes the model in one of the hooks whose changes do not act as in one process."""

from collections.abc import Callable
from typing import Any

from .._adapters.model_watch import BETWEEN_BATCHES, ModelWatch
from .._adapters.own_code import own_methods

_CAUSES = {"on_substep_end": BETWEEN_BATCHES, "on_save": "although only the main trainer runs it"}
_REMEDY = "move that code to on_pre_optimizer_step or on_step_end"


class HookWatch:
    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        model = trainer.model
        names = {name for callback in trainer.callback_handler.callbacks for name in own_methods(callback) if name in _CAUSES}
        self._watches = {name: ModelWatch(model, [model], f"{name} changes the {{}} {_CAUSES[name]}; {_REMEDY}") for name in names}

    def run(self, name: str, run_hooks: Callable[..., Any], *args: Any) -> Any:
        if name not in self._watches or self._trainer.job.is_split:
            return run_hooks(*args)
        self._watches[name].begin()
        result = run_hooks(*args)
        self._watches[name].check()
        return result
