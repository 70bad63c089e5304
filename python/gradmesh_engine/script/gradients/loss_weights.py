"""Decides how much each of a script's micro-batches counts, so that a step has the gradient that the script would compute alone."""

import math
from collections.abc import Callable
from typing import Any

from ...data.weighting import Weighting
from ...step.step_sum import Totals
from ..loaders.samples import MicroBatch, StepLayout


class LossWeights:
    """The weights of one step. The step's gradient is the weighted sum of all micro-batches' gradients, divided by the total weight.

    Args:
        weighting: What the check has found out about the loss.
        batches: The positions of the loader's batches that make up the step.
        is_causal: Whether the model predicts each token from those before it.
    """

    def __init__(self, weighting: Weighting, layout: StepLayout, batches: list[range], is_causal: bool) -> None:
        self._weighting = weighting
        self._layout = layout
        self._batches = batches
        self._is_causal = is_causal

    @property
    def summed_batches(self) -> int:
        """The factor by which the step's loss and gradient exceed the mean of its batches'."""
        return math.ceil(len(self._batches) / (self._layout.ranks or 1)) if self._layout.sums_batches else 1

    def batch_index(self, micro_batch: MicroBatch) -> int:
        """Returns which of the step's batches a micro-batch belongs to."""
        return next(index for index, batch in enumerate(self._batches) if micro_batch.positions.start in batch)

    def batch_size(self, micro_batch: MicroBatch) -> int:
        """Returns the size of the batch that a micro-batch belongs to."""
        return len(self._batches[self.batch_index(micro_batch)])

    def default_weight(self, micro_batch: MicroBatch, values: Any) -> float:
        """Returns what `step.weight` is unless the script sets it."""
        # DistributedDataParallel gives all ranks the same weight.
        if micro_batch.rank is not None:
            return 1
        denominator = self._weighting.weight_of(values, len(micro_batch.positions), self._is_causal)
        # The batches of a step count equally, whatever their sizes.
        batch = self._batches[self.batch_index(micro_batch)]
        return len(self._batches[0]) / len(batch) * denominator

    def weight_among_equals(self, micro_batch: MicroBatch, values: Any, default: float, read_whole: Callable[[], Any]) -> float:
        """Turns the `default_weight` into one with which the step's batches count equally, whatever their numbers of labels."""
        size, batch = len(micro_batch.positions), self._batches[self.batch_index(micro_batch)]
        if len(self._batches) == 1 or micro_batch.rank is not None or default == 0:
            return default
        if size == len(batch):
            return len(self._batches[0])
        # Counting the labels again would wait for the device.
        own = default * len(batch) / len(self._batches[0])
        is_per_sample = self._weighting.counts_samples(values)
        whole = len(batch) if is_per_sample else self._weighting.weight_of(read_whole(), len(batch), self._is_causal)
        return len(self._batches[0]) * own / max(own, whole)

    def gradient_weight(self, micro_batch: MicroBatch, step_weight: float) -> float:
        """Returns the factor for a micro-batch's loss and gradients, given its `step.weight`."""
        if micro_batch.is_filler or step_weight == 0:
            return 0
        return self._samples_per_sum() if self._weighting.is_sum else step_weight

    def kept_factor(self, micro_batch: MicroBatch) -> float:
        """Returns the multiple of a gradient that the micro-batches must each add, so that the step's gradient has it once."""
        totals = Totals(weight=1)
        self.correct_totals(totals, len(micro_batch.positions))
        return totals.weight / (self._samples_per_sum() if self._weighting.is_sum else 1)

    def cancels_out(self, weight: float, samples: int) -> bool:
        """Whether the gradient of a step's only micro-batch, with this weight and so many samples, is already that of the step."""
        total = samples if self._weighting.is_sum else weight
        return weight > 0 and weight == total and self._accumulated_fraction() * self.summed_batches == 1

    def correct_totals(self, totals: Totals, samples: int) -> None:
        """Turns the sum of the weights of a replica's `samples` into their share of the step's total weight."""
        if self._weighting.is_sum:
            totals.weight = samples
        totals.weight /= self._accumulated_fraction() * self.summed_batches
        totals.loss_sum /= self._accumulated_fraction()

    def _samples_per_sum(self) -> float:
        """Returns how many samples a summed loss covers when the script runs alone. The step's gradient is the mean of such sums."""
        return sum(map(len, self._batches)) / len(self._batches)

    def _accumulated_fraction(self) -> float:
        """Some frameworks divide an epoch's last step by the full number of accumulated batches, although it has fewer."""
        layout = self._layout
        if not layout.shrinks_short_step:
            return 1
        return math.ceil(len(self._batches) / (layout.ranks or 1)) / layout.accumulation
