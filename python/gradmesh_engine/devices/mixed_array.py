"""An array with the positions of a float32 arena, whose ranges take only the memory that their own types need."""

import bisect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch


@dataclass
class _Segment:
    start: int
    stop: int
    # A hole has no type.
    dtype: torch.dtype | None
    # Where it begins in the pool of its type.
    offset: int = 0
    values: torch.Tensor | None = None


class MixedArray:
    """The ranges of each type lie side by side in one of the `pools`, so that a collective needs one call for each type."""

    def __init__(self, pools: dict[torch.dtype, torch.Tensor], segments: list[_Segment]) -> None:
        self.pools = pools
        self._segments = segments
        self._stops = [segment.stop for segment in segments]

    @classmethod
    def of(cls, values: torch.Tensor) -> MixedArray:
        """Wraps an ordinary array."""
        return cls({values.dtype: values}, [_Segment(0, len(values), values.dtype, values=values)])

    @classmethod
    def zeros(cls, ranges: Sequence[tuple[int, torch.dtype | None]], device: torch.device) -> MixedArray:
        """Allocates consecutive ranges, given their lengths and types. One without a type is a hole, which stands for zeros."""
        segments: list[_Segment] = []
        sizes: dict[torch.dtype | None, int] = {}
        start = 0
        for length, dtype in ranges:
            if dtype is not None and segments and segments[-1].dtype == dtype:
                segments[-1].stop += length
            elif length > 0:
                segments.append(_Segment(start, start + length, dtype, sizes.get(dtype, 0)))
            sizes[dtype] = sizes.get(dtype, 0) + length
            start += length
        pools = {dtype: torch.zeros(size, dtype=dtype, device=device) for dtype, size in sizes.items() if dtype is not None}
        for segment in segments:
            if segment.dtype is not None:
                segment.values = pools[segment.dtype].narrow(0, segment.offset, segment.stop - segment.start)
        return cls(pools, segments)

    def fill_hole(self, start: int, values: torch.Tensor) -> None:
        """Gives the hole at a position memory outside the pools."""
        self._segments[bisect.bisect_right(self._stops, start)].values = values

    def view(self, place: slice) -> torch.Tensor | None:
        """Returns a range as one tensor, or None if it has a hole or several types."""
        segment = self._segments[min(bisect.bisect_right(self._stops, place.start), len(self._stops) - 1)]
        if segment.values is None or place.stop > segment.stop:
            return None
        return segment.values[place.start - segment.start : place.stop - segment.start]

    def beside(self, arena: torch.Tensor, place: slice, clears_holes: bool = False) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Returns the parts of an arena's range, each with the same part of this array. `clears_holes` zeroes the rest of that range."""
        pairs = []
        for _, part in self._parts_of(place):
            own = self.view(part)
            if own is not None:
                pairs.append((arena[part], own))
            elif clears_holes:
                arena[part].zero_()
        return pairs

    def pooled(self, place: slice) -> list[torch.Tensor]:
        """Returns what the pools have of a range, as one tensor for each type."""
        starts: dict[torch.dtype, int] = {}
        stops: dict[torch.dtype, int] = {}
        for segment, part in self._parts_of(place):
            if segment.dtype is not None:
                shift = segment.offset - segment.start
                starts.setdefault(segment.dtype, part.start + shift)
                stops[segment.dtype] = part.stop + shift
        return [self.pools[dtype][start : stops[dtype]] for dtype, start in starts.items()]

    def _parts_of(self, place: slice) -> Iterator[tuple[_Segment, slice]]:
        for segment in self._segments[bisect.bisect_right(self._stops, place.start) :]:
            part = slice(max(place.start, segment.start), min(place.stop, segment.stop))
            if part.start >= part.stop:
                return
            yield segment, part
