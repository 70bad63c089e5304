"""Finds out whether an exception in the inner loop has left the parameters as they were. Adversarial training changes them for a while."""

import torch

from ...compat.torch import flatten_all, version_of
from ...step.runs import INTEGERS_BY_SIZE, runs_of
from ..objects.attached import Attached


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
        self._runs: list[list[int]] = []

    def begin(self) -> None:
        if not self._is_enabled:
            return
        self._versions = self._read_versions()
        watched = self._watched()
        self._runs = runs_of(dict(enumerate(watched)))
        self._checksums = self._start_checksums(watched)

    def end(self) -> None:
        self._versions, self._checksums = None, []

    def can_undo(self) -> bool:
        """Whether a pass is in progress, and has changed no parameter."""
        if self._versions != self._read_versions():
            return False
        watched = self._watched()
        if any(watched[index].device != watched[run[0]].device for run in self._runs for index in run):
            # The exception has interrupted a move of the model.
            watched = [tensor.cpu() for tensor in watched]
        return list(map(int, self._checksums)) == list(map(int, self._start_checksums(watched)))

    def _read_versions(self) -> list[tuple[int, bool]]:
        return [(version_of(slot.tensor), slot.tensor.requires_grad) for slot in self._attached.slots]

    def _watched(self) -> list[torch.Tensor]:
        if self._has_copy:
            return []
        tensors = [slot.tensor for slot in self._attached.slots]
        dense = [tensor for tensor in tensors if type(tensor) is torch.nn.Parameter and tensor.layout is torch.strided]
        # Without a gradient to follow, a change reaches all rows, as that of a moving average does.
        return [tensor if tensor.requires_grad or tensor.dim() < 2 else tensor[:1] for tensor in dense]

    def _start_checksums(self, watched: list[torch.Tensor]) -> list[torch.Tensor]:
        """A change through `.data` shows only in the values. The sums stay on the device, so nothing waits for them until an exception.

        A sum of integers is the same on the CPU, to which Lightning then moves the model.
        """
        sums = []
        for run in self._runs:
            tensors = watched[run[0] : run[-1] + 1]
            values = tensors[0].detach() if len(run) == 1 else flatten_all(tensors)
            kind = INTEGERS_BY_SIZE[values.element_size()]
            sums.append(values.view(kind).sum(dtype=kind))
        return sums
