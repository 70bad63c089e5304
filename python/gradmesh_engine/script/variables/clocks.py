"""Recognizes the readings of clocks among a script's numbers."""

import time

_CLOCK_STARTS = {time.time: time.time(), time.monotonic: time.monotonic()}


def is_time_of_process(value: float) -> bool:
    """Whether a clock has shown this value since the process started."""
    return isinstance(value, float) and any(start <= value <= clock() for clock, start in _CLOCK_STARTS.items())
