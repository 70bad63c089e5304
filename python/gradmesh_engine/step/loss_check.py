"""Checks that a batch gives the same gradient whether it is computed whole or divided, as it is among trainers and micro-batches.

script/checks/loss_trials.py and model_file/loss_trials.py supply the batches, and tell the user what the verdict means.
"""

import contextlib
import enum
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import nn

from ..compat.torch import without_compiling
from ..data.batches import slice_batch
from ..data.weighting import CrossEntropyCalls, Weighting, plausible_weightings
from ..model.modes import using_running_statistics
from ..node.program import python_generator_states, seed_generators
from .differences import bias_scales, norm_of, rounding_explains
from .noise import ConstantNoise

# A check takes this many samples, or fewer for a model with more than `SMALL_MODEL_PARAMETERS`.
SAMPLES, FEW_SAMPLES = 8, 4
SMALL_MODEL_PARAMETERS = 2**24
# Each gradient is folded into this many sums, so that a check needs little memory. It is a prime, so rows do not cancel each other.
_SUMS = 1021
# A weighting is ruled out if its error is this many times that of the best one, even if rounding could explain it.
_WORSE_FACTOR = 3
# GPUs compute convolutions with fewer bits by default, and choose their algorithms by the size of the batch. A loss has smaller rounding
# errors than its gradient, and it also differs less if the parts are weighted wrongly.
_TOLERANCES = {
    "gradient": {"cpu": 1e-3, "gpu": 1e-2, "16 bits": 5e-2},
    "loss": {"cpu": 5e-5, "gpu": 5e-4, "16 bits": 2.5e-2},
}
# Rounding that was measured counts twice, up to this relative difference. Beyond it, no coupling of samples would show.
_MAX_ROUNDING = 0.5
# In a later check, a tensor may differ by this many times what rounding has explained before.
_REMEMBERED_FACTOR = 4


def tolerance_of(subject: str, is_on_gpu: bool, has_half: bool) -> float:
    """Returns the relative difference of a "gradient" or a "loss" that rounding can explain."""
    device = "gpu" if is_on_gpu else "cpu"
    return _TOLERANCES[subject]["16 bits" if has_half else device]


def is_small(model: nn.Module) -> bool:
    return sum(parameter.numel() for parameter in model.parameters()) <= SMALL_MODEL_PARAMETERS


class Obstacle(enum.Enum):
    """Why a loss could not be checked."""

    NO_SIGNAL = "it was 0 or not finite for the first samples"
    RANDOM_LOSS = "it draws random numbers for each sample"
    RANDOM_LOADER = "the loader draws random numbers for each batch"


@dataclass
class Verdict:
    """The parts add up with `weighting`, unless there is a `mismatch` or an `obstacle`. It is then the default one."""

    weighting: Weighting = field(default_factory=Weighting)
    # A clause that says how far the parts are from the whole.
    mismatch: str | None = None
    obstacle: Obstacle | None = None


class Logged(NamedTuple):
    """A value that a framework logs for a batch, and how its adapter assumes it to combine. Without a `weight`, it has the loss's."""

    value: float
    kind: str
    weight: float | None


@dataclass
class Trial:
    """A batch that is computed for the check, and what came of it."""

    # The batch or its labels, as they were before the user's code could change them.
    batch: Any
    count: int
    # The caller sets the mean loss, the weight that the batch would have in a step, and whether the user's code has stated that weight.
    loss: float = 0
    weight: float = 0
    is_weight_stated: bool = False
    calls: CrossEntropyCalls = field(default_factory=CrossEntropyCalls)
    gradients: torch.Tensor = field(default_factory=lambda: torch.empty(0))
    # The states in which it has left the generators of Python and NumPy.
    generators: object = None
    # A clause that says how its samples interact, if the caller knows that. The gradients may not show it yet.
    coupling: str | None = None
    # What it has logged, and the weights of its loss's terms.
    logged: dict[str, Logged] = field(default_factory=dict)
    terms: dict[Any, float] = field(default_factory=dict)
    # What it has done to the variables of a script.
    changes: dict[Any, Any] = field(default_factory=dict)

    def weight_under(self, weighting: Weighting) -> float:
        if weighting.follows_calls:
            return self.calls.first_total()
        if weighting.denominator is None and not weighting.sums_values:
            return self.weight
        return weighting.weight_of(self.batch, self.count)


