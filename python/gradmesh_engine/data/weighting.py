"""The ways in which the losses of a batch's parts can add up to that of the whole. step/loss_check.py finds the one that fits."""

import functools
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

# The label that PyTorch's losses ignore by default.
IGNORED = -100
# The keys and indices that lead to a tensor in a batch.
_Path = list[str | int]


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
        labels = shifted(target.long(), self.shift)
        counted = labels >= 0 if self.ignored < 0 else (labels >= 0) & (labels != self.ignored)
        return int(counted.sum()) if self.weights is None else float(torch.tensor(self.weights)[labels[counted].cpu()].sum())

    def __str__(self) -> str:
        if not self.by_labels:
            return "the samples"
        parts = ["the labels" if self.weights is None else "the class weights of the labels"]
        parts += ["after each first one"] * self.shift + [f"that are not {self.ignored}"] * (self.ignored != IGNORED)
        return " ".join(parts)


@dataclass
class Weighting:
    """How much a micro-batch counts in its step, unless the user's code states that."""

    # Whether the loss is a sum over the samples.
    is_sum: bool = False
    # What the mean loss divides by, and where the labels for that are. Without it, labelled tokens or else samples count.
    denominator: Denominator | None = None
    labels: _Path = field(default_factory=list)
    # Whether it divides by the sum of the values there instead, which are a mask, weights or lengths.
    sums_values: bool = False
    # Whether a call of PyTorch's cross-entropy has shown the denominator.
    is_observed: bool = False
    # Whether each micro-batch's own call has to show it, because the labels are not a tensor of the batch.
    follows_calls: bool = False
    # It puts the weights into the unit of another weighting, which other trainers may still use.
    scale: float = 1

    def values_in(self, batch: Any) -> Any:
        return functools.reduce(operator.getitem, self.labels, batch)

    def applies_to(self, batch: Any) -> bool:
        """A smaller batch lacks the values if they are in a list with an item for each sample."""
        try:
            self.values_in(batch)
        except LookupError:
            return False
        return True

    def weight_of(self, batch: Any, count: int, is_causal: bool = False) -> float:
        if self.sums_values:
            return self.scale * float(self.values_in(batch).sum(dtype=torch.float32))
        if self.denominator is not None:
            return self.scale * self.denominator.of(count, self.values_in(batch))
        labels = _token_labels(batch)
        # No token predicts the first one.
        shift = int(is_causal and isinstance(batch, Mapping) and labels is not None and labels.ndim == 2)
        return self.scale * Denominator(labels is not None, shift).of(count, labels)

    def counts_samples(self, batch: Any) -> bool:
        """Whether each sample counts as one, also in the other parts of this batch, which may have ignored labels."""
        if self.sums_values or self.scale != 1:
            return False
        if self.denominator is None:
            return _token_labels(batch) is None
        return not self.denominator.by_labels

    @classmethod
    def decode(cls, fields: dict[str, Any]) -> Weighting:
        denominator = fields["denominator"]
        decoded: dict[str, Any] = {**fields, "denominator": denominator and Denominator(**denominator)}
        return cls(**decoded)


class CrossEntropyCalls(TorchFunctionMode):
    """While it is active, it records the labels and options of every mean cross-entropy that any code computes.

    Args:
        on_first: Gets what the first call divides by.
    """

    def __init__(self, on_first: Callable[[float], None] | None = None) -> None:
        super().__init__()
        self._on_first = on_first
        self._calls: list[tuple[torch.Tensor, int, torch.Tensor | None]] = []

    def __torch_function__(self, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = kwargs or {}
        if function in (functional.cross_entropy, functional.nll_loss) and options.get("reduction") == "mean" and is_index(args[1]):
            self._calls.append((args[1], options["ignore_index"], options["weight"]))
            if self._on_first is not None and len(self._calls) == 1:
                self._on_first(self.first_total())
        return function(*args, **options)

    def first_total(self) -> float:
        """Returns what the first call has divided by, or 0 if there was none."""
        if not self._calls:
            return 0
        labels, ignored, weights = self._calls[0]
        counted = labels[labels != ignored].long()
        return len(counted) if weights is None else float(weights[counted].sum(dtype=torch.float32))

    @property
    def is_uneven(self) -> bool:
        """Whether the first call has had class weights or ignored labels."""
        return any(weights is not None or bool((labels == ignored).any()) for labels, ignored, weights in self._calls[:1])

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


def plausible_weightings(batch: Any, calls: CrossEntropyCalls) -> Iterator[Weighting]:
    """Lists the weightings to try, the most plausible first. A few samples may fit several."""
    labels = [(path, tensor) for path, tensor in tensors_with_paths(batch, []) if is_index(tensor)]
    for path, target in labels:
        observed = calls.denominator(target)
        if observed is not None:
            yield Weighting(denominator=observed, labels=path, is_observed=True)
            break
    yield from (Weighting(), Weighting(is_sum=True), Weighting(denominator=Denominator(by_labels=False)))
    # These are for losses that do not call PyTorch's cross-entropy.
    for path, target in labels:
        for ignored in (IGNORED, 0):
            for shift in shifts_of(target):
                yield Weighting(denominator=Denominator(True, shift, ignored), labels=path)


def summing_weightings(batch: Any) -> Iterator[Weighting]:
    """Lists further weightings to try for a script: by a mask of floats, or by a weight or a length for each sample."""
    for path, values in tensors_with_paths(batch, []):
        if values.layout != torch.strided or values.is_complex():
            continue
        is_mask = values.is_floating_point() and bool(((values == 0) | (values == 1)).all())
        if is_mask or (values.numel() == len(values) and bool((values > 0).all())):
            yield Weighting(labels=path, sums_values=True)


def _token_labels(batch: Any) -> torch.Tensor | None:
    """Returns the labels if the batch has a sequence or a grid of them for each sample."""
    labels = None
    if isinstance(batch, Mapping):
        labels = batch.get("labels")
    elif isinstance(batch, Sequence) and len(batch) == 2:
        labels = batch[1]
    return labels if isinstance(labels, torch.Tensor) and is_index(labels) and labels.ndim >= 2 else None


def tensors_with_paths(value: Any, path: _Path) -> Iterator[tuple[_Path, torch.Tensor]]:
    """Yields the tensors in a batch, from the last one on, because labels usually follow the inputs."""
    if isinstance(value, torch.Tensor) and value.ndim > 0:
        yield path, value
    elif isinstance(value, Mapping):
        # A language model's inputs may equal its labels in these samples.
        keys = sorted((key for key in value if isinstance(key, str)), key=lambda key: "label" not in key and "target" not in key)
        for key in keys:
            yield from tensors_with_paths(value[key], [*path, key])
    elif isinstance(value, list | tuple):
        for index in reversed(range(len(value))):
            yield from tensors_with_paths(value[index], [*path, index])
