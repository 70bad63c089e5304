"""Finds the weights with which the parts of a script's batch give the gradient of the whole, or warns that there are none."""

import contextlib
import dataclasses
import itertools
import pickle
import random
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from ..compat.torch import BatchNorm, without_compiling
from ..data.batches import are_equal, has_sample_rows, slice_batch
from ..data.weighting import (
    FEW_SAMPLES,
    HALF_TOLERANCE,
    SAMPLES,
    SMALL_MODEL_PARAMETERS,
    TOLERANCE,
    Comparison,
    CrossEntropyCalls,
    Denominator,
    is_index,
    sampled_gradients,
    usual_denominators,
)
from ..node.protocol import Message
from ..step.noise import ConstantNoise
from .attached import Attached
from .samples import MicroBatch, Samples

# The keys and indices that lead to a tensor in a batch.
_Path = list[str | int]
# GPUs compute convolutions with fewer bits by default, and choose their algorithms by the size of the batch.
_GPU_TOLERANCE = 1e-2
# A loss has smaller rounding errors than its gradient, and it also differs less if the parts are weighted wrongly.
_LOSS_TOLERANCE_FACTOR = 0.05
_USE_RANKS = "pass --ranks N, so that each trainer computes whole batches"


@dataclass
class Weighting:
    """How much a micro-batch counts in its step, unless the script sets `step.weight`."""

    # Whether the loss is a sum over the samples.
    is_sum: bool = False
    # What the mean loss divides by, and where the labels for that are. Without it, labelled tokens or else samples count.
    denominator: Denominator | None = None
    labels: _Path = field(default_factory=list)

    def weight_of(self, batch: Any, count: int, is_causal: bool) -> float:
        if self.denominator is not None:
            return self.denominator.of(count, _value_at(batch, self.labels))
        labels = _token_labels(batch)
        # No token predicts the first one.
        shift = int(is_causal and isinstance(batch, Mapping) and labels is not None and labels.ndim == 2)
        return Denominator(labels is not None, shift).of(count, labels)

    def encode(self) -> Message:
        return dataclasses.asdict(self)

    @classmethod
    def decode(cls, fields: Message) -> "Weighting":
        denominator = fields["denominator"]
        return cls(fields["is_sum"], denominator and Denominator(**denominator), fields["labels"])


@dataclass
class Verdict:
    weighting: Weighting = field(default_factory=Weighting)
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    # It is false if these samples could not show anything, for example because their loss is 0.
    is_conclusive: bool = True


def unchecked(reason: str) -> Verdict:
    """Returns the verdict for a script that cannot be checked."""
    warning = (
        f"it could not be checked whether the loss depends on how a batch is divided, because {reason}; "
        f"unless it is a mean over independent samples, {_USE_RANKS}"
    )
    return Verdict(warnings=[warning])


@dataclass
class Trial:
    """A batch that the script computes for the check, and what came of it."""

    micro_batch: MicroBatch
    batch: Any
    # The batch as it was before the script could change it.
    original: Any
    calls: CrossEntropyCalls = field(default_factory=CrossEntropyCalls)
    loss: float = 0
    # What the script has set as `step.weight`.
    own_weight: float | None = None
    gradients: torch.Tensor | None = None
    # The states in which it has left the generators of Python and NumPy.
    generators: object = None

    @property
    def count(self) -> int:
        return len(self.micro_batch.positions)


