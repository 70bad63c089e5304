"""Chooses the type in which each of a script's gradients is summed on its device, so that the sums take no more memory than DDP's."""

from collections.abc import Sequence

import torch

from ...model.tensors import Slot


def sum_type_of(tensor: torch.Tensor) -> torch.dtype:
    """A GPU sums bfloat16 as PyTorch does. A gradient in float16 could overflow when it is weighted."""
    if tensor.is_cuda and tensor.dtype == torch.bfloat16:
        return torch.bfloat16
    return torch.float32


class SumTypes:
    """A frozen parameter has no type, and so no place in the sum.

    Attributes:
        unfrozen: The indices of the parameters that have got a gradient without having a place. They keep one from then on.
    """

    def __init__(self, slots: list[Slot]) -> None:
        self._slots = slots
        self.unfrozen: set[int] = set()

    def own(self) -> list[torch.dtype | None]:
        """Returns the types for a trainer without a device group."""
        return self.agreed(self.votes(leaves_out_frozen=True), members=1)

    def votes(self, leaves_out_frozen: bool) -> list[float]:
        """Returns two numbers for each parameter. A group's members add them up, because a script may choose its types by the card."""
        votes: list[float] = []
        for index, slot in enumerate(self._slots):
            is_frozen = not slot.tensor.requires_grad and slot.tensor.numel() > 0 and index not in self.unfrozen
            votes += [float(leaves_out_frozen and is_frozen), float(sum_type_of(slot.tensor) == torch.bfloat16)]
        return votes

    @staticmethod
    def agreed(votes: Sequence[float], members: int) -> list[torch.dtype | None]:
        """Returns the types that suit all members, given the sum of their votes."""
        types: list[torch.dtype | None] = []
        for frozen, narrow in zip(votes[0::2], votes[1::2], strict=True):
            if frozen == members:
                types.append(None)
            elif narrow == members:
                types.append(torch.bfloat16)
            else:
                types.append(torch.float32)
        return types
