"""Warns if a callback changes the model in one of the two hooks whose changes do not act as in one process."""

from collections import Counter
from collections.abc import Callable
from typing import Any

from gradmesh_engine.interface import warn_of_result

from .._adapters.common import checksums
from .._adapters.own_code import own_methods

_CAUSES = {
    "on_substep_end": "between the accumulated batches of a step, which the trainers compute at once",
    "on_save": "although only the main trainer runs it",
}


class HookWatch:
    """Reading the model waits for its device, so only the calls 1, 2, 4, 8 and so on are watched."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._watched = {name for callback in trainer.callback_handler.callbacks for name in own_methods(callback) if name in _CAUSES}
        self._calls: Counter[str] = Counter()

    def run(self, name: str, run_hooks: Callable[..., Any], *args: Any) -> Any:
        self._calls[name] += 1
        if name not in self._watched or self._calls[name].bit_count() > 1 or self._trainer.job.is_split:
            return run_hooks(*args)
        before = self._read()
        result = run_hooks(*args)
        changed = [kind for kind, sums in self._read().items() if sums != before[kind]]
        if changed:
            self._watched.remove(name)
            warn_of_result(f"{name} changes the {changed[0]} {_CAUSES[name]}; move that code to on_pre_optimizer_step or on_step_end")
        return result

    def _read(self) -> dict[str, str]:
        model = self._trainer.model
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        tensors = {"weights": trained, "gradients": [parameter.grad for parameter in trained], "buffers": list(model.buffers())}
        return {kind: checksums(values) for kind, values in tensors.items()}
