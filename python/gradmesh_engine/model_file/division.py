"""Checks that a batch gives the same gradient whether it is computed whole or divided, as it is among trainers and micro-batches."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch
from torch import nn

from ..compat.torch import BatchNorm, Dropout
from ..data.batches import Batch
from ..data.weighting import HALF_TOLERANCE, TOLERANCE, Comparison, Denominator, sampled_gradients, usual_denominators
from ..node.program import generator_states
from .objective import Result


@dataclass
class Verdict:
    """How the parts must be combined. If neither `denominator` nor `is_sum` is set, the weights in use are the best that were found."""

    denominator: Denominator | None = None
    is_sum: bool = False
    # The difference that remains, relative to the whole batch's gradient. It is 0 if rounding explains it.
    error: float = 0
    # Whether the loss is random even in evaluation mode. `is_sum` is then only a suspicion, and `error` is unknown.
    is_random: bool = False


@dataclass
class _Measurement:
    batch: Batch
    loss: float
    denominator: float
    # Elements of the gradient of the mean loss. Without a backward pass, it holds only the loss.
    values: torch.Tensor


class DivisionCheck:
    def __init__(self, model: nn.Module, compute: Callable[[Batch], Result], backward: bool) -> None:
        """`compute` must start from the same state of the module every time, and must not seed the random number generators."""
        self._model, self._compute, self._backward = model, compute, backward
        self._trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        is_half = any(parameter.element_size() < 4 for parameter in model.parameters())
        self._tolerance = HALF_TOLERANCE if is_half else TOLERANCE

    def run(self, whole: Batch, parts: list[Batch], search: bool) -> Verdict:
        """With `search`, other ways to combine the parts are tried if the one in use gives another gradient."""
        # Dropout and batch normalization always depend on the division. The rest stays in training mode if that is deterministic, because
        # some losses have terms only in that mode.
        with _in_evaluation_mode(self._model, (Dropout, BatchNorm)):
            if (first := self._measure_unless_random(parts[0])) is not None:
                return self._compare(whole, first, parts[1:], search)
        with _in_evaluation_mode(self._model, (nn.Module,)):
            if (first := self._measure_unless_random(parts[0])) is not None:
                return self._compare(whole, first, parts[1:], search)
            total, *losses = (self._measure(batch).loss for batch in (whole, *parts))
        return Verdict(is_sum=search and abs(total - sum(losses)) < 0.1 * abs(total), is_random=True)

    def _compare(self, whole: Batch, first: _Measurement, rest: list[Batch], search: bool) -> Verdict:
        wanted, parts = self._measure(whole), [first, *map(self._measure, rest)]
        comparison = Comparison(wanted.values, [part.values for part in parts])
        error = comparison.error_of_mean([part.denominator for part in parts])
        if error <= self._tolerance:
            return Verdict()
        if search:
            if comparison.error_of_sum() <= self._tolerance:
                return Verdict(is_sum=True)
            for candidate in usual_denominators(whole.target):
                weights = [candidate.of(part.batch.count, part.batch.target) for part in parts]
                if comparison.error_of_mean(weights) <= self._tolerance:
                    return Verdict(candidate)
        # The module may have state outside its tensors, or a generator of its own.
        if comparison.error_of(self._measure(whole).values) > self._tolerance:
            return Verdict(is_random=True)
        return Verdict(error=error)

    def _measure_unless_random(self, batch: Batch) -> _Measurement | None:
        before = generator_states()
        measurement = self._measure(batch)
        return measurement if generator_states() == before else None

    def _measure(self, batch: Batch) -> _Measurement:
        with torch.set_grad_enabled(self._backward):
            result = self._compute(batch)
            loss = result.loss_sum / (result.denominator or 1)
        values = loss.detach().reshape(1)
        if loss.requires_grad:
            self._model.zero_grad()
            loss.backward()
            values = sampled_gradients(self._trained)
            self._model.zero_grad()
        return _Measurement(batch, loss.item(), result.denominator, values.double())


@contextlib.contextmanager
def _in_evaluation_mode(model: nn.Module, kinds: tuple[type, ...]) -> Iterator[None]:
    layers: list[nn.Module] = [layer for layer in model.modules() if layer.training and isinstance(layer, kinds)]
    for layer in layers:
        layer.training = False
    try:
        yield
    finally:
        for layer in layers:
            layer.training = True
