"""Notices when a checkpoint replaces a hyperparameter that its script now sets differently, and applies the script's.

Training changes many values of an optimizer or a scheduler, so a checkpoint's manifest records those with which the script began. A value
counts if the script now begins with another one, and if training has left it alone. The learning rate counts in any case.
"""

import copy
import warnings
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch.optim import Optimizer, RMSprop
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ...compat.torch import inner_schedulers
from ...errors import UsageError
from ...node.settings import Settings
from ...user_functions import signature_of
from ..objects.attached import Attached
from .setting_places import Place, find_places, text_of
from .typed_inputs import is_typed

_FLAG = "--new-hyperparameters"
# A scheduler has these copies of its optimizer's rates.
_COPIES = ("base_lrs", "_last_lr")
_MAX_NAMED = 8
# For an object of an earlier stage, by path: each value at the end of that stage, and what the script had set.
_earlier: weakref.WeakKeyDictionary[Any, dict[Any, tuple[Any, Any]]] = weakref.WeakKeyDictionary()


@dataclass
class _Change:
    place: Place
    saved: Any
    wanted: Any

    def __str__(self) -> str:
        name = "lr" if self.place.key == "initial_lr" else self.place.key
        owner = type(self.place.owner).__name__
        return f"{name} of {owner} is {text_of(self.saved)} in the checkpoint and {text_of(self.wanted)} in the script"


class Hyperparameters:
    """The values that a script has set when it enters its loop over epochs.

    Attributes:
        applied_by: The job's id if it applies them. Its states have that mark, so that a trainer which joins leaves them as they are.
        notice: A message about the differences from the state that was loaded last, if there are any.
    """

    def __init__(self, attached: Attached, settings: Settings) -> None:
        self._attached = attached
        self._arguments = settings.script_args
        self._resumed = settings.resumed if settings.resumed is not None and settings.resumed["stage"] == settings.stage else None
        self.applied_by = self._resumed["job"] if self._resumed is not None and settings.new_hyperparameters else None
        self.notice: str | None = None
        self._places: dict[str, Place] = {}
        self._wanted: dict[str, Any] = {}
        self._schedules: list[_Schedule] = []

    def begin(self, is_time: Callable[[Any], bool]) -> None:
        """Reads the values, except those of a clock, which differ in every process."""
        objects = self._attached.configured_objects()
        self._places = {label: place for label, place in find_places(objects).items() if not is_time(place.read())}
        self._wanted = {label: _set_by_script(place) for label, place in self._places.items()}
        if self.applied_by is not None:
            self._schedules = [_Schedule(optimizer, objects) for optimizer in self._attached.optimizers]

    def end(self) -> None:
        for label, place in self._places.items():
            if isinstance(place.owner, Optimizer | LRScheduler):
                _earlier.setdefault(place.owner, {})[place.path] = (place.read(), self._wanted[label])

    def record(self) -> dict[str, str] | None:
        """Returns the values with which the job trains, for its checkpoints."""
        if self._resumed is not None and self.applied_by is None:
            return self._resumed.get("hyperparameters")
        return {label: self._places[label].recorded(value) for label, value in self._wanted.items()}

    def after_load(self, mark: str | None) -> None:
        """Compares the attached objects, which have just got a state with this mark, with what the script had set."""
        if self._resumed is None or (mark is not None and mark == self.applied_by):
            return
        recorded = self._resumed.get("hyperparameters", {})
        candidates = ((label, _Change(place, place.read(), self._wanted[label])) for label, place in self._places.items())
        changes = [change for label, change in candidates if _is_edit(change, recorded.get(label))]
        changes = [own for own in changes if not own.place.may_be_name(own.wanted) or is_typed(own.wanted, self._arguments)]
        named = list(dict.fromkeys(str(change) for change in changes if change.place.key not in _COPIES))
        if not named:
            return
        listed = ", ".join(named[:_MAX_NAMED]) + (f", and {len(named) - _MAX_NAMED} more values differ" if len(named) > _MAX_NAMED else "")
        if self.applied_by is None:
            self.notice = f"{listed}; the job has loaded the checkpoint's values; to use the script's, stop it and resume with {_FLAG}"
            return
        for change in changes:
            _apply(change)
        for schedule in self._schedules:
            schedule.follow(changes)
        self.notice = f"{listed}; the job uses the script's values"


