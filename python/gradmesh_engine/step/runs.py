"""Finds runs of small tensors, which can be treated as one array. Calling an operator takes longer than its work on one of them."""

from collections.abc import Mapping

import torch

_MAX_TENSOR_VALUES = 2**14
# A run ends at about this size, which bounds the memory of its copies.
_FULL_RUN_VALUES = 2**17
_PLAIN_TYPES = (torch.Tensor, torch.nn.Parameter)
INTEGERS_BY_SIZE = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def runs_of(tensors: Mapping[int, torch.Tensor]) -> list[list[int]]:
    """Divides the indices into runs of consecutive ones, whose tensors have one type and device. A large or sparse tensor stays alone."""
    runs: list[list[int]] = []
    expected = None
    values = 0
    for index in sorted(tensors):
        tensor = tensors[index]
        size, dtype, device = tensor.numel(), tensor.dtype, tensor.device
        is_small = 0 < size <= _MAX_TENSOR_VALUES and type(tensor) in _PLAIN_TYPES and tensor.layout is torch.strided
        if is_small and (index, dtype, device) == expected and values < _FULL_RUN_VALUES:
            runs[-1].append(index)
            values += size
        else:
            runs.append([index])
            values = size
        expected = (index + 1, dtype, device) if is_small else None
    return runs
