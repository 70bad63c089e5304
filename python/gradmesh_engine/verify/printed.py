"""Records the lines that a script's own code prints or logs, and compares the numbers in those of two runs."""

import builtins
import contextlib
import logging
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from itertools import pairwise
from typing import Any

from ..compat.patching import replaced
from ..user_code import is_user_file
from .files import CLOCK
from .values import is_measurement

# Digits inside a word, as in `top1` or an address, are part of the text.
_NUMBER = re.compile(r"(?<![\w.])(-?\d+\.?\d*(?:[eE][-+]?\d+)?|-?nan|-?inf)(?![A-Za-z_\d])")
_ADDRESSES = re.compile(r"(?<!\S)/\S+|0x[0-9a-f]+|, grad_fn=<\w+>")
_UNIT = re.compile(r" ?(\w+ ?/ ?(s|sec|second)|[KMG]i?B)\b")
_MAX_LINE_CHARACTERS = 1000
# A printed number may differ this many times as much as a gradient, because one prediction that rounding changes moves an accuracy.
PRINTED_FACTOR = 5


@contextlib.contextmanager
def watching_output(on_line: Callable[[str], None]) -> Iterator[None]:
    """Reports what the user's files pass to `print` or to a logger. A library's progress bars and messages do not count."""
    stock_print, make_record = builtins.print, logging.getLogRecordFactory()

    def report(text: str) -> None:
        for line in text.splitlines():
            on_line(line[:_MAX_LINE_CHARACTERS])

    def watched_print(*values: Any, **options: Any) -> None:
        stock_print(*values, **options)
        if is_user_file(sys._getframe(1).f_code.co_filename) and options.get("file") in (None, sys.stdout, sys.stderr):
            report(" ".join(map(str, values)))

    def watched_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(*args, **kwargs)
        # `logging` itself reports a message whose arguments do not fit.
        with contextlib.suppress(TypeError, ValueError):
            if record.pathname and is_user_file(record.pathname) and not record.name.startswith("gradmesh"):
                report(record.getMessage())
        return record

    logging.setLogRecordFactory(watched_record)
    try:
        with replaced(builtins, print=watched_print):
            yield
    finally:
        logging.setLogRecordFactory(make_record)


class Line:
    """A printed line, without its times and speeds.

    Attributes:
        step: The number of steps before it.
        form: Its text without the numbers. Lines of two runs are compared if they have the same form.
    """

    def __init__(self, step: int, text: str) -> None:
        self.step, self.text = step, text.strip()
        parts = _NUMBER.split(_ADDRESSES.sub("", CLOCK.sub("", text)))
        self.form = re.sub(r"\s", "", "#".join(parts[::2]))
        self.numbers: list[str] = []
        label = ""
        for before, number, after in zip(parts[::2], parts[1::2], parts[2::2], strict=False):
            # In `time 0.2 (0.3)`, the second number has the label of the first.
            label = re.split(r"[,;|\t]", before.rstrip(" \t"))[-1] if re.search("[A-Za-z]", before) else label
            self.numbers.append("0" if is_measurement(label) or _UNIT.match(after) else number)


def compare_lines(
    expected: Iterable[Line], actual: Iterable[Line], tolerance: float, equal_steps: float = float("inf")
) -> tuple[tuple[Line, Line] | None, int]:
    """Returns the first two lines that differ, and the number of lines that were compared.

    Args:
        equal_steps: After so many steps, the runs may have other weights, and only numbers that count evenly are compared.
    """
    wanted, found = _by_form(expected), _by_form(actual)
    differences, count = [], 0
    for form in wanted.keys() & found.keys():
        pairs = list(zip(wanted[form], found[form], strict=False))
        has_same_count = len(wanted[form]) == len(found[form])
        counts_evenly = has_same_count and _counts_evenly(wanted[form]) and _counts_evenly(found[form])
        # A line that is printed at other steps, such as one for each micro-batch, is about something else.
        is_aligned = has_same_count or all(first.step == second.step for first, second in pairs)
        for first, second in pairs if is_aligned else ():
            compared = len(first.numbers) if max(first.step, second.step) <= equal_steps else int(counts_evenly)
            count += compared > 0
            if not all(_agree(*numbers, tolerance) for numbers in zip(first.numbers[:compared], second.numbers, strict=False)):
                differences.append((first, second))
    return min(differences, key=lambda pair: (pair[0].step, pair[0].text), default=None), count


def describe_lines(expected: Line, actual: Line) -> str:
    return f"is {actual.text!r:.120} instead of {expected.text!r:.120}"


def _by_form(lines: Iterable[Line]) -> dict[str, list[Line]]:
    grouped = defaultdict(list)
    for line in lines:
        if line.numbers:
            grouped[line.form].append(line)
    return grouped


def _counts_evenly(lines: list[Line]) -> bool:
    """Whether the first number of each line is that of an epoch or a step."""
    if not all(line.numbers[0].isdigit() for line in lines):
        return False
    gaps = {(int(second.numbers[0]) - int(first.numbers[0]), second.step - first.step) for first, second in pairwise(lines)}
    return len(gaps) == 1 and min(gaps)[0] > 0


def _agree(expected: str, actual: str, tolerance: float) -> bool:
    """A whole number must be equal. Another may also differ in its last printed digit."""
    first, second = Decimal(expected), Decimal(actual)
    if not (first.is_finite() and second.is_finite()) or all(text.lstrip("-").isdigit() for text in (expected, actual)):
        return expected == actual or (first.is_finite() and first == second)
    last_digit = Decimal(1).scaleb(min(int(number.as_tuple().exponent) for number in (first, second)))
    return abs(first - second) <= Decimal(tolerance) * max(abs(first), abs(second)) + last_digit
