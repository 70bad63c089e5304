"""Divides a framework's validation among the trainers, and still gives each of them the effects of all batches in their order.

Every trainer computes the first batch in the framework's loop, which shows what a batch changes. Each then computes its share of the rest
ahead of that loop, and records the effects instead of keeping them. The trainers exchange their records once. The loop goes on, replays
each batch that has a record, and computes any other, such as those of a trainer that has died.
"""

import contextlib
import functools
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Any, NoReturn

from torch import nn
from torch.utils.data import DataLoader

from gradmesh_engine.interface import (
    MAX_SHARED_FLOATS,
    AbortedError,
    Batches,
    Evaluators,
    Job,
    PackedState,
    logger,
    report_difference,
    script_clock,
    writes_of_thread,
)

from .effects import Change, Place, Snapshot, are_same
from .own_code import own_classes
from .own_variables import outer_variables

# A script often treats its first batch differently, for example to save some images.
_MAX_WATCHED_BATCHES = 2
# The first attempt may fail only because a cache is filled.
_MAX_FAILURES = 2
_FILE = "a file"

# The adapter's result for a batch, and the items that the batch has appended to each list.
_Record = tuple[Any, dict[str, list[Any]]]


class IndivisibleError(Exception):
    """A batch has an effect that another trainer cannot repeat. The message is a clause that names it."""


class Validations:
    """What the validations of one training have in common.

    Args:
        owners: The objects whose code may run while a batch is computed.
        skipped: Objects whose changes the adapter repeats itself, or that hold no results.
        device_type: Records count only among trainers with the same, because a script may put their tensors together.
    """

    def __init__(self, job: Job, model: nn.Module, owners: Sequence[Any], skipped: Sequence[Any], device_type: str) -> None:
        self.job = job
        self.device_type = device_type
        self._skipped = skipped
        self._failures = 0
        self._model = model
        self._owners = owners

    @functools.cached_property
    def _roots(self) -> dict[str, Any]:
        layers = {type(layer): layer for layer in self._model.modules() if own_classes(layer)}
        roots: dict[str, Any] = {"model": self._model}
        for number, owner in enumerate(self._owners):
            if owner is not self._model:
                roots[f"{type(owner).__name__}[{number}]"] = owner
        for label, variables in outer_variables([*self._owners, *layers.values()]).items():
            roots[f"<{label}>"] = variables
        return roots

    @property
    def is_worth_trying(self) -> bool:
        return self._failures < _MAX_FAILURES

    def snapshot(self) -> Snapshot:
        with script_clock.counting(times=0):
            return Snapshot(self._roots, self._skipped)

    def note_outcome(self, obstacle: str | None) -> None:
        if obstacle is None:
            self._failures = 0
            return
        if self._failures == 0 and self.job.trainer.is_main:
            logger.info(f"each trainer runs the whole validation, because {obstacle}")
        self._failures += 1


