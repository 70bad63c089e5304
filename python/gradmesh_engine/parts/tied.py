"""Trains parameters that several stages use, such as an embedding that is tied to the output layer.

The first of those stages owns such a parameter. The others borrow its values before a step, and return their gradient after it. Only the
owner has optimizer state and exchanges gradients with other replicas, so the stages cannot drift apart, whatever a codec drops.
"""

from collections.abc import Callable

import torch
from torch import nn

from ..compat.torch import version_of
from .cuts import Plan
from .deferred import replace_data
from .link import Link

# A sum of integers converts this many of them at a time.
_CHECKED_VALUES = 2**22


class TiedParameters:
    """All stages go through the parameters in the same order, so they can wait for each other without a deadlock."""

    def __init__(self, model: nn.Module, plan: Plan, stage: int, link: Link, device: torch.device) -> None:
        self._stage, self._link = stage, link
        users = plan.users(model)
        trained = [(name, parameter, users[name]) for name, parameter in model.named_parameters() if parameter.requires_grad]
        self._tied = [(name, parameter, stages) for name, parameter, stages in trained if len(stages) > 1 and stage in stages]
        self.borrowed = [parameter for _, parameter, stages in self._tied if stages[0] != stage]
        # A parameter that the trace has not seen may never be trained, so it is sent only if its checksum has changed.
        self._checksums: dict[str, list[float] | None] = dict.fromkeys(plan.unseen_tensors(model))
        # What the values were last lent for. Whoever changes them in a way that this does not show sets it to None.
        self.lent_for: object = None
        for parameter in self.borrowed:
            replace_data(parameter, torch.empty(parameter.shape, dtype=parameter.dtype, device=device))

    def lend(self, purpose: object) -> None:
        """Brings the borrowed values up to date, unless their owner has lent them for the same purpose last time."""
        for name, parameter, (owner, *borrowers) in self._tied:
            if self._stage == owner:
                sends = purpose != self.lent_for and self._may_have_changed(name, parameter)
                for borrower in borrowers:
                    self._link.stream(borrower, parameter if sends else None)
            else:
                for place, values in self._link.streamed(owner):
                    parameter.data.view(-1)[place] = values
        self.lent_for = purpose

    def reset(self) -> None:
        """Starts a generation, in which the borrowers may be other processes."""
        self.lent_for = None
        self.forget_gradients()
        self._checksums = dict.fromkeys(self._checksums)

    def _may_have_changed(self, name: str, parameter: nn.Parameter) -> bool:
        if name not in self._checksums:
            return True
        before, self._checksums[name] = self._checksums[name], _checksum(parameter)
        return self._checksums[name] != before

    def versions(self) -> list[int]:
        """Returns numbers that change when PyTorch writes to the parameters."""
        return [version_of(parameter) for _, parameter, _ in self._tied]

    def forget_gradients(self) -> None:
        for parameter in self.borrowed:
            parameter.grad = None

    def return_gradients(self, add: Callable[[str, slice, torch.Tensor], None]) -> None:
        """The owner's `add` gets the parameter's name, a range of its flattened gradient, and the values to add there."""
        for name, parameter, (owner, *borrowers) in self._tied:
            if self._stage == owner:
                for borrower in borrowers:
                    for place, values in self._link.streamed(borrower):
                        add(name, place, values.to(parameter.device))
            else:
                self._link.stream(owner, None if parameter.grad is None else parameter.grad.to_dense())
        self.forget_gradients()


def _checksum(parameter: nn.Parameter) -> list[float]:
    """The sum of the bits notices the smallest change, and the norm notices changes that cancel out in it."""
    values = parameter.detach().flatten()
    bits = sum(block.view(torch.int16).sum() for block in values.split(_CHECKED_VALUES))
    return [float(bits), float(torch.linalg.vector_norm(values))]
