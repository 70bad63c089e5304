"""Decides how the parts of a batch add up to the whole. Model files and scripts measure a few samples, and leave the decision to this."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

# The label that PyTorch's losses ignore by default.
IGNORED = -100
# The relative differences between gradients that rounding can explain, in 32 and in 16 bits.
TOLERANCE, HALF_TOLERANCE = 1e-3, 5e-2
# A check takes this many samples, or fewer for a model with more than `SMALL_MODEL_PARAMETERS`.
SAMPLES, FEW_SAMPLES = 8, 4
SMALL_MODEL_PARAMETERS = 2**24
# About this many elements of a gradient are compared, so that a check needs little memory.
_COMPARED_ELEMENTS = 2**18


def is_index(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and not value.is_floating_point()


def shifted(labels: torch.Tensor, shift: int) -> torch.Tensor:
    """Moves the labels of sequences towards the start, so that each position has the label of a later one."""
    return functional.pad(labels[:, shift:], (0, shift), value=IGNORED) if shift > 0 else labels


def shifts_of(target: torch.Tensor) -> tuple[int, ...]:
    """Returns the shifts that a loss may apply to these labels."""
    return (0, 1) if target.ndim == 2 else (0,)


@dataclass
class Denominator:
    """What a mean loss divides by: the number of samples, or the total weight of the labels that count."""

    by_labels: bool
    shift: int = 0
    # Labels with this value do not count. Negative ones never do.
    ignored: int = IGNORED
    # The weight of each class.
    weights: list[float] | None = None

    def labels(self, target: torch.Tensor) -> torch.Tensor:
        """Returns the labels as the loss compares them with the scores, with -100 for those that do not count."""
        labels = shifted(target.long(), self.shift)
        return labels.masked_fill((labels == self.ignored) | (labels < 0), IGNORED)

    def of(self, count: int, target: Any) -> float:
        """Returns the denominator of a batch of `count` samples."""
        # Mixup may turn the labels of some batches into probabilities.
        if not self.by_labels or not is_index(target):
            return count
        labels = self.labels(target)
        counted = labels[labels != IGNORED]
        return len(counted) if self.weights is None else float(torch.tensor(self.weights)[counted.cpu()].sum())

    def __str__(self) -> str:
        if not self.by_labels:
            return "the samples"
        parts = ["the labels" if self.weights is None else "the class weights of the labels"]
        parts += ["after each first one"] * self.shift + [f"that are not {self.ignored}"] * (self.ignored != IGNORED)
        return " ".join(parts)


def usual_denominators(target: Any) -> list[Denominator]:
    """Lists what losses divide by that do not call PyTorch's cross-entropy."""
    shifts = shifts_of(target) if is_index(target) else ()
    return [Denominator(False), *(Denominator(True, shift, ignored) for ignored in (IGNORED, 0) for shift in shifts)]


class CrossEntropyCalls(TorchFunctionMode):
    """While it is active, it records the labels and options of every mean cross-entropy that any code computes."""

    def __init__(self) -> None:
        super().__init__()
        self._calls: list[tuple[torch.Tensor, int, torch.Tensor | None]] = []

    def __torch_function__(self, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = kwargs or {}
        if function in (functional.cross_entropy, functional.nll_loss) and options.get("reduction") == "mean" and is_index(args[1]):
            self._calls.append((args[1], options["ignore_index"], options["weight"]))
        return function(*args, **options)

    def denominator(self, target: Any) -> Denominator | None:
        """Returns the denominator of the first call that used the labels in `target`."""
        if not is_index(target):
            return None
        for labels, ignored, weights in self._calls:
            used = labels.flatten().to(target.device)
            used = used.masked_fill(used == ignored, IGNORED)
            rules = [Denominator(True, shift, ignored, None if weights is None else weights.tolist()) for shift in shifts_of(target)]
            for rule in rules:
                expected = rule.labels(target)
                # Code either drops the last position of shifted labels, or ignores it.
                if any(torch.equal(used, form.flatten()) for form in ([expected, expected[:, :-1]] if rule.shift else [expected])):
                    return rule
            # Prompt tuning adds positions without labels.
            for rule in rules:
                expected = rule.labels(target)
                if used.numel() > target.numel() and torch.equal(used[used != IGNORED], expected[expected != IGNORED]):
                    return rule
        return None


def sampled_gradients(parameters: Sequence[torch.Tensor]) -> torch.Tensor:
    """Returns evenly spaced elements of the parameters' gradients, as a float64 vector on the host."""
    stride = (sum(parameter.numel() for parameter in parameters) // _COMPARED_ELEMENTS) | 1
    elements = []
    for parameter in parameters:
        if parameter.grad is None:
            elements.append(torch.zeros(math.ceil(parameter.numel() / stride), device=parameters[0].device))
        else:
            elements.append(parameter.grad.to_dense().flatten()[::stride].to(parameters[0].device, torch.float32, copy=True))
    return torch.cat(elements).cpu().double()


@dataclass
class Comparison:
    """The same vector, such as the gradient of the loss, for a batch and for each of its parts."""

    whole: torch.Tensor
    parts: list[torch.Tensor]

    def error_of_mean(self, weights: Sequence[float]) -> float:
        """Returns how far the weighted mean of the parts is from the whole, relative to the whole."""
        # The mean of a part without labels is NaN.
        terms = [part * weight / sum(weights) for part, weight in zip(self.parts, weights, strict=True) if weight > 0]
        return self.error_of(torch.stack(terms).sum(0)) if terms else math.inf

    def error_of_sum(self) -> float:
        return self.error_of(torch.stack(self.parts).sum(0))

    def error_of(self, values: torch.Tensor) -> float:
        return float((values - self.whole).norm() / self.whole.norm().clamp(min=1e-30))
