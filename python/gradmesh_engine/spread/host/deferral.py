"""Chooses the outputs of a call that stay with the trainers. One that the script keeps fetching is sent at once for a while."""

import collections

# An output may be fetched in one of this many calls.
_CALLS_PER_READ = 8


class Deferral:
    def __init__(self) -> None:
        self._places: set[int] | None = None
        self._uses: collections.Counter[int] = collections.Counter()
        self._reads: collections.Counter[int] = collections.Counter()
        # The number of further calls in which an output is sent at once.
        self._resting: collections.Counter[int] = collections.Counter()

    def allow(self, places: set[int]) -> None:
        """Takes those that a trial has found suitable."""
        self._places = places if self._places is None else self._places & places

    def is_active(self) -> bool:
        return any(self._resting[place] <= 0 for place in self._places or ())

    def take(self) -> list[int]:
        """Returns the places for the next call."""
        places = sorted(place for place in self._places or () if self._resting[place] <= 0)
        self._uses.update(places)
        self._resting.subtract(self._places or ())
        return places

    def note_read(self, place: int) -> None:
        if self._resting[place] <= 0:
            self._reads[place] += 1
            if self._uses[place] < _CALLS_PER_READ * self._reads[place]:
                self._resting[place] = 4 ** min(self._reads[place] - 1, 8) - 1