class LossCheck:
    """Observes the trials of a whole batch and of its two parts, in that order. A fourth one may repeat the whole batch.

    Batch normalization uses its running statistics meanwhile, because it always depends on the division. So does noise such as dropout.

    Args:
        runs_backward: Whether the trials leave gradients in the `parameters`. Otherwise only their losses are compared.
        model: The only module that computes, if the caller controls its mode and can turn its noise off. A script may call any module in
            any mode, so without this, all random operators give constants.
        names: Those of the `parameters`, for a message.
    """

    def __init__(
        self,
        parameters: Sequence[torch.Tensor],
        runs_backward: bool,
        seed: object,
        model: nn.Module | None = None,
        names: Sequence[str] = (),
    ) -> None:
        self.runs_backward = runs_backward
        self.trials: list[Trial] = []
        self.noise = ConstantNoise()
        self.has_batch_norm = False
        # Whether the loader may have given the parts other values than the whole, so that only a fit proves something.
        self.has_random_loader = False
        # After `decide`: the weightings that the trials have not ruled out, the most plausible first.
        self.fitting: list[Weighting] = []
        # Whether the next trial runs under `noise`, and whether it records its `calls`.
        self.observes_operators = model is None
        self.records_calls = True
        # The relative difference that `take_rounding` has found to be harmless.
        self._rounding = 0.0
        # After `decide`: whether all gradients together add up, but not the loss or one tensor's gradient.
        self.has_small_difference = False
        # By the indices of the parameters whose differences `take_rounding` has had to explain: their share of all gradients' norm.
        # The caller may pass them on to its next check, which then needs no such trial.
        self.rounding_shares: dict[int, float] = {}
        self._repeated: Trial | None = None
        self._names = names
        self._parameters = parameters
        self._seed = seed
        self._model = model
        self._is_on_gpu = any(parameter.is_cuda for parameter in parameters)

    @contextlib.contextmanager
    def trial(self, batch: Any, count: int) -> Iterator[Trial]:
        """Encloses the forward and the backward pass of `count` samples."""
        trial = Trial(slice_batch(batch, count, 0, count), count)
        self.trials.append(trial)
        seed_generators(self._seed, "trial", cuda=self._is_on_gpu)
        grad_mode = contextlib.nullcontext() if self.runs_backward else torch.no_grad()
        noise = self.noise if self.observes_operators else contextlib.nullcontext()
        calls = trial.calls if self.records_calls else contextlib.nullcontext()
        with using_running_statistics(self._model) as normalized, without_compiling(), grad_mode, calls, noise:
            yield trial
        self.has_batch_norm |= bool(normalized)
        trial.generators = python_generator_states()
        if self.runs_backward:
            trial.gradients = _folded_gradients(self._parameters)

    def tolerance(self, subject: str = "gradient") -> float:
        has_half_weights = self._model is not None and any(parameter.element_size() < 4 for parameter in self._model.parameters())
        return tolerance_of(subject, self._is_on_gpu, self.noise.has_half or has_half_weights)

    def decide(self, search: bool = True, candidates: Sequence[Weighting] | None = None) -> Verdict:
        """With `search`, other ways to combine the parts are tried beside the trials' own weights, or else only `candidates`."""
        whole, parts = self.trials[0], self.trials[1:3]
        if whole.coupling is not None:
            return Verdict(mismatch=whole.coupling)
        subject, rows = self._measurements()
        if not rows[0].isfinite().all() or not rows.nan_to_num().any():
            return Verdict(obstacle=Obstacle.NO_SIGNAL)
        tolerance = max(self.tolerance(subject), self._rounding)
        candidates = candidates or (self.candidates() if search else [Weighting()])
        errors = [_relative_error(_combine(rows[1:3], parts, weighting), rows[0]) for weighting in candidates]
        bound = min(tolerance, _WORSE_FACTOR * min(errors) + tolerance / 5)
        self.fitting = [w for w, error in zip(candidates, errors, strict=True) if error <= (tolerance if w.is_observed else bound)]
        mismatch = _describe(f"the {subject}", whole.count, errors[0])
        self.has_small_difference = False
        if self.fitting and subject == "gradient":
            differences = [self._small_difference(weighting, tolerance) for weighting in self.fitting]
            self.fitting = [weighting for weighting, found in zip(self.fitting, differences, strict=True) if found is None]
            self.has_small_difference, mismatch = not self.fitting, differences[0] or mismatch
        if self.fitting:
            return Verdict(self.fitting[0])

        if self.has_random_loader:
            return Verdict(obstacle=Obstacle.RANDOM_LOADER)
        draws_per_sample = self.noise.is_random or any(part.generators != whole.generators for part in parts)
        if draws_per_sample or any(_relative_error(repeated, rows[0]) > tolerance for repeated in rows[3:]):
            return Verdict(obstacle=Obstacle.RANDOM_LOSS)
        return Verdict(mismatch=mismatch)

    def _small_difference(self, weighting: Weighting, tolerance: float) -> str | None:
        """Describes a difference that rounding does not explain in one tensor's gradient or in the loss, if there is any."""
        whole, parts = self.trials[0], self.trials[1:3]
        rows = torch.stack([part.gradients for part in parts])
        expected, actual = whole.gradients.view(-1, _SUMS), _combine(rows, parts, weighting).view(-1, _SUMS)
        norms, differences, total = expected.norm(dim=1), (actual - expected).norm(dim=1), norm_of(expected)
        of_biases = bias_scales([parameter.shape for parameter in self._parameters], norms.tolist())
        # The gradients of the parts may cancel each other.
        of_parts = _combine(rows.view(2, -1, _SUMS).norm(dim=2), parts, weighting).tolist()
        errors = {}
        for index in (differences > tolerance * norms).nonzero().flatten().tolist():
            scale = max(of_biases[index], of_parts[index], self.rounding_shares.get(index, 0) * total / tolerance)
            if rounding_explains(expected[index], actual[index], tolerance, scale=scale):
                continue
            repeated = None if self._repeated is None else self._repeated.gradients.view(-1, _SUMS)[index]
            if rounding_explains(expected[index], actual[index], tolerance, scale=scale, repeated=repeated, total=total):
                self.rounding_shares[index] = _REMEMBERED_FACTOR * float(differences[index]) / total
            else:
                errors[index] = float(differences[index]) / max(float(norms[index]), of_parts[index])
        if errors:
            worst = max(errors, key=errors.__getitem__)
            name = f"'{self._names[worst]}'" if self._names else f"a tensor of shape {list(self._parameters[worst].shape)}"
            return _describe("the gradient", whole.count, errors[worst], f" in {name}")

        losses = self._losses()
        loss, scale = _combine(losses[1:3], parts, weighting), float(_combine(losses[1:3].abs(), parts, weighting))
        repeated = None if self._repeated is None else losses.new_tensor([self._repeated.loss])
        if rounding_explains(losses[0], loss, max(self.tolerance("loss"), self._rounding), scale=scale, repeated=repeated):
            return None
        return _describe("the loss", whole.count, _relative_error(loss, losses[0]))

    def take_rounding(self, candidates: Sequence[Weighting]) -> bool:
        """Takes back the last trial, which has repeated the whole batch with other rounding. Returns whether the parts are as close.

        If their losses add up too, which rounding changes far less, `decide` allows for that difference from now on. It always allows
        for the rounding of each single tensor.
        """
        (_, rows), losses = self._measurements(), self._losses()
        self._repeated = self.trials.pop()
        if self.has_small_difference:
            return False

        def error_of(values: torch.Tensor, weighting: Weighting) -> float:
            return _relative_error(_combine(values[1:3], self.trials[1:3], weighting), values[0])

        best = min(candidates, key=lambda weighting: error_of(rows, weighting))
        rounding = 2 * _relative_error(rows[-1], rows[0])
        if error_of(losses, best) <= max(self.tolerance("loss"), 2 * _relative_error(losses[-1], losses[0])):
            self._rounding = min(rounding, _MAX_ROUNDING)
        return error_of(rows, best) <= rounding

    def _losses(self) -> torch.Tensor:
        return torch.tensor([[trial.loss] for trial in self.trials], dtype=torch.float64, device="cpu")

    def _measurements(self) -> tuple[str, torch.Tensor]:
        """Returns the name of what is compared, and a row of its values for each trial."""
        gradients = torch.stack([trial.gradients for trial in self.trials])
        # Gradients that a loss scaler has multiplied may overflow.
        if self.runs_backward and gradients[0].isfinite().all() and not gradients.isinf().any():
            return "gradient", gradients
        return "loss", self._losses()

    def candidates(self) -> list[Weighting]:
        whole, *parts = self.trials
        if any(part.is_weight_stated for part in parts):
            return [Weighting(), Weighting(is_sum=True)]
        return list(plausible_weightings(whole.batch, whole.calls))