class DividedPass:
    """One pass over a loader. The framework's loop takes its batches from `batches`, and computes each through `step`.

    Args:
        count: The number of batches that the loop takes.
        compute: Computes a batch with its number ahead of the loop, and returns what the adapter needs to replay it.
        placeholder: What the loop gets for a batch that is replayed. With None, every trainer reads all batches.
    """

    def __init__(self, validations: Validations, loader: Any, count: int, compute: Callable[[int, Any], Any], placeholder: Any) -> None:
        self._validations = validations
        self._count = count
        self._compute = compute
        self._placeholder = placeholder
        self._records: dict[int, _Record] = {}
        self._number = 0
        # What one process would have needed for a batch that is replayed.
        self._batch_ms = 0.0
        self._is_watching = False
        # What the latest batch that was watched has changed: the lists that have grown, and the name of anything else.
        self._lists: dict[str, Place] = {}
        self._other_change: str | None = None
        self.batches = self._iterate(loader)

    def step(self, run: Callable[[], Any], replay: Callable[[Any], Any]) -> Any:
        """Calls `replay` with the result of `compute` for the current batch if there is one, and otherwise `run`."""
        if self._is_watching:
            return self._watch(run)
        if self._number not in self._records:
            return run()
        result, appended = self._records.pop(self._number)
        for label, items in appended.items():
            self._lists[label].read().extend(items)
        script_clock.set(script_clock.now() + self._batch_ms)
        return replay(result)

    def finish(self) -> None:
        """A loop that counts its batches does not ask for one after the last."""
        next(self.batches, None)

    def _iterate(self, loader: Any) -> Iterator[Any]:
        # Any other iterator may yield batches that its sampler has not given.
        is_indexed = type(loader).__iter__ is DataLoader.__iter__
        with self._validations.job.evaluating(loader, self._count, is_indexed) as (batches, evaluators):
            start = 0
            if evaluators is not None:
                start = yield from self._divide(batches, evaluators)
            numbers = range(start, self._count)
            unread = set() if self._placeholder is None else set(self._records)
            with contextlib.closing(batches.read(lambda number: number >= start and number not in unread)) as reading:
                for self._number in numbers:
                    numbered = (self._number, self._placeholder) if self._number in unread else next(reading, None)
                    if numbered is None:
                        # A stream may be shorter than its length.
                        break
                    yield numbered[1]

    def _divide(self, batches: Batches, evaluators: Evaluators) -> Generator[Any, None, int]:
        """Yields the batches that all trainers compute, gets the records of the others, and returns the number of the next batch."""
        own: dict[int, _Record] | str = "it could not be divided before"
        start = 0

        def is_wanted(number: int) -> bool:
            return number == start or (number > start and evaluators.computes(number))

        while self._validations.is_worth_trying and start < min(self._count, _MAX_WATCHED_BATCHES):
            with contextlib.closing(batches.read(is_wanted)) as reading:
                first = next(reading, None)
                if first is None:
                    break
                self._is_watching = True
                yield first[1]
                self._is_watching = False
                own = f"its batches change {self._other_change}"
                if self._other_change is None:
                    own = self._compute_ahead(reading)
            start += 1
            if self._other_change is None:
                break
        self._exchange(own, batches, evaluators)
        return start

    def _watch(self, run: Callable[[], Any]) -> Any:
        snapshot = self._validations.snapshot()
        writes = writes_of_thread()
        result = run()
        changes = snapshot.changes()
        if writes_of_thread() > writes:
            changes.append(Change(_FILE, undo=None))
        self._lists = {change.label: change.grown_list for change in changes if change.grown_list is not None}
        self._other_change = next((change.label for change in changes if change.grown_list is None), None)
        return result

    def _compute_ahead(self, batches: Iterable[tuple[int, Any]]) -> dict[int, _Record] | str:
        """Returns the records of some batches, or why there are none. The script's objects stay as they are."""
        snapshot = self._validations.snapshot()
        started = script_clock.now()
        outcome: dict[int, _Record] | str
        try:
            outcome = {number: self._record(number, batch) for number, batch in batches}
            self._batch_ms = (script_clock.now() - started) / max(1, len(outcome))
        except AbortedError:
            raise
        except IndivisibleError as error:
            outcome = str(error)
        except Exception as error:
            # An error that has nothing to do with the division occurs again in the framework's loop.
            outcome = f"a batch cannot be computed apart from the others ({type(error).__name__}: {error})"
        for change in reversed(snapshot.changes()):
            outcome = f"its batches change {change.label}"
            if change.undo is None:
                report_difference(f"only later batches of the validation change {change.label}, and some of them have done that twice")
            else:
                change.undo()
        script_clock.set(started)
        return outcome

    def _record(self, number: int, batch: Any) -> _Record:
        writes = writes_of_thread()
        with contextlib.ExitStack() as lists:
            appended = {label: lists.enter_context(_collecting(label, place)) for label, place in self._lists.items()}
            record = (self._compute(number, batch), appended)
        if writes_of_thread() > writes:
            raise IndivisibleError(f"its batches change {_FILE}")
        if PackedState(record, origin="its result").without_room().floats * self._count > MAX_SHARED_FLOATS:
            raise IndivisibleError("its results are too large to send")
        return record

    def _exchange(self, own: dict[int, _Record] | str, batches: Batches, evaluators: Evaluators) -> None:
        """One trainer's obstacle voids all records, because later batches may depend on what its batch changes."""
        terms = [batches.digest(), self._validations.device_type, sorted(self._lists)]
        delivered = evaluators.compared().collect((terms, own))
        obstacle = next((outcome for _, outcome in delivered if isinstance(outcome, str)), None)
        self._validations.note_outcome(obstacle)
        for other_terms, records in delivered:
            if obstacle is None and other_terms == terms:
                self._records |= records


class _WriteOnlyList:
    """Stands for a list that lacks the items of other trainers' batches, so that no result can depend on what it holds."""

    def __init__(self, label: str, items: list[Any]) -> None:
        self._label = label
        self.append = items.append
        self.extend = items.extend

    def __iadd__(self, items: Iterable[Any]) -> _WriteOnlyList:
        self.extend(items)
        return self

    def _refuse(self, *_: Any) -> NoReturn:
        raise IndivisibleError(f"its batches read {self._label}")

    __len__ = __iter__ = __getitem__ = __eq__ = _refuse


@contextlib.contextmanager
def _collecting(label: str, place: Place) -> Iterator[list[Any]]:
    """Yields the items that are appended to the list in a place, which does not get them."""
    original = place.read()
    items: list[Any] = []
    stand_in = _WriteOnlyList(label, items)
    place.write(stand_in)
    try:
        yield items
    finally:
        left = place.read()
        place.write(original)
    is_kept = left is stand_in or (not items and are_same(left, original))
    if not is_kept or type(original) is not list:
        raise IndivisibleError(f"its batches replace {label}")
