"""Lets a trial show how much rounding alone can change a gradient. Near a minimum, that is as much as the gradient itself."""

import contextlib
from collections.abc import Iterable, Iterator

import torch
from torch import nn

from .loss_check import LossCheck
from .runs import INTEGERS_BY_SIZE

_SIGNIFICANT_BITS = {torch.float64: 53, torch.float32: 24, torch.float16: 11, torch.bfloat16: 8}
# GPUs may multiply float32 values as TensorFloat-32.
_GPU_BITS = 11
# A long sum in float32 keeps about this many of its bits.
SUM_BITS = 20
# One activation that rounding moves across the kink of a ReLU can show in a single tensor. With this many bits, a trial has such ones too.
TENSOR_BITS = 16


def significant_bits(types: Iterable[torch.dtype]) -> int:
    """Returns the fewest that float32 or any floating-point type among these has."""
    return min(_SIGNIFICANT_BITS[kind] for kind in (torch.float32, *types) if kind in _SIGNIFICANT_BITS)


def precision_of(check: LossCheck, is_on_gpu: bool) -> int:
    """Returns the fewest significant bits with which a check's trials have computed."""
    bits = significant_bits(check.noise.half_types)
    return min(bits, _GPU_BITS) if is_on_gpu else bits


@contextlib.contextmanager
def rounding_differently(model: nn.Module, bits: int) -> Iterator[None]:
    """Flips the last of so many significant bits in each weight. Doing that again restores them exactly, without a copy."""

    def flip() -> None:
        for parameter in model.parameters():
            if type(parameter) is nn.Parameter and parameter.dtype in _SIGNIFICANT_BITS and parameter.layout == torch.strided:
                integers = parameter.data.view(INTEGERS_BY_SIZE[parameter.element_size()])
                integers ^= 1 << max(0, _SIGNIFICANT_BITS[parameter.dtype] - bits)
        torch.clear_autocast_cache()

    flip()
    try:
        yield
    finally:
        flip()
