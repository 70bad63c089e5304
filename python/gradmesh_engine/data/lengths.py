"""Lets a loader sort a batch's samples by length, and collate them in parts that need less padding.

Each part comes from the script's own `collate_fn`. The lengths only choose the parts, so a wrong one costs time and changes no result.
"""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch

from .batches import are_equal
from .call_counts import counts_in
from .copies import copy_sample
from .generators import preserving, set_states, states_of
from .rows import dense_tensors

# Code such as `squeeze()` fails on a single sample, and a convolution fails on a few tokens.
_MIN_SAMPLES = 2
MIN_TOKENS = 16
# A further part must save this many times the fixed cost of its pass.
_MARGIN = 1.25
# A model turns about this many values of a sound or an image into one token.
_FLOATS_PER_TOKEN = 256

# A sample's tokens along each axis that is padded by itself, such as those of a text and of its translation.
Length = tuple[float, ...]


@dataclass(frozen=True)
class Sorting:
    """Asks for a batch in parts. Costs are in tokens.

    Attributes:
        pass_tokens: The fixed cost that a pass adds to its tokens. Without it, the samples are only measured.
        launch_tokens: The least that a pass costs. A GPU computes while Python launches its kernels, so it takes the longer of the two.
    """

    pass_tokens: float | None = None
    launch_tokens: float = 0


@dataclass
class Division:
    """The `lengths` are empty unless the batch has padding. `parts` has the rows of each part, and `values` the size of the batch."""

    parts: list[list[int]]
    values: int
    lengths: list[Length] = field(default_factory=list)
    # Whether the `collate_fn` has a counter, which measuring the samples would advance.
    counts_calls: bool = False


class CollateInParts:
    """Wraps a `collate_fn`. For a `request`, it returns a list of a `Division` and its parts, which a loader can pin and move."""

    # The reader sets this in the process that is about to collate, because a DataLoader passes on only the samples.
    request: ClassVar[Sorting | None] = None

    def __init__(self, collate: Callable[[Any], Any]) -> None:
        self._collate = collate

    def __call__(self, samples: Any) -> Any:
        request, CollateInParts.request = CollateInParts.request, None
        if request is None:
            return self._collate(samples)
        whole = self._collate(copy_sample(samples))
        tensors = dense_tensors(whole)
        division = Division([], sum(tensor.numel() for tensor in tensors))
        if type(samples) is not list:
            return [division, whole]
        if request.pass_tokens is None:
            # The first call has filled any cache.
            counts, is_repeatable = counts_in(self._collate), self._is_repeatable(samples)
            division.counts_calls = counts != counts_in(self._collate)
            if is_repeatable and not division.counts_calls:
                division.lengths = self._measure(samples, tensors)
            return [division]
        if len(samples) >= 2 * _MIN_SAMPLES and max(map(_most_tokens, tensors), default=0) > _MARGIN * (
            request.pass_tokens + request.launch_tokens
        ):
            division.lengths = self._measure(samples, tensors)
        if division.lengths:
            division.parts = sorted_parts(division.lengths, request.pass_tokens, request.launch_tokens)
        if len(division.parts) < 2:
            return [division, whole]
        return [division, *(self._collate([samples[row] for row in rows]) for rows in division.parts)]

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_collate"), name)

    def _is_repeatable(self, samples: list[Any]) -> bool:
        """A function that has a state, or that changes samples which cannot be copied, must not see them twice in each step."""
        with preserving({}):
            first = copy_sample(dense_tensors(self._collate(copy_sample(samples))))
        return are_equal(first, dense_tensors(self._collate(copy_sample(samples))))

    def _measure(self, samples: list[Any], whole: list[torch.Tensor]) -> list[Length]:
        """Collates each sample alone, because the function may also tokenize, truncate or round up."""
        states, shapes = states_of({}), []
        for sample in samples:
            try:
                shapes.append([tensor.shape for tensor in dense_tensors(self._collate([copy_sample(sample)]))])
            except Exception:
                # The function has accepted the whole batch, which is then computed as it is.
                return []
            finally:
                set_states({}, states)
        return _lengths_of(shapes, whole)


def _most_tokens(tensor: torch.Tensor) -> float:
    return tensor.numel() / (_FLOATS_PER_TOKEN if tensor.is_floating_point() else 1)


def _lengths_of(shapes: list[list[torch.Size]], whole: list[torch.Tensor]) -> list[Length]:
    """An axis is padded if the batch is as long there as its longest sample. Tensors with equal lengths, such as a mask, count once."""
    if any(list(map(len, own)) != [tensor.ndim for tensor in whole] for own in shapes):
        return []
    scales: dict[tuple[int, ...], float] = {}
    for tensor, singles in zip(whole, zip(*shapes, strict=True), strict=True):
        for width, sizes in zip(tensor.shape, zip(*singles, strict=True), strict=True):
            if min(sizes) < max(sizes) == width:
                scales[sizes] = min(scales.get(sizes, 1), _most_tokens(tensor) / (len(shapes) * width))
    return list(zip(*([scale * size for size in sizes] for sizes, scale in scales.items()), strict=True))


def width_of(lengths: Sequence[Length]) -> float:
    """Returns the tokens of each of these samples when they are padded together."""
    return float(sum(map(max, zip(*lengths, strict=True))))


def by_length(lengths: list[Length]) -> list[int]:
    return sorted(range(len(lengths)), key=lambda row: sum(lengths[row]))


def sorted_parts(lengths: list[Length], pass_tokens: float, launch_tokens: float = 0) -> list[list[int]]:
    """Returns the rows of each part. The one with the most tokens comes last, because the gradients travel during its backward pass."""

    def widths(rows: list[int]) -> list[float]:
        longest = itertools.accumulate((lengths[row] for row in rows), lambda a, b: tuple(map(max, a, b)))
        return [sum(each) for each in longest]

    def cost(tokens: float) -> float:
        return max(tokens, launch_tokens - pass_tokens)

    def divide(rows: list[int]) -> list[list[int]]:
        count, before, after = len(rows), widths(rows), widths(rows[::-1])[::-1]
        cuts = [cut for cut in range(_MIN_SAMPLES, count - _MIN_SAMPLES + 1) if before[cut - 1] >= MIN_TOKENS]
        savings = {cut: cost(count * after[0]) - cost(cut * before[cut - 1]) - cost((count - cut) * after[cut]) for cut in cuts}
        best = max(savings, key=savings.__getitem__, default=None)
        if best is None or savings[best] <= _MARGIN * pass_tokens + (_MARGIN - 1) * launch_tokens:
            # A function may rely on the sampler's order, as `pack_padded_sequence` does.
            return [sorted(rows)]
        return divide(rows[:best]) + divide(rows[best:])

    return sorted(divide(by_length(lengths)), key=lambda rows: len(rows) * widths(rows)[-1])
