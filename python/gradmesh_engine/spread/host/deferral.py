"""Chooses the outputs of a call that stay with the trainers. One that the script keeps fetching is sent at once for a while."""

import collections
import functools
import importlib.machinery
import mmap
import sys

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
        if places and has_extensions():
            return []
        self._uses.update(places)
        self._resting.subtract(self._places or ())
        return places

    def note_read(self, place: int) -> None:
        if self._resting[place] <= 0:
            self._reads[place] += 1
            if self._uses[place] < _CALLS_PER_READ * self._reads[place]:
                self._resting[place] = 4 ** min(self._reads[place] - 1, 8) - 1


def has_extensions() -> bool:
    """Whether any native module besides PyTorch takes tensors from Python. It would read their memory without an operator."""
    return _has_extensions(len(sys.modules))


@functools.lru_cache(maxsize=1)
def _has_extensions(_modules: int) -> bool:
    loaders = [getattr(getattr(module, "__dict__", {}).get("__spec__"), "loader", None) for module in list(sys.modules.values())]
    native = [loader for loader in loaders if isinstance(loader, importlib.machinery.ExtensionFileLoader)]
    return any(_takes_tensors(loader.path) for loader in native if loader.name.partition(".")[0] not in ("torch", "functorch"))


@functools.cache
def _takes_tensors(path: str) -> bool:
    # The names of a library's dependencies are near its start.
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as memory:
        return memory.find(b"libtorch_python.so", 0, 2**22) >= 0