def _set_by_script(place: Place) -> Any:
    """A value that the script has not touched since an earlier stage follows from what it has set for that one."""
    value = place.read()
    known = _earlier.get(place.owner, {}) if isinstance(place.owner, Optimizer | LRScheduler) else {}
    at_end, wanted = known.get(place.path, (None, None))
    return wanted if at_end == value else value


def _is_edit(change: _Change, recorded: str | None) -> bool:
    place, saved = change.place, change.place.recorded(change.saved)
    if change.saved is None or place.recorded(change.wanted) in (saved, recorded):
        return False
    if isinstance(place.owner, Optimizer) and place.key == "lr":
        return "initial_lr" not in place.holder
    return _is_argument(place) if recorded is None else saved == recorded


def _is_argument(place: Place) -> bool:
    """Without a record, as in a checkpoint of release 0.7.0, only the arguments of an optimizer or a scheduler are known to be settings."""
    if not isinstance(place.owner, Optimizer | LRScheduler) or place.key == "last_epoch":
        return False
    if "max_momentum" in place.holder and place.key in ("momentum", "betas"):
        return False
    return place.key in ("initial_lr", "max_lr", "min_lr", "base_lrs", *signature_of(type(place.owner)).parameters)


def _apply(change: _Change) -> None:
    place = change.place
    if isinstance(place.owner, Optimizer):
        adds_state = place.key in ("amsgrad", "centered") or (isinstance(place.owner, RMSprop) and place.key == "momentum")
        if adds_state and not change.saved:
            raise UsageError(f"{change}, which needs state that the checkpoint lacks; change it back, or start a new run")
        if place.key == "initial_lr":
            rate = Place(place.owner, (*place.path[:-1], "lr"))
            rate.write(_scaled(rate.read(), change.saved, change.wanted))
    place.write(change.wanted)


def _scaled(rate: float, old: float, new: float) -> float:
    if old == new:
        return rate
    return new * (rate / old) if old else new


class _Schedule:
    """The schedulers of one optimizer as the script has made them. Most derive a rate from the previous one, so a change needs a replay."""

    def __init__(self, optimizer: Optimizer, objects: list[Any]) -> None:
        self._optimizer = optimizer
        self._all = [value for value in objects if isinstance(value, LRScheduler) and value.optimizer is optimizer]
        inner = [part for value in self._all for part in inner_schedulers(value)]
        self._starts = {value: copy.deepcopy(value.state_dict()) for value in self._all if value not in inner}
        rates = (Place(optimizer, ("param_groups", index, "lr")) for index in range(len(optimizer.param_groups)))
        self._rates = [(rate, rate.read(), float(rate.holder["initial_lr"])) for rate in rates if "initial_lr" in rate.holder]

    def follow(self, changes: list[_Change]) -> None:
        """Moves to the rate that the new schedule has after the steps so far. One that follows scores cannot be replayed."""
        own = [change for change in changes if self._concerns(change.place)]
        if not own or not self._starts or any(isinstance(value, ReduceLROnPlateau) for value in self._all):
            return
        reached = {scheduler: _steps_of(scheduler) for scheduler in self._starts}
        for scheduler, start in self._starts.items():
            scheduler.load_state_dict(copy.deepcopy(start))
        # In a later stage, the start is itself a loaded state.
        for change in own:
            change.place.write(change.wanted)
        for rate, first, initial in self._rates:
            rate.write(_scaled(first, initial, float(rate.holder["initial_lr"])))
        with warnings.catch_warnings():
            # PyTorch warns of a scheduler that steps before its optimizer.
            warnings.simplefilter("ignore")
            for scheduler, steps in reached.items():
                for _ in range(steps - _steps_of(scheduler)):
                    scheduler.step()

    def _concerns(self, place: Place) -> bool:
        if place.owner is self._optimizer:
            return place.key not in self._optimizer.defaults
        return any(place.owner is scheduler for scheduler in self._all)


def _steps_of(scheduler: Any) -> int:
    """A `ChainedScheduler` does not count its steps."""
    return int(scheduler.last_epoch) if hasattr(scheduler, "last_epoch") else _steps_of(inner_schedulers(scheduler)[0])
