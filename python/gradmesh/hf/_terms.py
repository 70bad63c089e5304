"""Gives stock's weight to a term that a loss adds to its mean over the step's labels, such as the balancing loss of a mixture of experts.

A micro-batch counts by its labels, which is right for that mean, but the Trainer adds any other term once for each batch. The loss is
therefore multiplied by the ratio of the two weights. So is the number that it divides by, which leaves the mean as it is. That ratio needs
the labels of all batches in the step, so a trainer reads those only until it knows that there is no such term.
"""

import contextlib
import functools
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import torch

from gradmesh_engine.compat.torch import divides_by, scaling_losses
from gradmesh_engine.interface import Computation, Job, report_difference

from .._adapters.common import takes_steps_together
from ._batches import LabelCounts

# The division by the number of labels is looked for among this many of the last operations of a loss.
_SEARCHED_NODES = 64
_EQUAL_LABELS = "give all samples equally many labels, as packing does"


class AuxiliaryTerms:
    """Offers the loss its number of labels.

    Args:
        count_labels: Returns that of one of the loader's batches. It is None if the Trainer does not count them.
    """

    def __init__(self, job: Job, counts: LabelCounts, count_labels: Callable[[Any], float] | None) -> None:
        self._runner = job.runner
        self._counts = counts
        self._is_watching = takes_steps_together()
        self._can_correct = self._is_watching and not job.is_split and (job.ranks or 1) == 1
        self._count_labels = self._runner.measure_batch = count_labels if self._can_correct else None
        self._has_term = False
        # The labels for each sample in the trials of one step's check of the loss, and in the first micro-batch.
        self._tried_step = 0
        self._tried_densities: set[float] = set()
        self._first_density: float | None = None
        self._warn = functools.cache(lambda text: report_difference(f"the loss adds a term to its mean over the labels, {text}"))

    @contextlib.contextmanager
    def offering(self, computing: Computation, labels: Any) -> Iterator[Any]:
        """Encloses `training_step` for a micro-batch with so many labels, and yields its `num_items_in_batch`."""
        step, measures, batches = computing.step, computing.measures, computing.weights.summed_batches
        number, factor = None if labels is None else labels * batches, 1.0
        if labels is not None and measures and measures[step.batch_index] > 0:
            total, whole = round(sum(measures)), measures[step.batch_index]
            factor = total / (batches * whole)
            number = labels * 0 + total if labels == whole else labels * batches * factor
        kinds: set[str] = set()

        def factor_of(loss: torch.Tensor) -> float:
            if not self._counts.is_used:
                return 1
            kinds.update(_kinds_of_terms(loss, number))
            return factor

        with self._counts.offering(step, labels, number) as offered, scaling_losses(factor_of):
            yield offered
        self._has_term |= kinds == {"mean", "other"}
        if labels is None or not self._counts.is_used or (kinds == {"mean"} and not self._has_term):
            self._runner.measure_batch = None
        elif self._has_term and self._is_watching:
            self._runner.measure_batch = self._count_labels
            self._check(computing)

    def _check(self, computing: Computation) -> None:
        """Warns where the term does not get stock's weight."""
        step, micro_batch = computing.step, computing.micro_batch
        density = step.weight / len(micro_batch.positions)
        if step.is_trial:
            if not self._runner.probes.is_running and len(self._tried_densities) < 2:
                # A check shows what a cut does to the term only if its own halves differ.
                if step.number != self._tried_step:
                    self._tried_step, self._tried_densities = step.number, set()
                self._tried_densities.add(density)
            return
        if self._first_density is None:
            self._first_density = density
        is_cut = len(micro_batch.positions) < computing.weights.batch_size(micro_batch)
        is_unweighted = len(self._runner.latest_batches()) > 1 and not computing.measures
        if density == 0:
            self._warn("which is left out for samples without labels; remove those from the data")
        elif is_cut and len(self._tried_densities) == 1 and density not in self._tried_densities:
            self._warn(f"and the check could not tell whether cut batches change it; use no more trainers than batches, or {_EQUAL_LABELS}")
        elif is_unweighted and self._can_correct:
            self._warn("which had another weight in the step in which it began; compute it from the start, with a factor of 0")
        elif is_unweighted and density != self._first_density:
            self._warn(f"which counts by each batch's labels with --ranks or a split model; omit those, or {_EQUAL_LABELS}")


def _kinds_of_terms(loss: torch.Tensor, number: Any) -> set[str]:
    """Returns "mean" for a term that is divided by the number, and "other" for any other one. A compiled graph hides its division."""
    kinds: set[str] = set()
    nodes: deque[Any] = deque([loss.grad_fn] if loss.grad_fn is not None and isinstance(number, torch.Tensor) else [])
    for _ in range(_SEARCHED_NODES):
        if not nodes:
            return kinds
        node = nodes.popleft()
        if divides_by(node, number):
            kinds.add("mean")
        elif node.next_functions:
            nodes.extend(following for following, _ in node.next_functions if following is not None)
        else:
            kinds.add("other")
    return kinds | {"other"}
