"""The buffers that batch normalization changes by itself in each part. normalization.py updates the exact running statistics."""

import contextlib
from collections.abc import Iterator, Sequence

import torch
from torch import nn

from ...compat.torch import BatchNorm
from ...compat.torch_calls import flatten, unobserved
from ..copies.buckets import write_piece


class Statistics:
    """They are read and written as one vector of each type."""

    @staticmethod
    def of(modules: Sequence[nn.Module], has_local_norm: bool) -> Statistics:
        layers = [layer for layer in modules if isinstance(layer, BatchNorm) and layer.training]
        named = [pair for layer in layers for pair in layer.named_buffers(recurse=False)]
        changing = ("num_batches_tracked", *(("running_mean", "running_var") if has_local_norm else ()))
        return Statistics([buffer for name, buffer in named if name in changing])

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        self.tensors = tensors
        groups: dict[tuple[torch.dtype, torch.device], list[torch.Tensor]] = {}
        for buffer in self.tensors:
            groups.setdefault((buffer.dtype, buffer.device), []).append(buffer)
        self._groups = list(groups.values())

    @contextlib.contextmanager
    def restoring(self) -> Iterator[list[torch.Tensor]]:
        """Undoes the block's updates. The list that it yields then has the values which they have reached."""
        before = self._read()
        after: list[torch.Tensor] = []
        try:
            yield after
            after += self._read()
        finally:
            self._write(before)

    def average(self, parts: Sequence[Sequence[torch.Tensor]], sizes: Sequence[int]) -> None:
        """Sets them to the mean of all parts' values, weighted by their rows."""
        with unobserved():
            self._write([_mean_of(values, sizes) for values in zip(*parts, strict=True)])

    def _read(self) -> list[torch.Tensor]:
        return [flatten(group) if len(group) > 1 else flatten(group).clone() for group in self._groups]

    def _write(self, vectors: Sequence[torch.Tensor]) -> None:
        # Autograd has saved the buffers, so their versions must stay.
        for vector, group in zip(vectors, self._groups, strict=True):
            write_piece(vector, group)


def _mean_of(values: Sequence[torch.Tensor], sizes: Sequence[int]) -> torch.Tensor:
    if not values[0].is_floating_point():
        return values[0]
    terms = [value * (size / sum(sizes)) for value, size in zip(values, sizes, strict=True)]
    return sum(terms[1:], terms[0])
