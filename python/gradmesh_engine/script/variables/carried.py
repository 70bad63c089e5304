"""Puts the variables that a script changes during training, such as its best score, into the state that a new trainer gets."""

import copy
import os
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path as FilePath
from pathlib import PurePath
from typing import Any

import torch

from ...differences import report_difference
from ...errors import AbortedError, examples
from ...introspection import is_numpy_array, storage_address
from ..objects.attached import Attached
from .places import (
    Path,
    Reading,
    calling_scopes,
    is_time_since,
    overwrite,
    packed_floats,
    read_clocks,
    values_in,
    write,
)

# A variable travels if its changes have up to this many floats. The second limit is for one that changes in each step.
_MAX_FLOATS, _MAX_FLOATS_PER_STEP = 2**20, 2**17
# These stand for a trainer's own folders at the start of a string, and for the type of a path.
_FOLDER_MARKS = ("\0output", "\0project")
_PATH_MARK = "\0path"

# What has become of a value: it is "assigned", "written" into the old object, "removed", "lost" or "lost in each step".
# Only between trainers, it may also have been "appended" to, or be "forgotten".
Entry = tuple[str, Any]
# Gives the main trainer's entries to all trainers. It returns None if some have not asked, and raises AbortedError if the group changes.
Exchange = Callable[[dict[Path, Entry] | None], dict[Path, Entry] | None]


