"""Finds the padding in a call's arguments, and cuts it off. trial.py finds out whether that changes anything.

An argument has its rows in dimension 0 and its positions in dimension 1. A row's padding is the run of positions at one side in which each
argument has its fill value.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import torch

from ...compat.torch_calls import unobserved
from ..copies.encoding import Message
from ..copies.pickling import is_subclass
from .rows import Layout

# A part keeps this much padding, because a loss may predict a row's first token from the position before it.
MARGIN = 1


@dataclass
class Padding(Message):
    is_left: bool
    # The places of the arguments with positions, and the fill value of each. It is None if the trial has had various values there.
    places: list[int]
    fills: list[float | None]
    # For each output, the dimensions that grow by one with each position.
    dims: list[list[int]] = field(default_factory=list)
    # The operators of a trimmed part and of one with all positions, if they differ only in that slicing all of a table is no slice.
    synonyms: list[str] = field(default_factory=list, compare=False)

    def untrimmed(self, signature: str) -> str:
        return signature.replace(self.synonyms[0], self.synonyms[1]) if self.synonyms else signature

    def width_of(self, tensors: Sequence[torch.Tensor]) -> int | None:
        widths = {tensors[place].shape[1] for place in self.places}
        return widths.pop() if len(widths) == 1 else None

    def lengths_of(self, tensors: Sequence[torch.Tensor]) -> list[int]:
        """It waits once for a GPU."""
        with unobserved():
            device = tensors[self.places[0]].device
            pairs = [(tensors[place], fill) for place, fill in zip(self.places, self.fills, strict=True) if fill is not None]
            is_real = torch.stack([(tensor != fill).unsqueeze(-1).flatten(2).any(2).to(device) for tensor, fill in pairs]).any(0)
            numbers = torch.arange(1, is_real.shape[1] + 1, device=device)
            lengths: list[int] = (is_real * (numbers.flip(0) if self.is_left else numbers)).amax(1).tolist()
            return lengths

    def narrowed(self, tensor: torch.Tensor, width: int, dim: int = 1) -> torch.Tensor:
        return tensor.narrow(dim, tensor.shape[dim] - width if self.is_left else 0, width)

    def take(self, tensors: Sequence[torch.Tensor], layout: Layout, rows: Sequence[int], width: int) -> list[torch.Tensor]:
        """Returns copies of the arguments with only these rows, and so many positions."""
        indices = torch.tensor(list(rows), dtype=torch.int64, device="cpu")
        narrow = [self.narrowed(tensor, width) if place in self.places else tensor for place, tensor in enumerate(tensors)]
        return [t.clone() if dim is None else t.index_select(dim, indices.to(t.device)) for t, dim in zip(narrow, layout, strict=True)]


def paddings_in(tensors: Sequence[torch.Tensor], layout: Layout) -> Iterator[Padding]:
    """Yields what may be the padding, by the sides of masks, or else of the first argument with whole numbers."""
    found = [(place, tensor) for place, tensor in enumerate(tensors) if layout[place] == 0 and tensor.ndim > 1]
    if any(map(is_subclass, tensors)):
        return
    matrices = [tensor for _, tensor in found if tensor.ndim == 2 and not (tensor.requires_grad or tensor.is_complex())]
    masks = [tensor for tensor in matrices if len(tensor.unique()) == 2]
    for tensor in masks[:3] or [tensor for tensor in matrices if not tensor.is_floating_point()][:1]:
        places = [place for place, other in found if other.shape[1] == tensor.shape[1]]
        for is_left in (False, True):
            for fill in tensor[:, 0 if is_left else -1].unique().tolist() if masks else [int(tensor[:, 0 if is_left else -1].mode()[0])]:
                padding = Padding(is_left, places, [fill if tensors[place] is tensor else None for place in places])
                lengths = torch.tensor(padding.lengths_of(tensors), device="cpu")
                numbers = torch.arange(tensor.shape[1], device="cpu")
                is_padding = (numbers.flip(0) if is_left else numbers) >= lengths[:, None]
                # A mask has nothing but padding and real positions.
                is_clean = not masks or torch.equal(is_padding, (tensor == fill).cpu())
                if is_clean and 0 < lengths.min() < tensor.shape[1] - MARGIN - 1:
                    values = [tensors[place].detach().cpu()[is_padding].unique() for place in places]
                    padding.fills = [own.item() if len(own) == 1 else None for own in values]
                    yield padding
