"""Lets one of a script's iterators give again what a trial has taken from it. Most iterators cannot be copied or rewound."""

import threading
from collections import deque
from collections.abc import Iterator
from typing import Any

# Other objects with `__next__`, such as files, are more than iterators.
_ITERATOR_MODULES = ("builtins", "itertools", "torch.utils.data.dataloader")


class Replay:
    """Takes the place of an iterator in the script's variables. It stays there only if the trial has used it."""

    def __init__(self, original: Iterator[Any]) -> None:
        self.original = original
        self.is_recording = True
        # What another thread takes meanwhile, such as one that reads ahead, has nothing to do with the trial.
        self._thread = threading.get_ident()
        self._taken: deque[Any] = deque()

    @property
    def has_advanced(self) -> bool:
        return bool(self._taken)

    def rewind(self) -> None:
        self.is_recording = False
        if isinstance(self.original, Replay):
            # Each further trial would otherwise add a layer.
            self.original, self._taken = self.original.after(self._taken)

    def after(self, taken: deque[Any]) -> tuple[Iterator[Any], deque[Any]]:
        """Puts back values, and returns the iterator and all values that precede its own."""
        self._taken.extendleft(reversed(taken))
        return self.original, self._taken

    def __iter__(self) -> Replay:
        return self

    def __next__(self) -> Any:
        if self.is_recording and threading.get_ident() != self._thread:
            return next(self.original)
        if self.is_recording:
            self._taken.append(next(self.original))
            return self._taken[-1]
        return self._taken.popleft() if self._taken else next(self.original)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "original"), name)


class SizedReplay(Replay):
    """The iterator of a DataLoader has a length."""

    def __len__(self) -> int:
        return len(self.original)  # type: ignore[arg-type]


def replay_of(iterator: Iterator[Any]) -> Replay:
    return SizedReplay(iterator) if hasattr(type(iterator), "__len__") else Replay(iterator)


def can_replay(value: Any) -> bool:
    kind = type(value)
    if issubclass(kind, Replay):
        # The same variable can be reached twice, as through a closure.
        return not value.is_recording
    return hasattr(kind, "__next__") and kind.__module__ in _ITERATOR_MODULES
