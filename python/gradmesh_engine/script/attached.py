"""Sorts the objects that a script has attached, and checks that the script uses them in a way that trainers can share."""

import gc
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ..errors import UsageError, examples
from ..tensors import lay_out

_PARAMETER_TYPES = (torch.float32, torch.bfloat16, torch.float16)


class Attached:
    """A module is trained if an attached optimizer has one of its parameters. All other objects are shared through `state_dict()`."""

    def __init__(self, objects: Sequence[Any]) -> None:
        for value in objects:
            if not (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")):
                raise UsageError(f"attach() takes objects with state_dict() and load_state_dict(), which a {type(value).__name__} lacks")
        self.optimizers = [value for value in objects if isinstance(value, Optimizer)]
        optimized = {id(p) for optimizer in self.optimizers for group in optimizer.param_groups for p in group["params"] if p.requires_grad}
        if not optimized:
            raise UsageError("attach() needs the model and an optimizer with parameters to train, as in attach(model, optimizer)")
        modules = [value for value in objects if isinstance(value, nn.Module) and any(id(p) in optimized for p in value.parameters())]
        self.others = [value for value in objects if not any(value is module for module in modules)]
        # torch.compile wraps a module in one that adds a part to all names.
        modules = [getattr(module, "_orig_mod", module) for module in modules]
        self.model = modules[0] if len(modules) == 1 else nn.ModuleList(modules)
        named = list(self.model.named_parameters())
        self.slots = lay_out([(name, p) for name, p in named if id(p) in optimized])
        if len(self.slots) < len(optimized):
            raise UsageError("an optimizer has parameters that belong to no attached module; pass their module to attach() too")
        for slot in self.slots:
            if slot.tensor.dtype not in _PARAMETER_TYPES:
                raise UsageError(f"the parameter '{slot.name}' is {slot.tensor.dtype}; use float32, bfloat16 or float16")
        shared = optimized | {id(p) for value in self.others if isinstance(value, nn.Module) for p in value.parameters()}
        self.frozen = {name: p for name, p in named if id(p) not in shared}
        self.is_on_gpu = any(slot.tensor.is_cuda for slot in self.slots)
        self.is_causal = any(type(module).__name__.endswith(("ForCausalLM", "LMHeadModel")) for module in self.model.modules())
        self._scaler = next((value for value in self.others if hasattr(value, "get_scale")), None)
        self._has_stepped = False
        for optimizer in self.optimizers:
            optimizer.register_step_post_hook(self._stepped)

    def loss_scale(self) -> float:
        return 1.0 if self._scaler is None else float(self._scaler.get_scale())

    def rate(self) -> float | None:
        """Returns the highest learning rate of the first optimizer."""
        return max((float(group["lr"]) for group in self.optimizers[0].param_groups if group.get("lr") is not None), default=None)

    def clear_gradients(self) -> None:
        self._has_stepped = False
        for slot in self.slots:
            slot.tensor.grad = None

    def check_no_optimizer_step(self) -> None:
        if self._has_stepped:
            raise UsageError("optimizer.step() ran inside the loop over a step's micro-batches; move it after that loop")

    def check_gradients_were_used(self) -> None:
        """The next step starts from empty gradients. A loss scaler skips the optimizer on purpose if they are not finite."""
        gradients = [] if self._has_stepped else [slot.tensor.grad for slot in self.slots if slot.tensor.grad is not None]
        if gradients and all(gradient.isfinite().all() for gradient in gradients):
            raise UsageError("no optimizer used the gradients of a step; to accumulate them, raise the batch size and set micro_batch_size")

    def check_schedulers(self) -> None:
        """A scheduler that is not attached would start again on a trainer that joins."""
        inner = [child for value in self.others for child in getattr(value, "_schedulers", [])]
        known = {id(value) for value in [*self.others, *inner]}
        gc.collect()
        for value in gc.get_objects():
            is_unknown = issubclass(type(value), LRScheduler | ReduceLROnPlateau) and id(value) not in known
            if is_unknown and any(value.optimizer is optimizer for optimizer in self.optimizers):
                raise UsageError(f"the script's {type(value).__name__} is not attached; pass it to attach() too")

    def frozen_sums(self) -> dict[str, float]:
        return {name: p.detach().float().abs().sum().item() for name, p in self.frozen.items()}

    def check_frozen(self, before: dict[str, float]) -> None:
        """The bound allows for another order of additions."""
        if changed := [name for name, now in self.frozen_sums().items() if abs(now - before[name]) > 1e-6 * before[name]]:
            raise UsageError(f"the script changes {examples(changed)} without an attached optimizer; pass their module to attach() too")

    def _stepped(self, *_: Any) -> None:
        self._has_stepped = True
