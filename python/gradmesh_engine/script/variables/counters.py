"""Gives the variables that a script's inner loop changes, such as a running loss, the values that they would have in one process."""

import copy
import itertools
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from ...differences import report_difference
from ...introspection import is_numpy_array, is_writable_map
from .combining import MISFITS, RULES, combine, is_close
from .loop_source import LoopSource
from .places import (
    MAX_COPIED_VALUES,
    Path,
    Reading,
    Variables,
    calling_scopes,
    is_time_since,
    name_of,
    overwrite,
    packed_floats,
    read_clocks,
    role_of,
    unmapped,
    values_in,
    write,
)

_MUTABLE = ("array", "map", "container", "dictionary", "object")
_REMEDY = "compute it after the inner loop, from step.loss or job.mean()"


class Change(NamedTuple):
    """What a pass has done to one value."""

    # It has "appended" these items, "written" them into the old object, "assigned" a value that follows from the old one, or "replaced" it.
    # The change is "lost" if it cannot be noted.
    how: str
    value: Any
    # One of the `RULES`, if the trials have found one.
    rule: str | None = None
    # The paths of two other values whose quotient it is, as a meter's average is.
    quotient: tuple[Path, Path] | None = None


Changes = dict[Path, Change]


class Part(NamedTuple):
    """The changes of a micro-batch, or of all micro-batches of a step, with its positions and the weight of its loss."""

    start: int
    stop: int
    weight: float
    changes: Changes


