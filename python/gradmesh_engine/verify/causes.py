"""Guesses the cause of a difference from the script's variables, which are compared only for this."""

from collections import defaultdict

from .records import Record
from .values import Values, agree, describe

_USE_RANKS = "pass --ranks N, here and to mesh train"
_ATTACH = "keep such state in an object with state_dict() and load_state_dict(), and pass that to attach()"


class Suspects:
    """Sorts the variables that differ from those of the reference by the way in which they do.

    Attributes:
        lost: The variables that were right until the kill, and then wrong on a new trainer. Each has the words that say how.
        repeated: Those that went wrong on a trainer that computed a step again.
        partial: Those whose sum over the trainers is right.
        main_only: Those that are right only on the main trainer.
    """

    def __init__(self, records: list[Record], kill_after: int, tolerance: float) -> None:
        self.lost: dict[str, str] = {}
        self.repeated: list[str] = []
        self.partial: list[str] = []
        self.main_only: list[str] = []
        self._tolerance = tolerance
        states = [record for record in records if record.kind == "state"]
        self._expected = {record.step: record.values["variables"] for record in states if record.role == "reference"}
        early: dict[int, list[Record]] = defaultdict(list)
        for record in states:
            if record.role == "first" and record.step <= kill_after:
                early[record.step].append(record)
        for step, trainers in early.items():
            self._sort_early(self._expected.get(step, {}), trainers)
        # Clocks, and the variables of the inner loop, have differed from the start.
        unreliable = {name for trainers in early.values() for record in trainers for name in self._wrong(record)}
        begun: set[str] = set()
        for record in states:
            wrong = {name: how for name, how in self._wrong(record).items() if name not in unreliable}
            if record.role in ("joined", "resumed") and record.process not in begun:
                self.lost = wrong | self.lost
            elif record.role == "first" and record.step == kill_after + 1:
                self.repeated += wrong
            begun.add(record.process)

    def _wrong(self, record: Record) -> dict[str, str]:
        expected, actual = self._expected.get(record.step, {}), record.values["variables"]
        shared = [name for name in expected if name in actual]
        return {name: describe(expected[name], actual[name]) for name in shared if not agree(expected[name], actual[name], self._tolerance)}

    def _sort_early(self, expected: Values, trainers: list[Record]) -> None:
        wrong = [self._wrong(record) for record in trainers]
        for name in dict.fromkeys(name for names in wrong for name in names):
            values = [record.values["variables"].get(name) for record in trainers]
            if all((name in names) != record.is_main for record, names in zip(trainers, wrong, strict=True)):
                self.main_only.append(name)
            elif all(isinstance(value, int | float) for value in values) and agree(expected[name], sum(values), self._tolerance):
                self.partial.append(name)


def _listed(names: list[str]) -> str:
    """Names each variable once, without the path to its value."""
    roots = list(dict.fromkeys(f"`{variable_of(name)}`" for name in names))
    return ", ".join(roots[:4]) + (" and others" if len(roots) > 4 else "")


def variable_of(name: str) -> str:
    return name.removeprefix("len(").removesuffix(")").split(".")[0].split("[")[0]


def likely_cause(record: Record | None, group: str, suspects: Suspects, kill_after: int, is_main_right: bool) -> str:
    """Explains a difference in one group of a record's values. A file has no record.

    Args:
        is_main_right: Whether the main trainer has the right values at this point.
    """
    is_new = record is None or record.role != "first"
    was_repeated = record is None or (record.role == "first" and record.step > kill_after)
    if is_new and suspects.lost:
        return f"a trainer that joins or resumes starts {_listed(list(suspects.lost))} anew; {_ATTACH}"
    if was_repeated and suspects.repeated:
        return f"the inner loop changes {_listed(suspects.repeated)}, and it runs again after a failure; do that after the inner loop"
    if record is not None and group in ("error", "loss", "buffers") and record.role == "first":
        cause = _cause_in_inner_loop(record, suspects, was_repeated)
        if cause is not None:
            return cause
    if record is not None and record.role == "first" and is_main_right:
        return "only the main trainer changes it; the code outside the inner loop must do the same to attached objects on all trainers"
    if suspects.partial or (record is not None and not is_new and not was_repeated):
        what = f"{_listed(suspects.partial)} counts" if suspects.partial else "it follows from"
        return f"{what} only this trainer's part of each batch; use step.loss, or combine the trainers' values with job.mean()"
    if suspects.main_only:
        return f"only the main trainer changes {_listed(suspects.main_only)}; change it on all trainers, and attach it"
    if record is None:
        return "the script opens the file anew when its run is resumed; append to it, and only if job.is_main"
    if group in ("objects", "optimizers") and is_new:
        return (
            "the object's state_dict() or load_state_dict() leaves something out, or code above the loops changes it again after a restart"
        )
    return f"it follows from state that a trainer does not get when it joins or resumes; {_ATTACH}"


def _cause_in_inner_loop(record: Record, suspects: Suspects, was_repeated: bool) -> str | None:
    if was_repeated:
        return "the inner loop has a lasting effect, and it runs again after a failure; move that effect after the inner loop"
    if record.facts["normalizes_batches"]:
        return f"batch normalization sees only a trainer's part of the batch; {_USE_RANKS}"
    if record.facts["draws_numbers"]:
        return f"the inner loop draws random numbers that depend on how the batch is divided; {_USE_RANKS}"
    if record.step > 1 and (suspects.partial or suspects.main_only):
        return None
    return (
        "the loss is not a mean or a sum over independent samples, as with in-batch negatives, mixup or a mean over boxes; "
        f"set step.weight, use job.all_gather(), or {_USE_RANKS}"
    )
