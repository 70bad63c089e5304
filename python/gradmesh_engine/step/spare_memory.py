"""Lets a step's mean gradients take over the memory of a trainer's own ones on a CPU, where new memory costs a fault for each page."""

from collections.abc import Iterable

import torch

from ..compat.torch import has_tensors

# The C library keeps smaller blocks for reuse.
_MIN_BYTES = 2**20


class SpareMemory:
    """Holds the memory of gradients, which are given with the indices of their parameters, but not the gradients themselves."""

    def __init__(self, gradients: Iterable[tuple[int, torch.Tensor]]) -> None:
        large = [(index, gradient) for index, gradient in gradients if gradient.numel() * gradient.itemsize >= _MIN_BYTES]
        self._storages = {index: gradient.untyped_storage() for index, gradient in large if _is_large_array(gradient)}

    def empty_like(self, index: int, parameter: torch.Tensor) -> torch.Tensor:
        """Memory that the script, NumPy or another process can still read is left alone."""
        storage = self._storages.pop(index, None)
        if storage is None or has_tensors(storage) or storage.is_shared() or not storage.resizable():
            return torch.empty_like(parameter)
        if not _is_large_array(parameter) or storage.nbytes() != parameter.nbytes:
            return torch.empty_like(parameter)
        return parameter.new_empty(0).set_(storage, 0, parameter.shape, parameter.stride())


def _is_large_array(tensor: torch.Tensor) -> bool:
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.is_cpu and tensor.layout == torch.strided
    return is_plain and tensor.nbytes >= _MIN_BYTES and tensor.is_contiguous()
