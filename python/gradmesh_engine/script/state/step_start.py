"""Keeps the code above a step's inner loop from running twice on the same state, such as a scheduler's step before the batch."""

from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from ...compat.torch import version_of
from ..objects.attached import Attached
from ..objects.packing import PackedState
from .frozen_parameters import FrozenParameters

# Reading values waits for the device, so only these first steps and the first one of each epoch do.
_THOROUGH_STEPS = 2


class StepStart:
    """A state that is read after an interrupted step includes the effects of that code. A script that gets it loads it again afterwards.

    Most scripts change nothing there. Their states are not marked, so that they are equal on trainers that have not begun the step.

    Attributes:
        is_ahead: Whether the loaded state has those effects, and this script has yet to run the code.
        has_changed_state: Whether this script has run the code for its current step, and that code is known to have effects.
    """

    def __init__(self, attached: Attached, frozen: FrozenParameters, is_enabled: bool) -> None:
        self._attached, self._frozen, self._is_enabled = attached, frozen, is_enabled
        self.is_ahead = self.has_changed_state = self._has_effects = self._is_in_inner_loop = False
        self._steps = 0
        self._is_thorough = False
        self._before = ""

    @property
    def is_in_state(self) -> bool:
        return self.is_ahead or self.has_changed_state

    def load(self, is_in_state: bool) -> None:
        self._has_effects |= is_in_state
        self.is_ahead = is_in_state and not self._is_in_inner_loop
        self.has_changed_state = is_in_state and self._is_in_inner_loop

    def before_step(self, index: int) -> None:
        self._steps += 1
        self._frozen.begin_step()
        self._is_thorough = self._steps <= _THOROUGH_STEPS or index == 0
        self._before = self._fingerprint()

    def enter_inner_loop(self) -> None:
        self._has_effects |= self._fingerprint() != self._before
        self.has_changed_state, self._is_in_inner_loop = self._has_effects, True

    def end_step(self) -> None:
        self.is_ahead = self.has_changed_state = self._is_in_inner_loop = False

    def _fingerprint(self) -> str:
        if self._has_effects or not self._is_enabled:
            return ""
        attached = self._attached
        settings = [value for optimizer in attached.optimizers for group in optimizer.param_groups for value in group.values()]
        modules = [attached.model, *(value for value in attached.others if isinstance(value, nn.Module))]
        tensors = [*[slot.tensor for slot in attached.slots], *(value for value in settings if isinstance(value, torch.Tensor))]
        parts: list[Any] = [[value for value in settings if isinstance(value, int | float | tuple)], list(map(version_of, tensors))]
        parts.append(self._frozen.marks())
        if self._is_thorough:
            tensors += [tensor for module in modules for tensor in module.buffers()]
            tensors += [tensor for module in modules[1:] for tensor in module.parameters()]
            dense = [t.detach() for t in tensors if type(t) in (torch.Tensor, nn.Parameter) and not (t.is_meta or t.is_sparse)]
            parts.append(torch.stack([tensor.sum().real.float().to(dense[0].device) for tensor in dense]).tolist())
            parts.append(PackedState([v.state_dict() for v in attached.others if not isinstance(v, nn.Module | Optimizer)]).digest([]))
        return repr(parts)