class CarriedVariables:
    """The states of all trainers must be equal, but their variables need not be: they hold durations, or only the main trainer sets them.

    So the state has a copy of the main trainer's values, which that sends between two steps. A trainer also takes such a value for its own
    variable if it has not changed that itself. A trainer that joins or resumes takes all of them before its first step.

    Attributes:
        is_new: Whether the script has yet to get its first step.
        are_between_epochs: Whether the values are from before the code at the start of an epoch, as those of a finished run are.
    """

    def __init__(self, attached: Attached) -> None:
        self.is_new = True
        self.are_between_epochs = False
        self._attached = attached
        self._entries: dict[Path, Entry] = {}
        self._folders: tuple[str, ...] = ()
        # A variable that the script may read at any point of its loops counts at all of them.
        self._names: dict[str, set[str]] = {}
        self._readings: dict[Path, Reading] = {}
        self._labels: set[str] = set()
        self._clocks = read_clocks()
        # How this trainer has changed values since the latest exchange, and the variables that it has changed in the latest step.
        self._pending: dict[Path, str] = {}
        self._latest: set[Path] = set()
        self._in_each_step: set[Path] = set()
        # The variables whose values this trainer has not got, and whether an assignment makes up for that.
        self._lacking: dict[Path, bool] = {}

    def begin(self, output_dir: str) -> dict[Path, Any]:
        """Runs when the script enters its loop over epochs. Returns the values that it has then."""
        self._folders = (output_dir, os.getcwd())
        self._start_anew()
        return {path: reading.value for path, reading in self._readings.items()}

    def state_dict(self) -> dict[Path, Entry]:
        return self._entries

    def load_state_dict(self, state: dict[Path, Entry], is_in_epoch: bool) -> None:
        earlier, self._entries = self._entries, copy.deepcopy(state)
        if not self._folders:
            return
        if not self.is_new or (is_in_epoch and self.are_between_epochs):
            # The main trainer's values may be newer than those of the state that the job has chosen.
            self._pending |= {path: _how_to_repeat(how) for path, (how, _) in earlier.items()}
            return
        self._look(set())
        self._lacking = {path: how == "lost" for path, (how, _) in self._entries.items() if how.startswith("lost")}
        # The code at the start of the epoch has run since the first load.
        self._lacking = {root: cures for root, cures in self._lacking.items() if not (cures and root in self._latest)}
        self._take(self._entries)
        self._pending.clear()

    def settle(self, exchange: Exchange | None, temporary: set[str], *, is_main: bool, is_due: bool) -> None:
        """Runs after the script's code between two steps.

        Args:
            exchange: It is None while the other trainers may be elsewhere.
            temporary: The variables that hold only intermediate results.
            is_due: Whether the main trainer may have changed a value that this one has not.
        """
        values = self._look(temporary)
        if exchange is None or not (self._pending or (is_due and values)):
            return
        try:
            sent = exchange(self._changes(values) if is_main else None)
        except AbortedError:
            # The job is about to choose the state of one trainer for all.
            pending = {path: _how_to_repeat(how) for path, how in self._pending.items()}
            self._commit(self._changes(values), takes=False)
            self._pending = pending
            return
        if sent is not None:
            self._commit(sent, takes=not is_main)

    def report_lacking(self) -> None:
        """Runs on the main trainer, before the code after the last epoch."""
        if self._lacking:
            report_difference(
                f"this trainer has joined or resumed without the value of {examples([root[1] for root in self._lacking])}, which is too "
                "large or has other objects than tensors, numbers and strings; keep it in an attached object, or use --keep-best"
            )

    def _changes(self, values: dict[Path, Any]) -> dict[Path, Entry]:
        changes: dict[Path, Entry] = {}
        for root in dict.fromkeys(path[:2] for path in self._pending):
            known = [path for path in self._entries if path[:2] == root]
            paths = {path: how for path, how in self._pending.items() if path[:2] == root}
            was_lost = self._entries.get(root, ("",))[0].startswith("lost")
            if was_lost:
                paths = {path: "assigned" for path in values if path[:2] == root}
            limit = _MAX_FLOATS_PER_STEP if root in self._in_each_step else _MAX_FLOATS
            own = None
            if root not in self._lacking and sum(_size_of(values.get(path)) for path in paths) <= limit:
                own = {path: self._entry(path, how, values) for path, how in paths.items()}
            if own is None or packed_floats(own) > 4 * limit:
                own = dict.fromkeys(known, ("forgotten", None)) | {root: ("lost in each step" if limit < _MAX_FLOATS else "lost", None)}
            changes |= {root: ("forgotten", None)} | own if was_lost else own
        return {path: entry for path, entry in changes.items() if entry[1] is not None or entry != self._entries.get(path)}

    def _entry(self, path: Path, how: str, values: dict[Path, Any]) -> Entry:
        if how == "forgotten" or path not in values:
            return ("removed" if how != "forgotten" and len(path) > 2 else "forgotten", None)
        value, stored = values[path], self._entries.get(path, ("", None))[1]
        if how == "appended" and type(value) is type(stored) is list:
            return how, _copied(value[len(stored) :], self._marked)
        return _how_to_repeat(how), _copied(value, self._marked)

    def _commit(self, changes: dict[Path, Entry], takes: bool) -> None:
        for path, (how, value) in changes.items():
            if how == "appended":
                self._entries[path][1].extend(value)
            elif how == "forgotten":
                self._entries.pop(path, None)
            else:
                self._entries[path] = (how, value)
        changed = {path[:2] for path in self._pending}
        taken = {path: entry for path, entry in changes.items() if takes and path[:2] not in changed}
        for path, (how, _) in taken.items():
            if how.startswith("lost"):
                self._lacking[path] = how == "lost"
            elif how != "forgotten":
                self._lacking.pop(path[:2], None)
        if taken:
            self._take(taken)
        self._pending.clear()

    def _take(self, changes: dict[Path, Entry]) -> None:
        scopes, entries = calling_scopes(), self._entries
        for path in changes:
            self._names.setdefault(path[0], set()).add(path[1])
        present = self._values()
        for path, (how, value) in changes.items():
            if how == "appended" and isinstance(present.get(path), list) and len(present[path]) + len(value) == len(entries[path][1]):
                present[path].extend(_copied(value, self._unmarked))
            elif how == "removed":
                write(scopes, path, removes=True)
            elif how in ("appended", "assigned", "written"):
                value = _copied(entries[path][1], self._unmarked)
                if how == "assigned" or not overwrite(present.get(path), value):
                    write(scopes, path, value)
        self._start_anew()

    def _values(self) -> dict[Path, Any]:
        scopes = calling_scopes()
        for label, scope in scopes.items():
            scope.names = self._names[label] = scope.names | self._names.get(label, set())
        self._labels = set(scopes)
        return values_in(scopes, skipped=[getattr(value, "target", value) for value in self._attached.others])

    def _start_anew(self) -> None:
        self._readings = {path: Reading(value) for path, value in self._values().items()}

    def _look(self, temporary: set[str]) -> dict[Path, Any]:
        """Notes the changes since the previous call, and returns the present values."""
        earlier_labels, values = self._labels, self._values()
        changed = {path: "assigned" for path in self._readings if path not in values}
        for path in changed:
            del self._readings[path]
            if path[0] not in self._labels:
                changed[path] = "forgotten"
        for path, value in values.items():
            before = self._readings.get(path)
            if path[1] in temporary or (before is not None and before.is_fixed and before.value is value):
                continue
            if not (before is None or before.differs_from(value)):
                continue
            self._readings[path] = Reading(value)
            # A function that the script has just called has the same arguments on a new trainer.
            if path[0] not in earlier_labels or self._is_own(value):
                continue
            is_same = before is not None and value is before.value
            changed[path] = "appended" if before and before.is_start_of(value) else "written" if is_same else "assigned"
        for path, how in changed.items():
            self._pending[path] = how if self._pending.get(path, how) == how or how in ("assigned", "forgotten") else "written"
            if how == "assigned" and self._lacking.get(path[:2]):
                del self._lacking[path[:2]]
        roots = {path[:2] for path in changed}
        self._in_each_step, self._latest, self._clocks = roots & self._latest, roots, read_clocks()
        return values

    def _is_own(self, value: Any) -> bool:
        """Whether a value is a reading of a clock, or shows the memory of a parameter."""
        if address := storage_address(value):
            return any(storage_address(slot.tensor) == address for slot in self._attached.slots)
        return is_time_since(self._clocks, value)

    def _marked(self, value: str | PurePath) -> str:
        text = _with_prefix(str(value), zip(self._folders, _FOLDER_MARKS, strict=True))
        return text if isinstance(value, str) else _PATH_MARK + text

    def _unmarked(self, value: str | PurePath) -> str | PurePath:
        text = _with_prefix(str(value).removeprefix(_PATH_MARK), zip(_FOLDER_MARKS, self._folders, strict=True))
        return FilePath(text) if str(value).startswith(_PATH_MARK) else text


def _how_to_repeat(how: str) -> str:
    """Returns a kind of entry that does not build on the previous one."""
    return "written" if how in ("appended", "written") else "assigned"


def _with_prefix(text: str, replacements: Iterable[tuple[str, str]]) -> str:
    return next((new + text.removeprefix(old) for old, new in replacements if f"{text}/".startswith(f"{old}/")), text)


def _size_of(value: Any) -> int:
    """It is only an estimate, which avoids copying a large value."""
    return value.numel() if isinstance(value, torch.Tensor) else value.size if is_numpy_array(value) else 0


def _copied(value: Any, convert: Callable[[Any], Any]) -> Any:
    """`convert` gets the strings and paths."""
    if isinstance(value, str | PurePath):
        return convert(value)
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    if isinstance(value, dict):
        return {key: _copied(item, convert) for key, item in value.items()}
    if type(value) is deque:
        return deque((_copied(item, convert) for item in value), value.maxlen)
    if type(value) in (list, tuple, set):
        return type(value)(_copied(item, convert) for item in value)
    return value.copy() if is_numpy_array(value) else value
