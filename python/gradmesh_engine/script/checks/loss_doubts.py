"""Notices the later batches for which the first check of a loss proves nothing, so that it can be repeated there."""

import dataclasses
import itertools
import math
from collections import Counter
from collections.abc import Callable, Sequence

import torch

from ...data.weighting import Weighting
from ...introspection import graph_nodes
from ...step.loss_check import LossCheck
from .term_weights import Term, TermWeights

# The graph of the loss is looked at in this many first steps, at the start of each epoch, and then at this interval.
_FIRST_STEPS, _INTERVAL = 4, 17
# In a run of this many steps, all repetitions together take well under a hundredth of the time.
_LONG_RUN = 4096
# A model whose graph depends on its data would otherwise be checked again and again.
_MAX_GRAPHS = 4
# The loss is checked again when a term's weight has grown by this factor, but only so often.
_GROWTH, _MAX_GROWTHS = 16, 8
# Counting more labels than this in every micro-batch would slow the job down.
_MAX_WATCHED_LABELS = 2**17
# The search for samples that tell two weightings apart reads at most this many parts of a step.
MAX_PARTS = 32


def rivals_of(check: LossCheck, is_causal: bool) -> list[Weighting]:
    """Returns the further weightings that fit, each scaled to give the check's samples the same weight as the first one.

    They all agree on a batch unless it can tell them apart. A trainer may therefore change to one of them without telling the others.
    """
    if not check.fitting or check.fitting[0].is_sum or check.fitting[0].follows_calls:
        return []
    chosen, *others = check.fitting
    whole, *parts = check.trials

    def total(weighting: Weighting) -> float:
        return sum(weighting.weight_of(part.batch, part.count, is_causal) for part in parts)

    def is_plausible(other: Weighting) -> bool:
        if other.is_sum or other.follows_calls or total(other) == 0:
            return False
        if not other.labels:
            return other.denominator is not None or not chosen.is_observed
        values = other.values_in(whole.batch)
        if other.sums_values and len(values.unique()) > 2:
            return False
        return not chosen.is_observed or (other.labels != chosen.labels and values.numel() <= _MAX_WATCHED_LABELS)

    return [dataclasses.replace(other, scale=total(chosen) / total(other)) for other in others if is_plausible(other)]


def telling_samples(positions: range, near: int, size: int, weights_of: Callable[[range], Sequence[float]], gap: float) -> range | None:
    """Returns up to `size` samples whose halves some weightings put in proportions that differ by more than `gap`."""
    for half in dict.fromkeys([max(1, size // 2), 1]):
        first = max(0, min(near - positions.start - half, len(positions) - MAX_PARTS * half))
        starts = [*range(first, len(positions) - half + 1, half)[:MAX_PARTS]]
        parts = [(start, weights_of(positions[start : start + half])) for start in starts]
        spreads = {}
        for (start, left), (_, right) in itertools.pairwise(parts):
            shares = [a / (a + b) for a, b in zip(left, right, strict=True) if a + b > 0]
            spreads[start] = max(shares, default=0) - min(shares, default=0)
        best = max(spreads, key=spreads.__getitem__, default=None)
        if best is not None and spreads[best] > gap:
            return positions[best : best + 2 * half]
    return None


def is_repetition_due(step: int) -> bool:
    """A loss may couple its samples only once the weights have moved, so its check may repeat after 1, 2, 4, 8 and so on steps."""
    return step.bit_count() == 1


def is_worth_repeating(step: int, total: int) -> bool:
    """Whether the check does repeat after one of those steps, beyond the first that moves the weights. A longer run can afford more."""
    is_final = 2 * step >= total and not is_last_check_due(total - 2, total)
    return is_final or step in (8, 64, 256) or total >= _LONG_RUN


def is_last_check_due(step: int, total: int) -> bool:
    """Most of a run may follow the last of those repetitions. Its very last step may be too short to be cut."""
    return step == total - 2 and step >= _INTERVAL


def may_have_checked(step: int, index: int) -> bool:
    """Whether a step is one of those in which `LossGraphs` or a repetition usually leads to a check. It is the same on all trainers."""
    return is_repetition_due(step) or step < _FIRST_STEPS + 2 or index in (0, 2) or step % _INTERVAL == 2


class LossGraphs:
    """Notices a loss that is computed in another way than the one that was checked, as when a term or its weight starts later."""

    def __init__(self) -> None:
        self._known: set[frozenset[tuple[str, int]]] = set()
        self._looks = 0
        self._last_step = -1
        # The steps that will probably have such a loss again.
        self.due: set[int] = set()
        # The weight with which each term has been checked, or is about to be.
        self._weights: dict[Term, float] = {}
        self._growths = 0
        self._watched: TermWeights | None = None
        # Whether a term has had only a weight of 0. The weights are then measured in every step.
        self.has_dormant_term = False

    def watch_terms(self) -> TermWeights | None:
        """Returns the watcher for a micro-batch, unless this step has one already."""
        if self._watched is not None or self._growths >= _MAX_GROWTHS:
            return None
        self._watched = TermWeights()
        return self._watched

    def read_terms(self, step: int, phases: int, is_checked: bool) -> None:
        """Runs after each step. `is_checked` says whether it has had a check."""
        watched, self._watched = self._watched, None
        if watched is None:
            return
        weights = watched.read()
        has_grown = self.have_grown(weights)
        if has_grown and not is_checked:
            self._growths += 1
            self.due.add(step + math.lcm(2, phases))
        for term, weight in weights.items():
            known = self._weights.setdefault(term, weight)
            self._weights[term] = max(known, weight) if has_grown or is_checked else known
        self.has_dormant_term = any(self._weights[term] == 0 for term in weights)

    def have_grown(self, weights: dict[Term, float]) -> bool:
        return any(weight > _GROWTH * self._weights.get(term, weight) for term, weight in weights.items())

    def wants(self, step: int, index: int) -> bool:
        is_time = self._looks < _FIRST_STEPS or index == 0 or step % _INTERVAL == 0
        return is_time and step != self._last_step and len(self._known) < _MAX_GRAPHS

    def add(self, step: int, phases: int, losses: Sequence[torch.Tensor]) -> None:
        self._looks, self._last_step = self._looks + 1, step
        graph = frozenset(Counter(type(node).__name__ for node in graph_nodes(losses)).items())
        if self._known and graph not in self._known:
            # Two optimizers may also take turns by the step's number.
            self.due.add(step + math.lcm(2, phases))
        self._known.add(graph)
