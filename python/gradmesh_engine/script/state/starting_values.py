"""Notices when a checkpoint replaces a value that its script now begins differently, as `lr` after `lr = args.lr`.

Nothing shows what training would have made of the new value, so the job stops before its first step. A start can also differ because the
script has loaded its own results or measured something. It therefore counts only if the user has changed anything since the stored run.
"""

import contextlib
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from ...differences import differences
from ...node.settings import Settings
from ..objects.attached import Attached
from ..variables.carried import Entry
from ..variables.clocks import is_time_of_process
from ..variables.places import Path, name_of, values_in
from .setting_places import named_owners, plain_value, text_of
from .typed_inputs import digest_of_inputs, is_typed, short_digest

_INPUTS = "inputs of the script"
_OBJECTS = "the objects"
# A manifest has the outermost values, and none with a long text.
_MAX_VALUES, _MAX_CHARACTERS = 1000, 200
# Another machine may round a computed value differently.
_TOLERANCE = 1e-5
_MAX_SECONDS_AHEAD = 86_400
# The values of all stages that this process has entered, because a resumed script also restores the variables of the earlier ones.
_record: dict[str, str] = {}


@dataclass
class _Start:
    """A value's text, and the strings in it, which may be secrets or the names of one run."""

    text: str
    strings: tuple[str, ...] = ()

    @property
    def recorded(self) -> str:
        return f"#{short_digest(self.text)}" if self.strings else self.text


class _Objects:
    """The attached objects and the attributes of a framework's hooks, as `Variables`. A scheduler follows its changed settings."""

    def __init__(self, attached: Attached) -> None:
        owners = {name: owner for name, owner in named_owners(attached.configured_objects()).items() if not isinstance(owner, LRScheduler)}
        self._values = owners if attached.framework is None else attached.framework.hook_values() | owners
        self.names = set(self._values)

    def read(self) -> dict[str, Any]:
        return self._values

    def write(self, name: str, value: Any) -> None:
        self._values[name] = value


class StartingValues:
    """The settings in a script's variables, attached objects and hooks when it enters its loop over epochs."""

    def __init__(self, attached: Attached, settings: Settings) -> None:
        self._attached, self._settings = attached, settings
        self._recorded = {} if settings.resumed is None else settings.resumed.get("hyperparameters") or {}
        self._job = None if settings.resumed is None else settings.resumed["job"]
        self._starts: dict[Path, _Start] = {}

    def begin(self, variables: Mapping[Path, Any]) -> None:
        values = sorted({**variables, **self._in_objects()}.items(), key=lambda item: len(item[0]))
        self._starts = dict([(path, start) for path, value in values if (start := _start_of(value))][:_MAX_VALUES])
        _record.update({self._label_of(path): start.recorded for path, start in self._starts.items()})
        if self._starts and _INPUTS not in _record:
            _record[_INPUTS] = digest_of_inputs(self._settings.script_args)

    def record(self) -> dict[str, str]:
        """Returns what a checkpoint's manifest has beside the hyperparameters."""
        return dict(_record)

    def after_load(self, entries: Mapping[Path, Entry], mark: str | None) -> None:
        """Gets the variables of a state, and the job that has last compared that state with its script."""
        if (mark is not None and mark == self._job) or self._recorded.get(_INPUTS) in (None, _record.get(_INPUTS)):
            return
        restored = {path: saved for path, (how, saved) in entries.items() if not how.startswith("lost")}
        if self._settings.new_hyperparameters:
            restored |= self._in_objects()
        for path, saved in restored.items():
            old, new, reached = self._recorded.get(self._label_of(path)), self._starts.get(path), _start_of(saved)
            if old is None or new is None or _are_close(new.recorded, old) or (reached and _are_close(new.text, reached.text)):
                continue
            if all(is_typed(string, self._settings.script_args) for string in new.strings):
                differences.stop_now(
                    f"the script now begins with {name_of(path)} = {new.text} instead of {'another value' if old[0] == '#' else old}, "
                    f"but the checkpoint would replace it with {reached.text if reached else 'what training has made of it'}; "
                    "change it back or start a new run, or assign the new value inside the loop over epochs"
                )

    def _in_objects(self) -> dict[Path, Any]:
        return values_in({_OBJECTS: _Objects(self._attached)})

    def _label_of(self, path: Path) -> str:
        return f"{name_of(path)} in {path[0]} at stage {self._settings.stage}"


def _start_of(value: Any) -> _Start | None:
    """Returns None for what is no setting."""
    items = value if isinstance(value, list | tuple) else [value]
    if len(items) > _MAX_CHARACTERS or getattr(value, "is_meta", False):
        return None
    strings = tuple(str(item) for item in items if isinstance(item, str | PurePath))
    if strings and len(strings) == len(items):
        start = _Start(repr(list(strings) if items is value else strings[0]), strings)
    elif value is None or ((plain := plain_value(value)) is not None and not _is_time(plain)):
        try:
            start = _Start("None" if value is None else text_of(plain))
        except OverflowError:
            return None
    else:
        return None
    # An empty list is about to collect results.
    return start if start.text != "()" and len(start.text) <= _MAX_CHARACTERS else None


def _is_time(value: Any) -> bool:
    """Whether a value is a clock's reading, or a deadline."""
    if not isinstance(value, float) or value.is_integer():
        return False
    return is_time_of_process(value) or any(0 <= value - clock() <= _MAX_SECONDS_AHEAD for clock in (time.time, time.monotonic))


def _are_close(first: str, second: str) -> bool:
    with contextlib.suppress(ValueError):
        return first == second or (not first.isdigit() and math.isclose(float(first), float(second), rel_tol=_TOLERANCE))
    return False
