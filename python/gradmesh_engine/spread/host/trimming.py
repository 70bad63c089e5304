"""Sorts a call's rows by length, and gives each device a run of them with about its share of the tokens."""

import bisect
import itertools
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from ...data.lengths import MIN_TOKENS, Sorting
from ..checks.padding import MARGIN, Padding
from ..checks.rows import Layout

# Widths are multiples of this, so that the same shapes return.
_STEP = 8
# Parts of new shapes are traced, so trimming must save this share of the time, beside the fixed cost of a pass.
_MIN_SAVING = 0.1


@dataclass
class Trim:
    padding: Padding
    # The length of each row in the script's order, and the rows from the longest to the shortest.
    lengths: list[int]
    order: list[int]
    # The rows and the positions of each part, and the positions of the whole.
    sizes: list[int]
    widths: list[int]
    width: int

    def rows(self) -> list[list[int]]:
        return [self.order[start:stop] for start, stop in itertools.pairwise(itertools.accumulate(self.sizes, initial=0))]

    def cut(self, tensors: Sequence[torch.Tensor], layout: Layout) -> list[list[torch.Tensor]]:
        return [self.padding.take(tensors, layout, rows, width) for rows, width in zip(self.rows(), self.widths, strict=True)]

    def unsort(self, joined: torch.Tensor, dim: int) -> torch.Tensor:
        """Gives the script's order to rows that have been joined in that of the parts."""
        places = torch.tensor(sorted(range(len(self.order)), key=self.order.__getitem__), device=joined.device)
        rows = joined.unflatten(dim, (len(places), -1)).index_select(dim, places).flatten(dim, dim + 1)
        return rows if rows.stride() == joined.stride() else torch.empty_like(joined).copy_(rows)

    def fits(self, tensors: Sequence[torch.Tensor]) -> bool:
        return self.padding.width_of(tensors) == self.width and self.padding.lengths_of(tensors) == self.lengths


def plan_trim(padding: Padding, tensors: Sequence[torch.Tensor], sizes: Sequence[int], costs: Sorting) -> Trim | None:
    """Returns None unless it pays. `sizes` are the rows that the devices would have otherwise."""
    width = padding.width_of(tensors)
    if width is None or 0 in sizes:
        return None
    lengths = padding.lengths_of(tensors)
    order = sorted(range(len(lengths)), key=lambda row: -lengths[row])
    needed = [min(width, max(MIN_TOKENS, -(-(lengths[row] + MARGIN) // _STEP) * _STEP)) for row in order]
    # Code such as `squeeze()` treats a single row differently.
    least = min(2, *sizes)

    def counts_for(tokens: int) -> list[int]:
        """Each device in turn takes as many rows as it can with so many tokens for each row that it would have had."""
        counts: list[int] = []
        for index, size in enumerate(sizes):
            first = sum(counts)
            counts.append(min(max(least, tokens * size // needed[first]), len(order) - first - least * (len(sizes) - index - 1)))
        return counts

    tokens = bisect.bisect_left(range(width), True, key=lambda tokens: sum(counts_for(tokens)) == len(order))
    counts = counts_for(tokens)
    widths = [needed[first] for first in itertools.accumulate(counts[:-1], initial=0)]
    before, after = (max(max(sizes) * each, costs.launch_tokens) for each in (width, tokens))
    pays = before - after > _MIN_SAVING * before + (costs.pass_tokens or 0)
    return Trim(padding, lengths, order, counts, widths, width) if pays and sum(counts) == len(order) else None
