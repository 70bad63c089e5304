"""Finds out whether an exception in the inner loop has left the parameters as they were. Adversarial training changes them for a while."""

import torch

from ..compat.torch import version_of
from .attached import Attached

_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


class PassWatch:
    """Watches the passes over this trainer's shares of the steps.

    Args:
        has_copy: Whether the script computes on a copy of the parameters, whose values are never saved.

    Attributes:
        gathers: Whether the script has called `job.all_gather` in any pass.
    """

    def __init__(self, attached: Attached, is_enabled: bool, has_copy: bool) -> None:
        self._attached, self._is_enabled, self._has_copy = attached, is_enabled, has_copy
        self.gathers = False
        self._versions: list[tuple[int, bool]] | None = None
        self._checksums: list[torch.Tensor] = []

    def begin(self) -> None:
        if self._is_enabled:
            self._versions, self._checksums = self._read_versions(), self._start_checksums()

    def end(self) -> None:
        self._versions, self._checksums = None, []

    def can_undo(self) -> bool:
        """Whether a pass is in progress, and has changed no parameter."""
        return self._versions == self._read_versions() and list(map(int, self._checksums)) == list(map(int, self._start_checksums()))

    def _read_versions(self) -> list[tuple[int, bool]]:
        return [(version_of(slot.tensor), slot.tensor.requires_grad) for slot in self._attached.slots]

    def _start_checksums(self) -> list[torch.Tensor]:
        """A change through `.data` shows only in the values. The sums stay on the device, so nothing waits for them until an exception.

        A sum of integers is the same on the CPU, to which Lightning then moves the model.
        """
        if self._has_copy:
            return []
        sums = []
        for slot in self._attached.slots:
            tensor, kind = slot.tensor, _INTEGERS.get(slot.tensor.element_size())
            if type(tensor) is torch.nn.Parameter and tensor.layout == torch.strided and kind is not None:
                bits = tensor.detach().view(kind)
                # Without a gradient to follow, a change reaches all rows, as that of a moving average does.
                sums.append((bits if tensor.requires_grad or bits.dim() < 2 else bits[:1]).sum(dtype=kind))
        return sums