class Counters:
    """Watches the values that the inner loop's source mentions, and that the script may read after a pass.

    The changes of each pass are noted and taken back, so a trial or a failed attempt leaves none. After the inner loop, each trainer
    combines the changes of all. A script without such values costs nothing.

    Attributes:
        parts: This trainer's in the current step.
        temporary: The names of the variables that each pass assigns anew.
    """

    def __init__(self) -> None:
        self.parts: list[Part] = []
        self.temporary: set[str] = set()
        self._sources: dict[tuple[Any, int], LoopSource] = {}
        self._scopes: dict[str, Variables] = {}
        self._before: dict[Path, Reading] | None = None
        self._started = time.monotonic()
        self._clocks = read_clocks()

    def enter(self) -> bool:
        """Runs when the inner loop begins. Returns whether it may change such values, which is the same on all trainers."""
        self.leave()
        scopes = calling_scopes()
        if not scopes:
            return False
        frame = next(reversed(scopes.values())).frame
        place = (frame.f_code, frame.f_lasti)
        source = self._source = self._sources[place] = self._sources.get(place) or LoopSource(frame)
        self.temporary |= source.temporary
        for label, scope in scopes.items():
            variables = scope.read()
            # Nothing says which variables of another module than the main one will be read.
            live = variables.keys() if scope.is_global and scope.frame.f_code.co_name != "<module>" else scope.names
            names = {name for name in source.mentioned & live if name in source.assigned or role_of(type(variables.get(name))) in _MUTABLE}
            if scope.frame is not frame:
                names -= source.temporary
            if names:
                self._scopes[label] = replace(scope, names=names)
        return bool(self._scopes)

    def enter_records(self, records: Mapping[str, Variables]) -> bool:
        """Replaces `enter` under a framework, whose adapter knows the values to which a pass only adds."""
        self.leave()
        self._scopes = dict(records)
        self._source = LoopSource(None, added=(name for own in records.values() for name in own.names))
        return bool(records)

    def leave(self) -> None:
        self.parts, self._scopes, self._before = [], {}, None

    def begin_pass(self) -> None:
        if self._scopes and self._before is None:
            self._clocks = read_clocks()
            self._before = {path: Reading(value, not self._is_temporary(path)) for path, value in self._values().items()}

    def take_changes(self, rules: dict[str, str] | None = None) -> Changes:
        """Returns the changes since `begin_pass`, and takes them back. `rules` are those of `find_rules`."""
        readings, self._before = self._before, None
        if readings is None:
            return {}
        changes: Changes = {}
        for path, value in self._values().items():
            before = readings.get(path)
            if (change := self._change_of(path, before, value)) is None:
                continue
            changes[path] = change._replace(rule=(rules or {}).get(name_of(path)))
            if change.how != "replaced":
                write(self._scopes, path, before and before.restored(), removes=before is None)
        return _with_quotients(changes)

    def _values(self) -> dict[Path, Any]:
        """Another process may change a mapped array, so that counts only if the loop's source writes to it."""
        values = values_in(self._scopes, with_maps=True)
        return {path: value for path, value in values.items() if role_of(type(value)) != "map" or self._source.writes(path)}

    def _is_temporary(self, path: Path) -> bool:
        return path[1] in self._source.temporary

    def _change_of(self, path: Path, before: Reading | None, value: Any) -> Change | None:
        kind = "replaced" if self._is_temporary(path) else self._source.kind_of(path)
        is_same = before is not None and value is before.value
        if before is None or not is_same or isinstance(value, int | float):
            if kind == "replaced" or (kind is None and before is None and not isinstance(value, int | float | list)):
                # Larger ones are intermediate results, such as the batch itself.
                is_number = isinstance(value, int | float) or (isinstance(value, torch.Tensor) and value.numel() == 1)
                return Change("replaced", _detached(value)) if is_number and not is_time_since(self._clocks, value) else None
            if before is None:
                return Change("appended" if isinstance(value, list) else "assigned", _detached(value))
            return Change("assigned", _detached(value)) if before.differs_from(value) else None
        is_large = (is_numpy_array(value) or is_writable_map(value)) and before.contents is None
        if self._is_temporary(path) or not (before.differs_from(value) or (is_large and (kind is not None or self._source.writes(path)))):
            return None
        if before.is_start_of(value):
            return Change("appended", _detached(list(itertools.islice(reversed(value), len(value) - before.size))[::-1]))
        if before.contents is None:
            return Change("lost", None)
        return Change("written", value.detach().clone() if isinstance(value, torch.Tensor) else _detached(copy.copy(unmapped(value))))

    def find_rules(self, parts: Sequence[Part], tolerance: float) -> dict[str, str]:
        """Returns the rules by the values' names, given the trials of a batch and its halves. That of a value without any is "other"."""
        whole, *halves = parts
        present, rules = self._values(), {}
        for path in {path: None for part in parts for path in part.changes}:
            change = next(part.changes[path] for part in parts if path in part.changes)
            before = _start_of(change, present.get(path))
            expected = _value_in(whole, path, change, before)
            # If only one half has changed a value, a maximum looks like a sum.
            may_add = change.how != "assigned" or self._source.kind_of(path) != "dependent" or all(path in own.changes for own in halves)
            may_join = change.how == "appended" or isinstance(change.value, set)
            # A median or the value of the first sample is also the larger or the smaller of those of the halves.
            may_choose = self._source.takes_extremes or not (change.how == "appended" or self._source.kind_of(path) == "added")
            is_allowed = {"sum": may_add, "items": may_join, "rows": may_join, "max": may_choose, "min": may_choose}
            # Zeros fit any rule, and a value that replaces the previous one is more often a mean.
            rules_to_try = ("mean", *RULES) if change.how == "replaced" else RULES
            for rule in (own for own in rules_to_try if is_allowed.get(own, True)):
                try:
                    if is_close(_combined(rule, path, change, before, halves), expected, tolerance, before):
                        rules[name_of(path)] = rule
                        break
                except MISFITS:
                    continue
            else:
                if self._is_duration(before, expected):
                    rules[name_of(path)] = "mean"
                elif change.how != "replaced":
                    rules[name_of(path)] = "other"
        return rules

    def guess_rules(self, whole: Part) -> dict[str, str]:
        """Is like `find_rules` for a script that gathers rows, whose halves say nothing. Its values may cover the whole batch already."""
        present, rules = self._values(), {}
        for path, change in whole.changes.items():
            value, before = change.value, _start_of(change, present.get(path))
            if isinstance(value, list) and change.how == "appended":
                rule = "items" if len(value) == whole.stop else "same"
            elif isinstance(value, int) and isinstance(before, int | None):
                rule = {whole.stop: "sum", 1: "same"}.get(value - (before or 0), "other")
            else:
                rule = "same"
            rules[name_of(path)] = rule
        return rules

    def _is_duration(self, before: Any, value: Any) -> bool:
        """It differs in each trial."""
        last = value[-1] if isinstance(value, list) and value else value
        if not (self._source.reads_clock and isinstance(last, float) and isinstance(before, int | float | None)):
            return False
        return 0 < last - (before or 0) < time.monotonic() - self._started

    def parts_to_send(self) -> list[tuple[Any, ...]]:
        """Leaves out the changes that cannot travel."""
        sent = []
        for part in self.parts:
            changes = {path: tuple(change) for path, change in part.changes.items()}
            if packed_floats(changes) == float("inf"):
                changes = {path: own if packed_floats(own) < float("inf") else ("lost", None) for path, own in changes.items()}
            sent.append((*part[:3], changes))
        return sent

    def apply(self, parts: Sequence[Part], has_ranks: bool, is_last_resort: bool, batches: Sequence[range] = ()) -> str | None:
        """Gives the values the changes of a step's parts, which are in the order of their samples.

        If one cannot be combined, it changes nothing and returns that one's name. With `is_last_resort`, it reports a difference instead.
        With a framework's `batches`, the rules hold within each of those, whose changes then follow each other.
        """
        # One process computes rank 0 last.
        parts = parts[::-1] if has_ranks else parts
        present, results, quotients = self._values(), {}, {}
        for path in {path: None for part in parts for path in part.changes}:
            changes = [part.changes[path] for part in parts if path in part.changes]
            change = changes[-1]
            rule = change.rule or self._default_rule(path, change)
            if change.how == "lost":
                continue
            if len(parts) > 1 and change.quotient is not None and len({own.quotient for own in changes}) == 1:
                quotients[path] = change.quotient
            elif len(parts) == 1 or (rule is None and has_ranks and change.how == "replaced"):
                results[path] = change
            else:
                try:
                    before = _start_of(change, present.get(path))
                    joined, rule = (
                        (_by_batch(path, change, before, parts, batches), self._default_rule(path, change)) if batches else (parts, rule)
                    )
                    results[path] = change._replace(value=_combined(rule or "other", path, change, before, joined))
                except MISFITS:
                    if change.how != "replaced" and not is_last_resort:
                        return name_of(path)
                    if change.how != "replaced":
                        report_difference(f"the inner loop changes '{name_of(path)}' in a way that the trainers cannot combine; {_REMEDY}")
                        results[path] = change
        for path, change in results.items():
            if change.how == "appended" and isinstance(items := present.get(path), list | deque):
                items.extend(change.value)
            elif not (change.how == "written" and overwrite(present.get(path), change.value)):
                write(self._scopes, path, change.value)
        present = self._values() if quotients else {}
        for path, (dividend, divisor) in quotients.items():
            write(self._scopes, path, present[dividend] / present[divisor])
        return None

    def _default_rule(self, path: Path, change: Change) -> str | None:
        """It is for ranks, which have no trials, and for a value that the trials have left alone."""
        if change.how == "appended" or isinstance(change.value, set):
            return "items"
        is_added = change.how == "written" or (change.how == "assigned" and self._source.kind_of(path) in ("added", None))
        return "sum" if is_added else None


