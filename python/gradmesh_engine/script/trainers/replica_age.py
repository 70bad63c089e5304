"""Finds out whether a trainer of an asynchronous job is about to validate weights that lack the job's progress."""

import contextlib
from collections.abc import Iterator

import torch

from ..objects.attached import Attached

# The weights are compared in about this many values of each of this many tensors.
_SAMPLED_VALUES = 128
_SAMPLED_TENSORS = 8
# Adding a script's change to the replica rounds it by less than this fraction.
_ROUNDING = 1e-6
# A script's own validations are invisible. Fewer skipped steps than this are unlikely to hold several of them.
_MIN_OUTDATED_STEPS = 8


class ReplicaAge:
    """Weights are outdated if the script has skipped most steps since its previous validation, and they lack the work of those steps.

    Args:
        is_restarted: Whether the script may have stopped on outdated weights. Its next validation must count, or it would restart forever.

    Attributes:
        steps: The steps that the script has skipped since its weights last received the work of other trainers.
        receptions: How often they have received it.
        longest: The most that `steps` has been while they were stale.
    """

    def __init__(self, attached: Attached, is_restarted: bool) -> None:
        self._attached = attached
        # These three cover the time since the previous validation.
        self._skipped = 0
        self._steps = 0
        self._has_received = False
        # A sample of the weights that the script has copied last.
        self._copied: torch.Tensor | None = None
        self._was_late = self._must_receive = is_restarted
        self._is_outdated = False
        self.steps = self.receptions = self.longest = 0
        # The steps that the script has computed in the same time.
        self._computed = 0

    @property
    def is_stale(self) -> bool:
        """Whether the script may have validated much the same weights several times, without reporting that."""
        return self.steps >= _MIN_OUTDATED_STEPS and self.steps > self._computed

    @property
    def may_skip(self) -> bool:
        return self._has_received or not self._must_receive

    def count_step(self, is_skipped: bool) -> None:
        self._steps += 1
        self._skipped += is_skipped
        self.steps += is_skipped
        self._computed += not is_skipped
        if self.is_stale:
            self.longest = max(self.longest, self.steps)

    @contextlib.contextmanager
    def copying(self) -> Iterator[None]:
        """Encloses each copy of the replica into the script's model, and notes whether other trainers have changed it."""
        own = self._sample()
        yield
        previous, self._copied = self._copied, self._sample()
        # If training no longer moves the weights, there is nothing to receive.
        if previous is not None and (not _are_equal(own, self._copied) or _are_equal(previous, own)):
            self._has_received = True
            self.steps = self._computed = 0
            self.receptions += 1

    def is_outdated(self, lag: int) -> bool:
        """Call it for each validation. `lag` is the number of steps that the script has yet to skip."""
        if self._steps == 0:
            return self._is_outdated
        is_late = lag >= self._steps
        # What a trainer has received may be from the start of its pause. One that is always late must still be able to decide.
        has_paused = is_late and not self._was_late
        self._is_outdated = has_paused or (2 * self._skipped > self._steps and not self._has_received)
        if self._has_received or is_late:
            self._was_late = is_late
        self._steps = self._skipped = 0
        self._has_received = self._must_receive = False
        return self._is_outdated

    def _sample(self) -> torch.Tensor:
        tensors = [slot.tensor for slot in self._attached.slots if slot.tensor.requires_grad]
        rows = [tensor.detach().flatten() for tensor in tensors[:: 1 + len(tensors) // _SAMPLED_TENSORS]]
        values = [row[:: 1 + len(row) // _SAMPLED_VALUES].float().to(rows[0].device) for row in rows]
        return torch.cat(values).cpu() if values else torch.zeros(0, device="cpu")


def _are_equal(first: torch.Tensor, second: torch.Tensor) -> bool:
    return first.shape == second.shape and bool((first - second).norm() <= _ROUNDING * first.norm())
