"""What a part writes to its module. If every part writes what the whole call would, the script keeps the writes of its own."""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch

from ...compat.torch_calls import copy_all, is_ordinary, unobserved
from ..copies.snapshot import Edit, Snapshot, is_plain_value, refuse_change
from ..copies.wire import memory_of

_MAX_VALUES = 2**22
BUFFER = "a parameter, a buffer or an argument in place"


@dataclass
class Changes:
    """They have been undone. Writes that leave equal values do not count."""

    # Whether it has written anything at all.
    has_written: bool = False
    edits: list[Edit] = field(default_factory=list)
    # It is the same for two parts that have the same effect. A whole number is described by its step, so that counting needs one trial.
    description: list[tuple[str, Any]] = field(default_factory=list)
    # The new tensors among the attributes, and the buffers that it has changed in place, with their new values.
    tensors: list[torch.Tensor] = field(default_factory=list)
    buffers: list[tuple[torch.Tensor, torch.Tensor]] = field(default_factory=list)

    def take_edits(self, state: Snapshot) -> None:
        """Raises `Doubt` for a change that cannot be compared."""
        self.has_written = True
        for edit in state.edits():
            found = [(path, own) for path, old, new in edit.differences() if (own := self._describe(path, old, new)) is not None]
            self.description += found
            self.edits += [edit] if found else []

    def commit(self, state: Snapshot) -> None:
        state.apply(self.edits)
        if self.buffers:
            copy_all([buffer for buffer, _ in self.buffers], [values for _, values in self.buffers])

    def first_path(self) -> str:
        return self.description[0][0] if self.description else BUFFER

    def _describe(self, path: str, old: Any, new: Any) -> Any:
        """Returns None if the values are equal."""
        if type(old) is type(new) is int:
            return new - old or None
        tensors: list[torch.Tensor] = []
        before, after = list(_words_of(old, [])), list(_words_of(new, tensors))
        if None in after:
            refuse_change(path)
        self.tensors += tensors
        if before == after:
            return None
        is_appended = type(old) is type(new) is list and after[1 : len(before)] == before[1:]
        return after[len(before) :] if is_appended else after


def _words_of(value: Any, tensors: list[torch.Tensor]) -> Iterator[str | None]:
    """Yields None for something that has no description."""
    if is_plain_value(value):
        yield repr(value)
    elif type(value) in (tuple, list, dict):
        yield f"{type(value).__name__} of {len(value)}"
        for item in value.items() if type(value) is dict else value:
            yield from _words_of(item, tensors)
    elif type(value) is torch.Tensor and is_ordinary(value) and not value.requires_grad and value.numel() <= _MAX_VALUES:
        tensors.append(value)
        with unobserved():
            values = value.resolve_conj().resolve_neg().contiguous().cpu()
        yield f"{value.dtype} {list(value.shape)} {hashlib.sha256(memory_of(values)).hexdigest()}"
    else:
        yield None