def _combine(rows: torch.Tensor, parts: list[Trial], weighting: Weighting) -> torch.Tensor:
    """Returns what a step would make of the parts' values."""
    if weighting.is_sum:
        return rows.sum(0)
    weights = rows.new_tensor([part.weight_under(weighting) for part in parts])
    # The mean of a part without labels is NaN.
    counted = weights > 0
    return weights[counted] / weights.sum() @ rows[counted]


def _describe(subject: str, count: int, error: float, place: str = "") -> str:
    return f"{subject} of {count} samples differs by {100 * error:.3g} %{place} when they are computed in two parts"


def _relative_error(actual: torch.Tensor, expected: torch.Tensor) -> float:
    return float(((actual - expected).norm() / expected.norm().clamp(min=1e-30)).nan_to_num(math.inf))


def _folded_gradients(parameters: Sequence[torch.Tensor]) -> torch.Tensor:
    """Returns a float64 vector on the host to which every element of the parameters' gradients adds."""
    sums = torch.zeros(len(parameters), _SUMS, device=parameters[0].device)
    for row, parameter in zip(sums, parameters, strict=True):
        if parameter.grad is not None:
            values = parameter.grad.detach().to_dense().flatten()
            rest = len(values) % _SUMS
            if rest < len(values):
                row += values[rest:].view(-1, _SUMS).sum(0, dtype=torch.float32).to(row.device)
            row[:rest].add_(values[:rest].to(row.device))
    return sums.flatten().cpu().double()
