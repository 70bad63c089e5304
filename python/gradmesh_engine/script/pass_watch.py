"""Finds out whether an exception in the inner loop has left the parameters as they were. Adversarial training changes them for a while."""

import torch

from ..compat.torch import version_of
from .attached import Attached

# A change through `.data` shows only in the values. Reading those waits for the device, so only the first passes do.
_THOROUGH_PASSES = 2


class PassWatch:
    """Watches the passes over this trainer's shares of the steps.

    Attributes:
        gathers: Whether the script has called `job.all_gather` in any pass.
    """

    def __init__(self, attached: Attached, is_enabled: bool) -> None:
        self._attached, self._can_undo = attached, is_enabled
        self.gathers = False
        self._passes = 0
        self._versions: list[tuple[int, bool]] | None = None
        self._norms: torch.Tensor | None = None

    def begin(self) -> None:
        if self._can_undo:
            self._passes += 1
            self._versions = self._read_versions()
            self._norms = self._read_norms() if self._passes <= _THOROUGH_PASSES else None

    def compare_values(self) -> None:
        if self._norms is None:
            return
        norms = self._read_norms()
        # After an exception, Lightning moves the model to the CPU, which rounds differently.
        if norms.device == self._norms.device and not torch.allclose(self._norms, norms, rtol=1e-6):
            self._can_undo = False

    def end(self) -> None:
        self._versions = self._norms = None

    def can_undo(self) -> bool:
        """Whether a pass is in progress, and has changed no parameter."""
        self.compare_values()
        return self._can_undo and self._versions == self._read_versions()

    def _read_versions(self) -> list[tuple[int, bool]]:
        return [(version_of(slot.tensor), slot.tensor.requires_grad) for slot in self._attached.slots]

    def _read_norms(self) -> torch.Tensor:
        tensors = [slot.tensor.detach() for slot in self._attached.slots if type(slot.tensor) is torch.nn.Parameter]
        tensors = [tensor for tensor in tensors if tensor.is_floating_point() and tensor.element_size() > 1] or [torch.zeros(1)]
        norms = [torch.linalg.vector_norm(tensor, dtype=torch.promote_types(tensor.dtype, torch.float32)) for tensor in tensors]
        return torch.stack([norm.float().to(norms[0].device) for norm in norms])
