"""The state of Lightning's callbacks and logs, which a trainer needs when it joins or resumes."""

import json
import os
from typing import Any

import torch

from gradmesh_engine.errors import UsageError, logger
from gradmesh_engine.script.attached import FrameworkState
from gradmesh_engine.script.main import project_folders
from gradmesh_engine.script.packing import PackedState

from ._lightning_logs import Entry
from ._lightning_package import imported

_callbacks: Any = imported("callbacks")
_loggers: Any = imported("loggers")
# The attributes that say where a logger writes its files.
_LOGGER_PLACE = ("_root_dir", "_save_dir", "_version")


class TrainerProgress(FrameworkState):
    """A path is stored relative to the project, which each trainer has in a place of its own."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._folders = project_folders()
        # What `training_step` has logged in this epoch, and whether Lightning has yet to get that.
        self.epoch_logs: list[Entry] = []
        self.has_loaded_logs = False
        # The metrics after the latest validation.
        self.metrics: dict[str, float] = {}
        # Lightning's counters in the state that was loaded.
        self.epoch: int | None = None
        self.step = 0
        self._left_out: set[str] = set()

    def schedulers(self) -> list[Any]:
        averagers = [callback for callback in self._trainer.callbacks if isinstance(callback, _callbacks.StochasticWeightAveraging)]
        return [callback._swa_scheduler for callback in averagers]

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        callbacks = {callback.state_key: self._state_of(callback) for callback in trainer.callbacks}
        places = [self._place_of(own) for own in trainer.loggers if _has_folder(own)]
        return {
            "callbacks": {key: state for key, state in callbacks.items() if state},
            "loggers": places,
            "logs": json.dumps([self.epoch_logs, self.metrics]),
            "counters": [trainer.current_epoch, trainer.global_step],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        trainer = self._trainer
        for callback in trainer.callbacks:
            if callback.state_key in state["callbacks"]:
                self._load(callback, state["callbacks"][callback.state_key])
        for own, place in zip(filter(_has_folder, trainer.loggers), state["loggers"], strict=False):
            if place != self._place_of(own):
                vars(own).update(self._moved(place, is_stored=True), _experiment=None)
        self.has_loaded_logs |= not self.epoch_logs
        self.epoch_logs, self.metrics = json.loads(state["logs"])
        self.epoch, self.step = state["counters"]
        trainer.callback_metrics.update({name: torch.tensor(value) for name, value in self.metrics.items()})

    def _place_of(self, own: Any) -> Any:
        place = {name: vars(own)[name] for name in _LOGGER_PLACE if name in vars(own)}
        return self._moved(place | {"_version": own.version}, is_stored=False)

    def _state_of(self, callback: Any) -> Any:
        # A timer's state differs on each trainer.
        if isinstance(callback, _callbacks.Timer) or callback.state_key in self._left_out:
            return None
        state = dict(callback.state_dict())
        if isinstance(callback, _callbacks.ModelCheckpoint):
            state["_saved"] = (callback._last_global_step_saved, callback._last_checkpoint_saved, callback._defer_save_until_validation)
            state = self._moved(state, is_stored=False)
        if isinstance(callback, _callbacks.WeightAveraging):
            state["_average"] = (callback._average_model.state_dict(), callback._latest_update_epoch)
        try:
            PackedState(state, origin=f"the state of the callback {type(callback).__name__}")
        except UsageError as error:
            self._left_out.add(callback.state_key)
            logger.warning(f"a trainer that joins or resumes will start a callback anew, because {error}")
            return None
        return state

    def _load(self, callback: Any, state: dict[str, Any]) -> None:
        if isinstance(callback, _callbacks.ModelCheckpoint):
            state = self._moved(state, is_stored=True)
            # This trainer has chosen a new folder, since that of the job exists already.
            callback.dirpath, callback.current_score = state["dirpath"], state["current_score"]
            callback._last_global_step_saved, callback._last_checkpoint_saved, callback._defer_save_until_validation = state.pop("_saved")
        if isinstance(callback, _callbacks.WeightAveraging):
            average, callback._latest_update_epoch = state.pop("_average")
            callback._average_model.load_state_dict(average)
        callback.load_state_dict(state)

    def _moved(self, value: Any, is_stored: bool) -> Any:
        """Replaces the project's folders in the paths of a state with placeholders, or the reverse if the state `is_stored`."""
        if isinstance(value, dict):
            return {self._moved(key, is_stored): self._moved(item, is_stored) for key, item in value.items()}
        if isinstance(value, tuple):
            return tuple(self._moved(item, is_stored) for item in value)
        if not isinstance(value, str | os.PathLike):
            return value
        path = os.fspath(value)
        # One of the folders may be inside the other.
        for number, folder in sorted(enumerate(self._folders), key=lambda item: -len(item[1])):
            old, new = (f"<folder {number}>", folder) if is_stored else (folder, f"<folder {number}>")
            if path == old or path.startswith(old + os.sep):
                return new + path.removeprefix(old)
        return path


def _has_folder(own: Any) -> bool:
    return isinstance(own, _loggers.CSVLogger | _loggers.TensorBoardLogger)
