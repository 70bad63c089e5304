"""Trains parameters that several stages use, such as an embedding that is tied to the output layer.

The first of those stages owns such a parameter. The others borrow its values before a step, and return their gradient after it. Only the
owner has optimizer state and exchanges gradients with other replicas, so the stages cannot drift apart, whatever a codec drops.
"""

from collections.abc import Callable, Iterator

import torch
from torch import nn

from .building import replace_data
from .link import Link, Parcel

_MESSAGE_VALUES = 1_000_000


class TiedParameters:
    """All stages go through the parameters in the same order, so they can wait for each other without a deadlock."""

    def __init__(self, model: nn.Module, users: dict[str, list[int]], stage: int, link: Link, device: torch.device) -> None:
        self._stage, self._link = stage, link
        trained = [(name, parameter, users[name]) for name, parameter in model.named_parameters() if parameter.requires_grad]
        self._tied = [(name, parameter, stages) for name, parameter, stages in trained if len(stages) > 1 and stage in stages]
        self._borrowed = [parameter for _, parameter, stages in self._tied if stages[0] != stage]
        for parameter in self._borrowed:
            replace_data(parameter, torch.empty(parameter.shape, dtype=parameter.dtype, device=device))

    def lend(self, have_changed: bool) -> None:
        """Brings the borrowed values up to date. Only the owner's `have_changed` counts."""
        for _, parameter, (owner, *borrowers) in self._tied:
            if self._stage == owner:
                for borrower in borrowers:
                    self._send(borrower, parameter if have_changed else None)
            else:
                for place, values in self._receive(owner):
                    parameter.data.view(-1)[place] = values

    def forget_gradients(self) -> None:
        for parameter in self._borrowed:
            parameter.grad = None

    def return_gradients(self, add: Callable[[str, slice, torch.Tensor], None]) -> None:
        """The owner's `add` gets the parameter's name, a range of its flattened gradient, and the values to add there."""
        for name, parameter, (owner, *borrowers) in self._tied:
            if self._stage == owner:
                for borrower in borrowers:
                    for place, values in self._receive(borrower):
                        add(name, place, values.to(parameter.device))
            else:
                self._send(owner, None if parameter.grad is None else parameter.grad.to_dense())
        self.forget_gradients()

    def _send(self, stage: int, tensor: torch.Tensor | None) -> None:
        pieces = [] if tensor is None else tensor.detach().flatten().split(_MESSAGE_VALUES)
        self._link.send(stage, Parcel({"pieces": len(pieces)}))
        for piece in pieces:
            self._link.send(stage, Parcel({}, [piece]), wait=True)

    def _receive(self, stage: int) -> Iterator[tuple[slice, torch.Tensor]]:
        for index in range(self._link.receive(stage).note["pieces"]):
            yield slice(index * _MESSAGE_VALUES, (index + 1) * _MESSAGE_VALUES), self._link.receive(stage).tensors[0]
