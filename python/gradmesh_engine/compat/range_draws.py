"""Patches Python's global random number generator."""

import contextlib
import random
from collections.abc import Callable
from typing import Any

from .patching import replaced


def reporting_range_draws(report: Callable[[], None]) -> contextlib.AbstractContextManager[None]:
    """Calls `report` for each draw from a range, as in `random.randint` and `random.shuffle`."""
    generator: Any = random._inst
    original = generator._randbelow

    def report_and_draw(limit: int) -> Any:
        report()
        return original(limit)

    return replaced(generator, _randbelow=report_and_draw)
