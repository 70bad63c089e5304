"""Follows the random numbers that a spare's imports draw, so that its job can get the state of a cold start with another seed."""

import contextlib
import random
from collections.abc import Callable

from ..compat.range_draws import reporting_range_draws

_MAX_WORDS = 1000


class ImportDraws:
    """Some libraries take an identifier from Python's generator when they are imported. Transformers imports one that does.

    Args:
        read_states: Returns the states of all global generators.
    """

    def __init__(self, read_states: Callable[[], object]) -> None:
        self._read_states = read_states
        self._start = random.getstate()
        self._before = read_states()
        self._depends_on_seed = False

    def watching(self) -> contextlib.AbstractContextManager[None]:
        """A draw from a range repeats until it has a number that fits, so another seed might take more words."""
        return reporting_range_draws(self._note_range_draw)

    def _note_range_draw(self) -> None:
        self._depends_on_seed = True

    def words(self) -> int | None:
        """Returns how many 32-bit words Python's generator has given, or None if the imports have used the generators in another way."""
        reached = random.getstate()
        random.setstate(self._start)
        is_simple = self._read_states() == self._before and not self._depends_on_seed
        for count in range(_MAX_WORDS if is_simple else 0):
            if random.getstate() == reached:
                return count
            random.getrandbits(32)
        random.setstate(reached)
        return None
