"""Hashes tensors where they are, so that replicas on GPUs can be compared without a copy to the host."""

import hashlib
from collections.abc import Iterable

import torch

# This many values are hashed at once, which takes 32 bytes of temporary memory for each.
_CHUNK = 2**21
# The constants of the SplitMix64 generator, as signed integers. Products wrap around.
_STEP, _FIRST_FACTOR, _SECOND_FACTOR = -0x61C8864680B583EB, -0x40A7B892E31B1A47, -0x6B2FB644ECCEEE15
_INTEGERS = {1: torch.uint8, 2: torch.int16}


def digest_of(tensors: Iterable[torch.Tensor], text: bytes = b"") -> str:
    """Returns a value that depends on every bit of the tensors and on its place, but not on the device. It waits once for each device."""
    sums: dict[torch.device, torch.Tensor] = {}
    position = 0
    for tensor in tensors:
        # A contiguous tensor with fewer than two elements may have any stride.
        flat = tensor.detach().contiguous().as_strided([tensor.numel()], [1])
        for chunk in flat.view(_INTEGERS.get(flat.element_size(), torch.int32)).split(_CHUNK):
            mixed = torch.arange(position, position + len(chunk), device=chunk.device).mul_(_STEP).add_(chunk)
            for factor in (_FIRST_FACTOR, _SECOND_FACTOR):
                mixed.bitwise_xor_(mixed >> 29).mul_(factor)
            sums[chunk.device] = mixed.bitwise_xor_(mixed >> 32).sum() + sums.get(chunk.device, 0)
            position += len(chunk)
    total = sum(int(value) for value in sums.values()) % 2**64
    return hashlib.sha256(total.to_bytes(8, "little") + text).hexdigest()[:16]
