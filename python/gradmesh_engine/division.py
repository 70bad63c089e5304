"""Checks that a batch gives the same gradient whether it is computed whole or divided, as it is among trainers and micro-batches."""

import contextlib
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.dropout import _DropoutNd

from .batches import IGNORED, Batch, is_index
from .findings import Denominator
from .labels import shifts_of
from .objective import Result
from .program import generator_states

# The relative differences that rounding can explain, with 32-bit and with 16-bit parameters.
_TOLERANCE, _HALF_TOLERANCE = 1e-3, 5e-2
# About this many elements of a gradient are compared, so that the check needs little memory.
_COMPARED_ELEMENTS = 2**20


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
        self._stride = (sum(parameter.numel() for parameter in self._trained) // _COMPARED_ELEMENTS) | 1
        is_half = any(parameter.element_size() < 4 for parameter in model.parameters())
        self._tolerance = _HALF_TOLERANCE if is_half else _TOLERANCE

    def run(self, whole: Batch, parts: list[Batch], search: bool) -> Verdict:
        """With `search`, other ways to combine the parts are tried if the one in use gives another gradient."""
        # Dropout and batch normalization always depend on the division. The rest stays in training mode if that is deterministic, because
        # some losses have terms only in that mode.
        with _in_evaluation_mode(self._model, (_DropoutNd, _BatchNorm)):
            if (first := self._measure_unless_random(parts[0])) is not None:
                return self._compare(whole, first, parts[1:], search)
        with _in_evaluation_mode(self._model, (nn.Module,)):
            if (first := self._measure_unless_random(parts[0])) is not None:
                return self._compare(whole, first, parts[1:], search)
            total, *losses = (self._measure(batch).loss for batch in (whole, *parts))
        return Verdict(is_sum=search and abs(total - sum(losses)) < 0.1 * abs(total), is_random=True)

    def _compare(self, whole: Batch, first: _Measurement, rest: list[Batch], search: bool) -> Verdict:
        wanted, parts = self._measure(whole), [first, *map(self._measure, rest)]

        def error_with(weights: list[float], total: float | None = None) -> float:
            divisor = sum(weights) if total is None else total
            # The mean of a part without labels is NaN.
            terms = [part.values * weight / divisor for part, weight in zip(parts, weights, strict=True) if weight > 0]
            return _distance(sum(terms), wanted.values) if terms else math.inf

        error = error_with([part.denominator for part in parts])
        if error <= self._tolerance:
            return Verdict()
        if search:
            if error_with([1] * len(parts), 1) <= self._tolerance:
                return Verdict(is_sum=True)
            for candidate in _candidates(whole):
                if error_with([candidate.of(part.batch.count, part.batch.target) for part in parts]) <= self._tolerance:
                    return Verdict(candidate)
        # The module may have state outside its tensors, or a generator of its own.
        if _distance(self._measure(whole).values, wanted.values) > self._tolerance:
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
            gradients = (torch.zeros_like(p) if p.grad is None else p.grad.to_dense() for p in self._trained)
            values = torch.cat([gradient.flatten()[:: self._stride].clone() for gradient in gradients])
            self._model.zero_grad()
        return _Measurement(batch, loss.item(), result.denominator, values.double())


def _candidates(batch: Batch) -> list[Denominator]:
    """Lists the usual denominators of losses that do not call PyTorch's cross-entropy."""
    shifts = shifts_of(batch.target) if is_index(batch.target) else ()
    return [Denominator(False), *(Denominator(True, shift, ignored) for ignored in (IGNORED, 0) for shift in shifts)]


def _distance(found: torch.Tensor, wanted: torch.Tensor) -> float:
    return float((found - wanted).norm() / wanted.norm().clamp(min=1e-30))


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
