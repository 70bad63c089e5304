"""Chooses and reads the samples of a check: a small batch, and its two halves."""

import dataclasses
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ...data.batches import are_equal, has_sample_rows, slice_batch
from ...data.copies import copy_sample
from ...data.lengths import MIN_TOKENS, Length, Sorting, by_length, width_of
from ...data.rows import SampleAxes, copy_unpadded, find_sample_axes, take_rows
from ..loaders.samples import MicroBatch, Samples

# The search for samples of unequal length reads so many at once, and ends after so many samples or values.
_CHUNK, MAX_SEARCHED, _MAX_VALUES = 32, 256, 2**19
# Only halves whose lengths differ by this factor show that padding has no effect.
MIN_CONTRAST = 1.25

# Lists the micro-batches that the loader may read ahead.
Upcoming = Callable[[], Iterable[MicroBatch]]


class UnreadableError(Exception):
    """The loader refuses samples that its sampler would not have put together, or must not read them more often."""


@dataclasses.dataclass
class TrialBatches:
    """A batch and its halves with their values."""

    values: list[tuple[MicroBatch, Any]]
    # Whether the halves have other random values than the batch.
    is_random: bool = False
    # It is set if they have less padding than the batch, and could be taken out of that instead.
    axes: SampleAxes | None = None


@dataclasses.dataclass
class UnequalSamples:
    """The positions of some short samples and of some of the same batch that are `contrast` times as long."""

    short: list[int]
    long: list[int]
    contrast: float

    def as_sorted(self, epoch: int) -> list[MicroBatch]:
        """Returns a batch and halves in which the samples have other neighbors."""
        mixed = [position for pair in itertools.zip_longest(self.long, self.short) for position in pair if position is not None]
        return [_picked(epoch, positions) for positions in (mixed, self.short, self.long)]

    def as_cut(self, epoch: int) -> list[MicroBatch]:
        return [_picked(epoch, positions) for positions in (self.long + self.short, self.long, self.short)]


def _picked(epoch: int, positions: list[int]) -> MicroBatch:
    return MicroBatch(epoch, range(len(positions)), picks=tuple(positions))


def with_halves(epoch: int, positions: range) -> list[MicroBatch]:
    middle = len(positions) // 2
    return [MicroBatch(epoch, own) for own in (positions, positions[:middle], positions[middle:])]


def read_trials(samples: Samples, chosen: list[MicroBatch], upcoming: Upcoming, axes: SampleAxes | None) -> TrialBatches:
    """Reads a batch and its halves. With `axes`, the halves are rows of the batch. Otherwise they have their own padding."""
    whole, *halves = chosen
    counts = [len(own.positions) for own in chosen]
    rows = [[whole.samples.index(position) for position in half.samples] for half in halves]
    if axes is not None:
        batch = samples.get(whole, upcoming)
        return TrialBatches(list(zip(chosen, [batch, *(take_rows(batch, counts[0], own, axes) for own in rows)], strict=True)))

    batch, variant, *parts = _read_all(samples, [whole, dataclasses.replace(whole, is_variant=True), *halves], upcoming)
    is_random = not are_equal(batch, variant)
    axes = find_sample_axes([batch, *parts], counts)
    if is_random and whole.picks is not None and axes is not None:
        is_random, parts = False, copy_sample(parts)
        for part, own in zip(parts, rows, strict=True):
            copy_unpadded(take_rows(batch, counts[0], own, axes), into=part)
    # A tensor whose first dimension is time may have as many rows as the whole batch by chance.
    elif is_random and whole.picks is None and all(map(has_sample_rows, [batch, *parts], counts)):
        is_random, axes = False, None
        edges = itertools.pairwise([0, counts[1], counts[0]])
        parts = [slice_batch(batch, counts[0], start, stop) for start, stop in edges]
    return TrialBatches(list(zip(chosen, [batch, *parts], strict=True)), is_random, axes)


def _read_all(samples: Samples, wanted: list[MicroBatch], upcoming: Upcoming) -> Iterator[Any]:
    def read(index: int) -> Any:
        try:
            return samples.get(wanted[index], lambda: itertools.chain(wanted[index + 1 :], upcoming()))
        except Exception as error:
            if wanted[index].picks is None:
                raise
            raise UnreadableError(f"the loader failed on samples in another order with {type(error).__name__}") from error

    return map(read, range(len(wanted)))


def find_unequal(
    samples: Samples, epoch: int, batches: Iterable[range], upcoming: Upcoming, size: int, enough: float
) -> UnequalSamples | None:
    """Searches some batches for `size` samples that the loader pads. It takes no longer ones than a contrast of `enough` needs."""
    wanted: list[MicroBatch] = []
    count = values = 0
    for chunk in (chunk for batch in batches for chunk in _chunks_of(batch)):
        if len(chunk) > 1:
            wanted.append(MicroBatch(epoch, chunk, sorting=Sorting()))
        if (count := count + len(chunk)) >= MAX_SEARCHED:
            break
    best = None
    for request, (division, *_) in zip(wanted, _read_all(samples, wanted, upcoming), strict=True):
        if division.counts_calls:
            raise UnreadableError("each call of the collate_fn changes its state")
        if division.lengths:
            found = _choose(request.positions, division.lengths, min(size, len(request.positions)), enough)
            best = found if found.contrast > (1 if best is None else best.contrast) else best
        if (values := values + division.values) >= _MAX_VALUES or (best is not None and best.contrast >= MIN_CONTRAST):
            break
    return best


def _chunks_of(batch: range) -> list[range]:
    count = -(-len(batch) // _CHUNK)
    return [batch[len(batch) * index // count : len(batch) * (index + 1) // count] for index in range(count)]


def _choose(positions: range, lengths: list[Length], size: int, enough: float) -> UnequalSamples:
    # A dataset's `__getitems__` may return another number of samples.
    order = [row for row in by_length(lengths) if row < len(positions)]
    if len(order) < size:
        return UnequalSamples([], [], 1)
    widths, half = [sum(lengths[row]) for row in order], size // 2
    # The very shortest samples may be empty, and no part consists only of those.
    least = min(MIN_TOKENS, widths[-1] / 2)
    ends = [end for end in range(half, len(order) - (size - half) + 1) if widths[end - 1] < widths[-1]] or [half]
    end = next((end for end in ends if widths[end - 1] >= least), ends[-1])
    short, rest = order[end - half : end], order[end:]
    others, candidates = rest[: size - half - 1], rest[size - half - 1 :]
    longest = next((row for row in candidates if sum(lengths[row]) >= enough * widths[end - 1]), rest[-1])
    long = [*others, longest]
    narrow, wide = (width_of([lengths[row] for row in rows]) for rows in (short, short + long))
    return UnequalSamples([positions[row] for row in short[::-1]], [positions[row] for row in long[::-1]], wide / narrow if narrow else 1)
