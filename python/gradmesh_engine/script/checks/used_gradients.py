"""Warns if a script relies on a gradient that an optimizer has used. PyTorch would keep it, but each of a job's steps starts without it."""

import contextlib
from collections.abc import Iterator
from types import FrameType

import torch

from ...compat.torch import reporting_gradient_reads, version_of
from ...user_code import is_user_file
from ..objects.attached import Attached
from ..objects.kept_gradients import is_used

# A loop repeats itself, so only the first steps of a process are watched.
_WATCHED_STEPS = 8


class UsedGradients:
    """The smallest parameter that an optimizer has in each child of the model stands for the others there.

    A script that clears no gradient at all counts on the job to do that, and a framework clears its own.
    """

    def __init__(self, attached: Attached) -> None:
        self._attached = attached
        self._remaining_steps = _WATCHED_STEPS if attached.keeps_gradients and attached.framework is None else 0
        self._parameters = {slot.name: slot.tensor for slot in attached.slots}
        self._groups = _groups_of(attached) if self._remaining_steps > 0 else {}
        # The parameters that have had a gradient after the latest inner loop, and those to which PyTorch would have added a used one.
        self._given: set[str] = set()
        self._stale: set[str] = set()
        self._clears_some = False
        # The gradients at the start of a micro-batch with their versions, and those of them that only show whether the script clears them.
        self._offered: dict[str, tuple[torch.Tensor, int]] = {}
        self._placeholders: set[str] = set()
        self._has_run_backward = False
        self._hooks = contextlib.ExitStack()

    def enter_inner_loop(self) -> None:
        """Runs before the job clears the gradients."""
        self.stop_watching()
        self._has_run_backward = False
        gradients = {name: self._parameters[name].grad for name in self._given}
        used = {name for name, gradient in gradients.items() if gradient is not None and is_used(gradient)}
        left = set(filter(self._has_gradient, self._given))
        self._stale = (self._stale | used) & left
        # A used gradient may have been 0 anyway, and loading a state clears all of them.
        cleared = self._given - left - used
        self._clears_some |= bool(cleared and left)

    @contextlib.contextmanager
    def micro_batch(self) -> Iterator[None]:
        """Encloses the script's code, which may clear gradients before its backward pass."""
        self._has_run_backward = False
        for name in self._stale:
            parameter = self._parameters[name]
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
                self._placeholders.add(name)
            self._offered[name] = (parameter.grad, version_of(parameter.grad))
        yield
        self._take_back()

    def before_backward(self) -> None:
        self._take_back()
        if self._has_run_backward:
            # The script may have cleared these since its previous backward pass.
            self._stale = set(filter(self._has_gradient, self._stale))
        self._has_run_backward = True

    def leave_inner_loop(self) -> None:
        """Runs when the parameters have got the step's gradients."""
        self._remaining_steps -= 1
        watched = self._groups if self._remaining_steps > 0 else {}
        self._given = {name for name in watched if self._parameters[name].grad is not None}
        # A trainer without samples has not seen what the inner loop clears.
        if not (self._has_run_backward and watched):
            self._stale.clear()
        if not (self._stale and self._clears_some):
            return
        for optimizer in self._attached.optimizers:
            self._hooks.enter_context(optimizer.register_step_pre_hook(self._before_optimizer))
        if self._stale - self._given:
            self._hooks.enter_context(reporting_gradient_reads(self._on_read))

    def stop_watching(self) -> None:
        self._hooks.close()

    def _take_back(self) -> None:
        for name, (gradient, version) in self._offered.items():
            parameter = self._parameters[name]
            if parameter.grad is not gradient or version_of(gradient) != version:
                self._stale.discard(name)
                self._clears_some = True
            if name in self._placeholders and parameter.grad is gradient and not gradient.any():
                parameter.grad = None
        self._offered.clear()
        self._placeholders.clear()

    def _has_gradient(self, name: str) -> bool:
        gradient = self._parameters[name].grad
        return gradient is not None and bool(gradient.any())

    def _before_optimizer(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        updated = {id(p) for group in optimizer.param_groups for p in group["params"] if p.grad is not None}
        names = sorted(name for name in self._stale & self._given if id(self._parameters[name]) in updated)
        if names:
            self._attached.watch.warn(
                f"the script clears other gradients, but not the used gradient of '{names[0]}'; PyTorch would add the next one to it, "
                "whereas a job clears it, so call zero_grad() of its optimizer"
            )

    def _on_read(self, parameter: torch.Tensor, reader: FrameType) -> None:
        if not is_user_file(reader.f_code.co_filename):
            return
        dropped = (member for name in self._stale - self._given for member in self._groups[name])
        name = next((name for name in dropped if self._parameters[name] is parameter), None)
        if name is not None:
            self._stale.clear()
            self._attached.watch.warn(
                f"the script reads the used gradient of '{name}' from an earlier step, which a job has cleared; "
                "call zero_grad() after each step of its optimizer, and keep a copy in an attached object if it is needed later"
            )


def _groups_of(attached: Attached) -> dict[str, list[str]]:
    """Returns the names of the parameters for which each watched one stands."""
    owners = {name: index for index, names in enumerate(attached.optimized_names()) for name in names}
    groups: dict[tuple[int, str], list[str]] = {}
    for slot in sorted(attached.slots, key=lambda slot: slot.tensor.numel()):
        if slot.name in owners and slot.tensor.requires_grad:
            groups.setdefault((owners[slot.name], slot.name.partition(".")[0]), []).append(slot.name)
    return {names[0]: names for names in groups.values()}
