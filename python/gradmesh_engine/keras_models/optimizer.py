"""Runs the optimizer of a Keras model on the job's flat arrays. Keras itself takes each step, so the formulas are those of `fit`."""

from dataclasses import dataclass
from typing import Any

import keras
import torch

from ..model.tensors import Slot, lay_out, total_of
from ..model_file.optimizers import Update, mean_gradients
from ..node.replies import StateTensor
from ..node.settings import Settings
from .archive import Archive, RefusedFileError
from .loading import load_optimizer, saved_optimizer_state


@dataclass
class Schedule:
    name: str
    interval: str = "step"


class KerasOptimizer:
    """The state begins with a flag that says whether a step has been taken, because the optimizer's variables need not start as zeros."""

    def __init__(self, archive: Archive, model: Any, slots: list[Slot], settings: Settings, notes: list[str]) -> None:
        saved = load_optimizer(archive)
        self.name = type(saved).__name__
        if saved.use_ema or isinstance(saved, keras.optimizers.LossScaleOptimizer):
            what = "use_ema" if saved.use_ema else "a LossScaleOptimizer"
            raise RefusedFileError(f"is compiled with {what}, which is not supported; compile it without that, or pass --optimizer")
        rate = saved.get_config()["learning_rate"] if "lr" in settings.compiled else settings.lr
        self._rate = keras.optimizers.schedules.deserialize(rate) if isinstance(rate, dict) else rate
        self.scheduler = Schedule(type(self._rate).__name__) if callable(self._rate) else None
        # The job gives each step its rate, and unscales the gradients itself.
        self._optimizer = optimizer = load_optimizer(archive, learning_rate=1.0, loss_scale_factor=None)
        self._clip_norm = settings.optimizer.get("clipNorm")
        by_tensor = {id(slot.tensor): index for index, slot in enumerate(slots)}
        trained = [variable for variable in model.trainable_variables if id(variable.value) in by_tensor]
        self._slots = [(index := by_tensor[id(variable.value)], slots[index]) for variable in trained]
        optimizer.build(trained)
        variables = [variable for variable in optimizer.variables if variable is not optimizer.learning_rate]
        if not _restore(archive, variables):
            notes.append(f"the saved state of {self.name} is in an older form or belongs to other weights, so the optimizer starts anew")
        self._first_step = int(variables[0].value)
        self._state = lay_out([("started", torch.ones(())), *((f"{i}.{x.name}", x.value.detach()) for i, x in enumerate(variables))])
        self.size = total_of(self._state)

    def describe_state(self) -> list[StateTensor]:
        return [{"key": slot.name, "shape": list(slot.shape), "offset": slot.offset} for slot in self._state]

    def rate(self, step: int, epoch: int) -> float:
        return float(self._rate(self._first_step + step) if callable(self._rate) else self._rate)

    def apply(self, weights: torch.Tensor, gradients: torch.Tensor, state: torch.Tensor, update: Update) -> None:
        if state[0] == 0:
            for slot in self._state:
                slot.view(state).copy_(slot.tensor)
        mean = mean_gradients(gradients, update, self._clip_norm)
        is_used = [update.usage is None or not update.usage[index]["unused"] for index, _ in self._slots]
        parts = [slot.view(mean) if used else None for (_, slot), used in zip(self._slots, is_used, strict=True)]
        views = [slot.view(weights) for _, slot in self._slots]
        stored = (slot.view(state) for slot in self._state[1:])
        rate = weights.new_tensor(update.rate)
        variables = [rate if variable is self._optimizer.learning_rate else next(stored) for variable in self._optimizer.variables]
        with torch.no_grad(), keras.device(str(weights.device)):
            # The step count can be fractional after states have been averaged.
            variables[0].round_()
            new_weights, new_variables = self._optimizer.stateless_apply(variables, parts, views)
            for view, value in zip(views + variables, new_weights + new_variables, strict=True):
                if value is not view:
                    view.copy_(value)


def _restore(archive: Archive, variables: list[Any]) -> bool:
    """Gives an optimizer's variables their saved values. Returns False if the file has values that do not fit."""
    values = saved_optimizer_state(archive)
    if not values:
        return True
    # The optimizers of Keras up to 2.10 ordered their variables in another way.
    is_older = archive.is_keras_2 and archive.optimizer["config"].get("is_legacy_optimizer", True)
    if is_older or [value.shape for value in values] != [tuple(variable.shape) for variable in variables]:
        return False
    for variable, value in zip(variables, values, strict=True):
        variable.assign(value)
    return True
