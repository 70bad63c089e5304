"""Decides which gradients outlast a step. One that no optimizer has used is kept, as in PyTorch, and a used one is cleared."""

import math
import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch.optim import Optimizer

from ...compat.torch import version_of

# The ids of the living gradients that an optimizer has used, each with its version at that time and the reference that removes the entry.
# They may be left from an earlier stage.
_used: dict[int, tuple[int, weakref.ref[torch.Tensor]]] = {}


def gradients_of(optimizer: Optimizer) -> list[torch.Tensor]:
    return [p.grad for group in optimizer.param_groups for p in group["params"] if p.grad is not None]


def mark_used(gradients: Iterable[torch.Tensor]) -> None:
    for gradient in gradients:
        key = id(gradient)
        _used[key] = (version_of(gradient), weakref.ref(gradient, partial(_used.pop, key)))


def is_used(gradient: torch.Tensor) -> bool:
    return not _unused({"": gradient})


def _unused(gradients: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    unused = {}
    for name, gradient in gradients.items():
        entry = _used.get(id(gradient))
        if entry is None or entry[0] != version_of(gradient):
            unused[name] = gradient
    return unused


@dataclass
class _Left:
    """What a script has left in `grad`, by the names of the parameters."""

    kept: dict[str, torch.Tensor] = field(default_factory=dict)
    # After `zero_grad(set_to_none=False)`, an optimizer also updates the parameters that a step does not reach.
    zeroed: list[str] = field(default_factory=list)
    # If there are kept gradients: a parameter whose used gradient is still there.
    uncleared: str | None = None


class KeptGradients:
    """Every micro-batch starts from the kept gradients. Their mean thus has them once, and `zero_grad()` works in the inner loop too."""

    def __init__(self, parameters: dict[str, torch.Tensor], optimizers: list[Optimizer], loss_scale: Callable[[], float] | None) -> None:
        self._parameters, self._optimizers, self._loss_scale = parameters, optimizers, loss_scale
        # What was there when the script got its current step, and when it began that step's inner loop.
        self._committed: _Left | None = None
        self._taken: _Left | None = None
        self._offered: list[tuple[torch.Tensor, torch.Tensor, int]] = []
        # The loss scale of the latest step's gradients.
        self._scale = 0.0

    def before_step(self) -> None:
        self._committed = self._find()

    def take(self) -> None:
        """Runs at the start of the inner loop, before all gradients are cleared."""
        self._taken = self._find()

    def offer(self, factor: float) -> None:
        """Gives a micro-batch a multiple of the kept gradients to add to."""
        assert self._taken is not None
        gradients = {name: gradient * factor for name, gradient in self._taken.kept.items()}
        uncleared = self._taken.uncleared
        if uncleared is not None:
            gradients[uncleared] = torch.zeros_like(self._parameters[uncleared])
            self._offered = [(self._parameters[name], gradient, version_of(gradient)) for name, gradient in gradients.items()]
        for name, gradient in gradients.items():
            self._parameters[name].grad = gradient

    def before_backward(self) -> None:
        """A script that has cleared nothing, not even its used gradients, counts on the job to clear all of them."""
        offered, self._offered = self._offered, []
        is_untouched = all(parameter.grad is gradient and version_of(gradient) == version for parameter, gradient, version in offered)
        for parameter, gradient, _ in offered if is_untouched else offered[-1:]:
            if parameter.grad is gradient:
                parameter.grad = None

    def end_step(self, has_samples: bool) -> None:
        """Runs when the parameters have got the step's gradients."""
        assert self._taken is not None
        self._put(_Left({} if has_samples else self._taken.kept, self._taken.zeroed))
        self._committed = self._taken = None
        if self._loss_scale is not None:
            self._scale = self._loss_scale()

    def state_dict(self) -> dict[str, Any]:
        left = self._committed or self._find()
        return dict(vars(left)) if left.kept or left.zeroed else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        left = _Left(**state)
        left.kept = {name: gradient.to(self._parameters[name].device) for name, gradient in left.kept.items()}
        if self._committed is not None:
            self._committed = left
        if self._taken is not None:
            # The script may have cleared some above its inner loop.
            self._taken.kept = {name: left.kept.get(name, own) for name, own in self._taken.kept.items()}
            return
        for parameter in self._parameters.values():
            parameter.grad = None
        self._put(left)

    def _put(self, left: _Left) -> None:
        for name, gradient in left.kept.items():
            self._parameters[name].grad = gradient
        for name in filter(None, [*left.zeroed, left.uncleared]):
            parameter = self._parameters[name]
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
                mark_used([parameter.grad] if name == left.uncleared else [])

    def _find(self) -> _Left:
        present = {name: p.grad for name, p in self._parameters.items() if p.grad is not None}
        unused = _unused(present)
        if not unused:
            return _Left()
        device = next(iter(unused.values())).device
        sizes = torch.stack([_magnitude(gradient).to(device) for gradient in unused.values()]).tolist()
        self._mark_skipped({id(gradient) for gradient, size in zip(unused.values(), sizes, strict=True) if not math.isfinite(size)})
        left = _Left()
        for (name, gradient), size in zip(unused.items(), sizes, strict=True):
            if size == 0:
                left.zeroed.append(name)
            elif not is_used(gradient):
                left.kept[name] = gradient.detach()
        if left.kept:
            left.uncleared = next((name for name, gradient in present.items() if is_used(gradient)), None)
        return left

    def _mark_skipped(self, not_finite: set[int]) -> None:
        """An optimizer that was skipped because of such gradients has used its own. A loss scaler shows that by lowering its scale."""
        if not not_finite or (self._loss_scale is not None and self._loss_scale() >= self._scale):
            return
        for gradients in map(gradients_of, self._optimizers):
            if not not_finite.isdisjoint(map(id, gradients)):
                mark_used(gradients)


def _magnitude(gradient: torch.Tensor) -> torch.Tensor:
    values = gradient.coalesce().values() if gradient.is_sparse else gradient
    dtype = torch.promote_types(values.dtype, torch.float32)
    magnitude: torch.Tensor = torch.linalg.vector_norm(values.detach(), 1, dtype=dtype).float()
    return magnitude
