"""Finds the first difference between the reference and the run with failures."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..step.loss_check import tolerance_of
from .causes import Suspects, likely_cause, variable_of
from .files import file_differences
from .printed import PRINTED_FACTOR, Line, compare_lines, describe_lines
from .records import Record, read_records
from .values import Missing, agree, describe, describe_error, first_difference, weights_differ

# A loss or a metric has smaller rounding errors than a gradient.
_VALUE_TOLERANCE_FACTOR = 0.1
_PLACES = {
    "first": "on a trainer that has run from the start",
    "joined": "on the trainer that has joined",
    "resumed": "after the resume",
}
# An optimizer's settings explain a difference of the parameters, so they come first.
_SUBJECTS = {"objects": "the attached", "optimizers": "the attached", "parameters": "the parameter", "buffers": "the buffer"}


@dataclass
class _Difference:
    record: Record
    group: str
    subject: str
    how: str


class _Comparison:
    def __init__(self, records: list[Record], kill_after: int) -> None:
        self._kill_after = kill_after
        self.reference = [record for record in records if record.role == "reference"]
        self.others = [record for record in records if record.role != "reference"]
        self.device = self.reference[-1].facts["device"]
        self._start = next(record.values["parameters"] for record in self.reference if record.kind == "state")
        self._constant_buffers = _constant_buffers(records)
        has_half = any(record.facts["has_half"] for record in self.reference)
        self._gradient_tolerance = tolerance_of("gradient", self.device == "GPU", has_half)
        self.tolerance = self._gradient_tolerance * _VALUE_TOLERANCE_FACTOR

    def differences(self, is_complete: bool) -> Iterator[_Difference]:
        """Yields them in the order of the steps. A run that is not complete may lack what it had yet to log."""
        expected = {(record.step, record.kind): record for record in self.reference}
        for step in sorted({record.step for record in self.others}):
            records = [record for record in self.others if record.step == step]
            for record in records:
                if record.kind == "gradient" and (step, "gradient") in expected:
                    yield from self._of_gradient(expected[step, "gradient"], record)
            yield from self._of_logs(step, records, is_complete)
            yield from self._of_lines(step, records)
            for record in records:
                if record.kind == "state" and (step, "state") in expected:
                    yield from self._of_state(expected[step, "state"], record)
        last = max(self.others, key=lambda record: record.step, default=None)
        if is_complete and last is not None and last.step != self.reference[-1].step:
            yield _Difference(last, "steps", "the number of steps", describe(self.reference[-1].step, last.step))

    def _of_gradient(self, expected: Record, actual: Record) -> Iterator[_Difference]:
        ((name, error),) = actual.values["error"].items()
        if error > self._gradient_tolerance:
            yield _Difference(actual, "error", "the gradient", f"{describe_error(error)}, most of all that of {name}")
        if difference := first_difference(expected.values["loss"], actual.values["loss"], self._gradient_tolerance):
            yield _Difference(actual, "loss", *difference)

    def _of_logs(self, step: int, records: list[Record], is_complete: bool) -> Iterator[_Difference]:
        """A script that restarts may log a value once more, so it is enough if one call has the right one."""
        logs = [record for record in records if record.kind == "log"]
        for expected in (record for record in self.reference if record.step == step and record.kind == "log"):
            for name, value in expected.values["logged"].items():
                found = [record for record in logs if name in record.values["logged"]]
                if any(agree(value, record.values["logged"][name], self.tolerance) for record in found) or not (found or is_complete):
                    continue
                record = (found or records)[0]
                actual = record.values["logged"][name] if found else Missing()
                yield _Difference(record, "logged", f"the logged value '{name}'", describe(value, actual))

    def _of_lines(self, step: int, records: list[Record]) -> Iterator[_Difference]:
        """From the kill on, a sum that the script only prints may lack some samples, which does no harm."""
        expected = [record for record in self.reference if record.step == step and record.kind == "print"]
        actual = [record for record in records if record.kind == "print" and record.role == "first"]
        wanted, found = ([Line(step, record.values["printed"]["text"]) for record in own] for own in (expected, actual))
        counts = [Counter(line.form for line in lines) for lines in (wanted, found)]
        # The trainers divide the batches of a validation, and with them the lines that those print.
        found = [line for line in found if counts[0][line.form] == counts[1][line.form]]
        pair, _ = compare_lines(wanted, found, PRINTED_FACTOR * self._gradient_tolerance)
        if pair is not None and 0 < step <= self._kill_after:
            yield _Difference(actual[0], "printed", "a printed line", describe_lines(*pair))

    def _of_state(self, expected: Record, actual: Record) -> Iterator[_Difference]:
        for group, subject in _SUBJECTS.items():
            wanted, found = expected.values[group], actual.values[group]
            if group == "buffers":
                # One that is never used may come from `torch.empty`.
                constant = self._constant_buffers[expected.process] & self._constant_buffers[actual.process]
                wanted, found = ({name: value for name, value in own.items() if name not in constant} for own in (wanted, found))
            if group == "parameters":
                ways = ((name, weights_differ(self._start.get(name), value, found.get(name, Missing()))) for name, value in wanted.items())
                difference = next(((name, how) for name, how in ways if how is not None), None)
            else:
                difference = first_difference(wanted, found, self.tolerance)
            if difference is not None:
                yield _Difference(actual, group, f"{subject} {difference[0]}", difference[1])


def _constant_buffers(records: list[Record]) -> dict[str, set[str]]:
    """Returns for each process the names of the buffers that have the same value in all its records."""
    first: dict[str, dict[str, Any]] = {}
    constant: dict[str, set[str]] = {}
    for record in (record for record in records if record.kind == "state"):
        buffers = record.values["buffers"]
        start = first.setdefault(record.process, buffers)
        constant[record.process] = {name for name in constant.get(record.process, start) if agree(start[name], buffers.get(name), 0)}
    return constant


def report(folder: Path, kill_after: int, is_complete: bool) -> dict[str, Any]:
    """Returns the result that cli/commands/verify.ts shows.

    Args:
        is_complete: Whether the run with failures has reached its end, and has its files.
    """
    records = read_records(folder)
    comparison = _Comparison(records, kill_after)
    suspects = Suspects(records, kill_after, comparison.tolerance)
    differences = list(comparison.differences(is_complete))
    runs = folder / "reference", folder / "run"
    files, compared, skipped = file_differences(*runs, comparison.tolerance) if is_complete else ([], [], [])
    difference = None
    if differences:
        first = differences[0]
        record = first.record
        is_main_right = not any(other.record.is_main and other.record.step == record.step for other in differences)
        cause = likely_cause(record, first.group, suspects, kill_after, is_main_right)
        difference = {"step": record.step, "place": _PLACES[record.role], "object": first.subject, "how": first.how, "cause": cause}
    elif files:
        name, how = files[0]
        cause = likely_cause(None, "files", suspects, kill_after, False)
        step = comparison.reference[-1].step
        difference = {"step": step, "place": "at the end", "object": f"the file {name}", "how": how, "cause": cause}
    lost = {variable_of(name): f"{name} {how}" for name, how in reversed(suspects.lost.items())}
    logged = {name for record in comparison.reference if record.kind == "log" for name in record.values["logged"]}
    return {
        "difference": difference,
        "roles": sorted({record.role for record in records}),
        "device": comparison.device,
        "logged": sorted(logged),
        "files": compared,
        "skippedFiles": skipped,
        "lostVariables": sorted(lost.values()),
    }
