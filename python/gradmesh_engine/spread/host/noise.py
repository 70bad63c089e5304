"""Gives a call the noise of an earlier one if the script has restored its generators, as GradCache and reversible layers do.

A part's noise follows from the generators' state and from its rows. The call must therefore be divided as the earlier one was.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch

from ..checks.effects import generator_key
from ..checks.rows import Join, Layout
from .trimming import Trim

_MAX_CALLS = 4096


class NoiseLostError(RuntimeError):
    """The script cannot stand in for the trainers of a call that has had batch normalization or trimmed parts."""


class Division(NamedTuple):
    layout: Layout
    # They begin with the script's own rows.
    sizes: Sequence[int]
    joins: list[Join]
    # The hardware of each trainer.
    environments: Sequence[str]
    normalizes: bool = False
    trim: Trim | None = None

    def fits(self, tensors: Sequence[torch.Tensor]) -> bool:
        """Whether a call with these arguments has the same rows."""
        shapes = (tensor.shape[dim : dim + 1] for tensor, dim in zip(tensors, self.layout, strict=True) if dim is not None)
        return len(tensors) == len(self.layout) and all(shape == (sum(self.sizes),) for shape in shapes)


@dataclass
class Precedent:
    """What a call with some state of the generators has to follow."""

    # Whether an earlier call has drawn noise from that state, and how it was divided, unless it was whole.
    exists: bool = False
    division: Division | None = None


class NoiseHistory:
    """The latest calls of a module that have drawn noise."""

    def __init__(self) -> None:
        self._calls: dict[int, Precedent] = {}

    @contextlib.contextmanager
    def following(self, device: torch.device) -> Iterator[Precedent]:
        """Encloses a call. A divided one notes its division in the result."""
        state = generator_key(device)
        precedent = self._calls.get(hash(state)) or Precedent()
        yield precedent
        if not precedent.exists and generator_key(device) != state:
            if len(self._calls) >= _MAX_CALLS:
                del self._calls[next(iter(self._calls))]
            precedent.exists, self._calls[hash(state)] = True, precedent
