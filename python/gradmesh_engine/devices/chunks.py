"""Cuts large tensors into chunks, so that the temporary memory of a conversion does not grow with the model."""

from collections.abc import Iterator

import torch

CHUNK_VALUES = 2**22


def chunks_of(*tensors: torch.Tensor) -> Iterator[tuple[torch.Tensor, ...]]:
    """Yields corresponding views of dense tensors that have one shape and any strides."""
    size = tensors[0].numel()
    if size <= CHUNK_VALUES:
        yield tensors
        return
    rows = CHUNK_VALUES * len(tensors[0]) // size
    if rows > 0:
        yield from zip(*(tensor.split(rows) for tensor in tensors), strict=True)
        return
    for row in zip(*tensors, strict=True):
        yield from chunks_of(*row)