class DivisionCheck:
    """Lets the script compute a few samples whole and then in two halves.

    Dropout and other noise are constant meanwhile, and batch normalization uses its running statistics, because those always depend on
    the division.

    Args:
        batch: The samples of the current step.
        own_size: The size of this trainer's micro-batches.
        is_split: Whether the model is split. Only the losses are compared then, as for a large model.
    """

    def __init__(self, attached: Attached, samples: Samples, batch: MicroBatch, own_size: int, is_split: bool) -> None:
        self._attached, self._samples = attached, samples
        is_small = sum(parameter.numel() for parameter in attached.model.parameters()) <= SMALL_MODEL_PARAMETERS
        # Without a backward pass, a trial takes a third of the time and little memory.
        self.runs_backward = is_small and not is_split
        size = SAMPLES if is_small else max(2, min(own_size, FEW_SAMPLES))
        size = min(size, max(2, samples.layout.micro_batch_size or size))
        self._whole = MicroBatch(batch.epoch, batch.positions[:size])
        self._noise = ConstantNoise()
        self._normalizes_batches = False

    def read_trials(self, upcoming: Callable[[], Iterable[MicroBatch]]) -> list[Trial]:
        """Returns the whole batch and its halves, or nothing if the loader cannot give the same samples twice."""
        whole, count = self._whole, len(self._whole.positions)
        ranges = [slice(0, count // 2), slice(count // 2, count)]
        halves = [MicroBatch(whole.epoch, whole.positions[part]) for part in ranges]
        wanted = [whole, dataclasses.replace(whole, is_variant=True), *halves]

        def read(index: int) -> Any:
            return self._samples.get(wanted[index], lambda: itertools.chain(wanted[index + 1 :], upcoming()))

        batch, variant, *parts = map(read, range(len(wanted)))
        # Padding can depend on the batch, so the halves are collated by themselves where that gives the same samples.
        if not are_equal(batch, variant):
            if not has_sample_rows(batch, count):
                return []
            parts = [slice_batch(batch, count, part.start, part.stop) for part in ranges]
        return [_trial_of(micro_batch, values) for micro_batch, values in zip([whole, *halves], [batch, *parts], strict=True)]

    @contextlib.contextmanager
    def observing(self, trial: Trial) -> Iterator[None]:
        """Encloses the script's code for a trial."""
        with contextlib.ExitStack() as stack:

            def use_running_statistics(layer: nn.Module, _inputs: Any) -> None:
                if isinstance(layer, BatchNorm) and layer.training:
                    layer.training, self._normalizes_batches = False, True
                    stack.callback(setattr, layer, "training", True)

            stack.enter_context(register_module_forward_pre_hook(use_running_statistics))
            stack.enter_context(without_compiling())
            if not self.runs_backward:
                stack.enter_context(torch.no_grad())
            stack.enter_context(trial.calls)
            stack.enter_context(self._noise)
            yield
        numpy = sys.modules.get("numpy")
        trial.generators = (random.getstate(), numpy and pickle.dumps(numpy.random.get_state(legacy=False)))
        if self.runs_backward:
            trial.gradients = sampled_gradients([slot.tensor for slot in self._attached.slots])

    def decide(self, trials: list[Trial]) -> Verdict:
        verdict = self._compare(trials[0], trials[1:])
        if self._normalizes_batches:
            verdict.warnings.append(
                "batch normalization sees only the samples that a trainer computes at once, so the result depends on the number of "
                f"trainers and micro-batches; to avoid that, {_USE_RANKS}"
            )
        elif self._noise.has_noise:
            verdict.notes.append("dropout and other noise depend on how a batch is divided; with --ranks they do not")
        return verdict

    def _compare(self, whole: Trial, parts: list[Trial]) -> Verdict:
        comparison, tolerance, subject = self._comparison_of(whole, parts)
        if not comparison.whole.isfinite().all() or not any(values.nan_to_num().any() for values in (comparison.whole, *comparison.parts)):
            return dataclasses.replace(unchecked("it was 0 or not finite for the first samples"), is_conclusive=False)
        errors = []
        for weighting in self._candidates(whole, parts):
            error = comparison.error_of_sum() if weighting.is_sum else comparison.error_of_mean([self._weight(p, weighting) for p in parts])
            if error <= tolerance:
                return Verdict(weighting, _describe(weighting))
            errors.append(error)
        if self._noise.is_random or any(part.generators != whole.generators for part in parts):
            return unchecked("it draws random numbers for each sample")
        warning = (
            f"the result depends on how a batch is divided among trainers and micro-batches: the {subject} of {whole.count} samples "
            f"differs by {100 * errors[0]:.3g} % when they are computed in two parts; if the samples of a batch interact, as with in-batch "
            f"negatives or mixup, {_USE_RANKS}, or use job.all_gather(); if the loss is a mean over something else than samples, "
            "set step.weight to what it divides by"
        )
        return Verdict(warnings=[warning])

    def _comparison_of(self, whole: Trial, parts: list[Trial]) -> tuple[Comparison, float, str]:
        """Returns what to compare, the difference that rounding can explain, and its name."""
        tolerance = _GPU_TOLERANCE if self._attached.is_on_gpu else TOLERANCE
        # Gradients that a loss scaler has multiplied may overflow.
        if whole.gradients is not None and whole.gradients.isfinite().all():
            gradients = [part.gradients for part in parts if part.gradients is not None]
            if not any(values.isinf().any() for values in gradients):
                return Comparison(whole.gradients, gradients), HALF_TOLERANCE if self._noise.has_half else tolerance, "gradient"
        first, *rest = (torch.tensor([trial.loss], dtype=torch.float64, device="cpu") for trial in (whole, *parts))
        return Comparison(first, rest), HALF_TOLERANCE / 2 if self._noise.has_half else tolerance * _LOSS_TOLERANCE_FACTOR, "loss"

    def _candidates(self, whole: Trial, parts: list[Trial]) -> Iterator[Weighting]:
        """Lists the weightings to try, the most plausible first. A few samples may fit several."""
        if any(part.own_weight is not None for part in parts):
            yield from (Weighting(), Weighting(is_sum=True))
            return
        labels = list(_index_tensors(whole.original, []))
        for path, target in labels:
            observed = whole.calls.denominator(target)
            if observed is not None:
                yield Weighting(denominator=observed, labels=path)
                break
        yield from (Weighting(), Weighting(is_sum=True), Weighting(denominator=Denominator(False)))
        for path, target in labels:
            yield from (Weighting(denominator=usual, labels=path) for usual in usual_denominators(target) if usual.by_labels)

    def _weight(self, trial: Trial, weighting: Weighting) -> float:
        if trial.own_weight is not None:
            return trial.own_weight
        return weighting.weight_of(trial.original, trial.count, self._attached.is_causal)


def _trial_of(micro_batch: MicroBatch, batch: Any) -> Trial:
    count = len(micro_batch.positions)
    return Trial(micro_batch, batch, slice_batch(batch, count, 0, count))


def _describe(weighting: Weighting) -> list[str]:
    if weighting.is_sum:
        return ["the loss is a sum over the batch, so its parts are added"]
    return [] if weighting.denominator is None else [f"the loss is a mean over {weighting.denominator}, which weight its parts"]


def _token_labels(batch: Any) -> torch.Tensor | None:
    """Returns the labels if the batch has a sequence or a grid of them for each sample."""
    labels = None
    if isinstance(batch, Mapping):
        labels = batch.get("labels")
    elif isinstance(batch, Sequence) and len(batch) == 2:
        labels = batch[1]
    return labels if isinstance(labels, torch.Tensor) and is_index(labels) and labels.ndim >= 2 else None


def _index_tensors(value: Any, path: _Path) -> Iterator[tuple[_Path, torch.Tensor]]:
    """Yields the tensors of integers in a batch, from the last one on, because labels usually follow the inputs."""
    if is_index(value) and value.ndim > 0:
        yield path, value
    elif isinstance(value, Mapping):
        # A language model's inputs may equal its labels in these samples.
        keys = sorted((key for key in value if isinstance(key, str)), key=lambda key: "label" not in key and "target" not in key)
        for key in keys:
            yield from _index_tensors(value[key], [*path, key])
    elif isinstance(value, list | tuple):
        for index in reversed(range(len(value))):
            yield from _index_tensors(value[index], [*path, index])


def _value_at(batch: Any, path: _Path) -> Any:
    for key in path:
        batch = batch[key]
    return batch
