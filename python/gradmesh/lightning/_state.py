"""The state of Lightning's callbacks and logs, which a trainer needs when it joins or resumes."""

import json
import os
from typing import Any

import torch

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.compat.torch import BatchNorm
from gradmesh_engine.interface import FrameworkState, PackedState, UsageError, project_folders

from .._adapters.common import LoaderDraws, Start
from .._adapters.own_code import own_methods
from .._adapters.own_state import OwnState
from ._checks import can_add_groups, hook_owners, may_add_groups
from ._logs import Entry
from ._metrics import Metrics

_loggers: Any = compat.imported("loggers")


class TrainerProgress(FrameworkState):
    """A path is stored relative to the project, which each trainer has in a place of its own."""

    def __init__(self, trainer: Any, start: Start, attached: list[Any], metric_objects: Metrics) -> None:
        self._metric_objects = metric_objects
        self._trainer = trainer
        self.start = start
        self.draws = LoaderDraws()
        declaring = [callback for callback in trainer.callbacks if "state_dict" in own_methods(callback)]
        others = [owner for owner in hook_owners(trainer) if not any(owner is callback for callback in declaring)]
        self.own = OwnState(others, trainer.lightning_module, [trainer, *attached], declaring)
        self.adds_groups = can_add_groups() and may_add_groups(trainer)
        # Lightning's callbacks for fine-tuning turn the running statistics of these off and on.
        self._normalizations = [own for own in trainer.lightning_module.modules() if self.adds_groups and isinstance(own, BatchNorm)]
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

    def modules(self) -> list[Any]:
        return self.own.modules()

    def configured_objects(self) -> list[Any]:
        return list(self._trainer.callbacks)

    def hook_values(self) -> dict[str, Any]:
        return dict(self.own.values())

    def schedulers(self) -> list[Any]:
        return compat.averaging_schedulers(self._trainer)

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        callbacks = {callback.state_key: self._state_of(callback) for callback in trainer.callbacks}
        places = [self._place_of(own) for own in trainer.loggers if _has_folder(own)]
        optional = {"start": list(self.start) if self.start.step > 0 else None, "draws": self.draws.count, "own": self.own.state_dict()}
        optional["metricObjects"] = self._metric_objects.state_dict()
        optional["tracksStatistics"] = [layer.track_running_stats for layer in self._normalizations]
        return {
            **{name: value for name, value in optional.items() if value},
            "callbacks": {key: state for key, state in callbacks.items() if state},
            "loggers": places,
            "logs": json.dumps([self.epoch_logs, self.metrics]),
            "counters": [trainer.current_epoch, trainer.global_step],
        }

    def comparable_state(self) -> dict[str, Any]:
        return self.state_dict() | {"metricObjects": self._metric_objects.comparable_state()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        trainer = self._trainer
        for callback in trainer.callbacks:
            if callback.state_key in state["callbacks"]:
                self._load(callback, state["callbacks"][callback.state_key])
        for own, place in zip(filter(_has_folder, trainer.loggers), state["loggers"], strict=False):
            if place != self._place_of(own):
                compat.move_logger(own, self._moved(place, is_stored=True))
        self.has_loaded_logs |= not self.epoch_logs
        self.epoch_logs, self.metrics = json.loads(state["logs"])
        self.epoch, self.step = state["counters"]
        self.start = Start(*state.get("start", ()))
        self.draws.count = state.get("draws", 0)
        self.own.load_state_dict(state.get("own", {}))
        self._metric_objects.load_state_dict(state.get("metricObjects", {}))
        for layer, tracks in zip(self._normalizations, state.get("tracksStatistics", []), strict=False):
            layer.track_running_stats = tracks
        trainer.callback_metrics.update({name: torch.tensor(value) for name, value in self.metrics.items()})

    def repeated_draws(self) -> int | None:
        return self.draws.count

    def validation_state(self) -> Any:
        states = [self._moved(compat.monitored_attributes(own), is_stored=False) for own in compat.monitoring_callbacks(self._trainer)]
        return json.dumps(states, default=float)

    def load_validation_state(self, state: Any) -> None:
        def as_tensor(text: str) -> torch.Tensor:
            exact = torch.tensor(float(text), dtype=torch.float64, device=self._trainer.strategy.root_device)
            return exact.float() if exact.float() == exact else exact

        states = json.loads(state, parse_float=as_tensor, parse_constant=as_tensor)
        for callback, own in zip(compat.monitoring_callbacks(self._trainer), states, strict=True):
            vars(callback).update(self._moved(own, is_stored=True))

    def _place_of(self, own: Any) -> Any:
        return self._moved(compat.logger_location(own), is_stored=False)

    def _state_of(self, callback: Any) -> Any:
        # A timer's state differs on each trainer.
        if isinstance(callback, compat.callbacks.Timer) or callback.state_key in self._left_out:
            return None
        state = compat.callback_state(callback)
        if isinstance(callback, compat.callbacks.ModelCheckpoint):
            state = self._moved(state, is_stored=False)
        try:
            PackedState(state, origin=f"the state of the callback {type(callback).__name__}")
        except UsageError as error:
            self._left_out.add(callback.state_key)
            self.own.note_lack(f"it has started a callback anew, because {error}")
            return None
        return state

    def _load(self, callback: Any, state: dict[str, Any]) -> None:
        if isinstance(callback, compat.callbacks.ModelCheckpoint):
            state = self._moved(state, is_stored=True)
        compat.load_callback_state(callback, state)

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