def received(sent: Sequence[Any]) -> list[Part]:
    """Reverses `parts_to_send`."""
    return [Part(start, stop, weight, {path: Change(*own) for path, own in changes.items()}) for start, stop, weight, changes in sent]


def report_lost(parts: Sequence[Part]) -> None:
    """Call it if other passes than those of one process have made these changes."""
    for path in (path for part in parts for path, change in part.changes.items() if change.how == "lost"):
        report_difference(
            f"the inner loop changes '{name_of(path)}', which the trainers can combine only if it has tensors, numbers and strings, and "
            f"at most {MAX_COPIED_VALUES} values; {_REMEDY}"
        )


def _start_of(change: Change, value: Any) -> Any:
    return None if change.how in ("appended", "replaced") else list(value) if isinstance(value, deque) else unmapped(value)


def _value_in(part: Part, path: Path, change: Change, before: Any) -> Any:
    if path in part.changes:
        return part.changes[path].value
    return [] if change.how == "appended" else 0 if before is None else before


def _combined(rule: str, path: Path, change: Change, before: Any, parts: Sequence[Part]) -> Any:
    if rule not in RULES or change.how == "lost":
        raise ValueError("there is no rule")
    weights = [part.weight if rule == "weighted" else part.stop - part.start for part in parts]
    return combine(rule, before, [_value_in(part, path, change, before) for part in parts], weights)


def _by_batch(path: Path, change: Change, before: Any, parts: Sequence[Part], batches: Sequence[range]) -> list[Part]:
    """Returns one part for each batch, with the change of one value."""
    if len(batches) > 1 and change.how == "written" and isinstance(change.value, list):
        raise ValueError("a queue that drops its oldest items does not add up")
    joined = []
    for batch in batches:
        own = [part for part in parts if part.start in batch]
        if len(own) > 1 and any(path in part.changes for part in own):
            value = _combined(change.rule or "other", path, change, before, own)
            own = [own[0]._replace(changes={path: change._replace(value=value)})]
        joined += own[:1]
    return joined


def _with_quotients(changes: Changes) -> Changes:
    counts = {path: own.value for path, own in changes.items() if own.how == "assigned" and isinstance(own.value, int | float)}
    for path, change in changes.items():
        if change.how == "replaced" and isinstance(change.value, float):
            pairs = itertools.permutations((other for other in counts if other[:-1] == path[:-1]), 2)
            quotient = next((pair for pair in pairs if counts[pair[1]] != 0 and counts[pair[0]] / counts[pair[1]] == change.value), None)
            changes[path] = change._replace(quotient=quotient)
    return changes


def _detached(value: Any) -> Any:
    if type(value) is dict:
        return {key: _detached(item) for key, item in value.items()}
    if type(value) in (list, tuple, deque):
        return (tuple if type(value) is tuple else list)(map(_detached, value))
    return value.detach() if isinstance(value, torch.Tensor) else value
