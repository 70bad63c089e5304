"""Sorts the objects that a script has attached, and checks that the script uses them in a way that trainers can share."""

import gc
import itertools
import weakref
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ...compat.torch import inner_schedulers, own_parameters, uncompiled
from ...data.batches import tensors_in
from ...errors import UsageError, examples
from ...model.frozen import absolute_sum
from ...model.pretrained import Pretrained, is_processor
from ...model.quantized import is_wrapper
from ...model.tensors import lay_out
from ...wording import other_commands, worded
from .kept_gradients import KeptGradients, gradients_of, is_used
from .model_state import ExtraStates, ModelState
from .object_state import PlainObject, has_state_dict
from .optimizer_watch import OptimizerWatch

_PARAMETER_TYPES = (torch.float64, torch.float32, torch.bfloat16, torch.float16)
# The number of values that are watched in each parameter of a module that is not attached.
_WATCHED_VALUES = 1024
# The schedulers and loss scalers of earlier stages, which a later one need not attach.
_retired: weakref.WeakSet[Any] = weakref.WeakSet()


class FrameworkState(ABC):
    """What an adapter attaches for its framework. Unlike other attached objects, it may be missing in the checkpoint of a run."""

    # Whether hooks may give the optimizer further parameters of the model, which then all need a slot.
    adds_groups = False

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Returns the same on all trainers."""

    @abstractmethod
    def load_state_dict(self, state: dict[str, Any]) -> None: ...

    def comparable_state(self) -> dict[str, Any]:
        """Returns the state without what depends on how batches are divided. `mesh verify` compares it with that of one trainer."""
        return self.state_dict()

    def repeated_draws(self) -> int | None:
        """Returns how many seeds this epoch's validations have drawn, which the adapter draws again, or None if they have drawn more."""
        return 0

    def validation_state(self) -> Any:
        """Returns what the framework has concluded from its validations, such as its best checkpoint, in the types of JSON."""
        return None

    def load_validation_state(self, state: Any) -> None:  # noqa: B027
        """Takes over that of the main trainer."""

    def schedulers(self) -> list[Any]:
        """Returns the schedulers that this state includes."""
        return []

    def configured_objects(self) -> list[Any]:
        """Returns the callbacks whose settings this state may replace."""
        return []

    def hook_values(self) -> dict[str, Any]:
        """Returns the attributes and variables of the script's hooks, which this state replaces once they have changed."""
        return {}

    def modules(self) -> list[nn.Module]:
        """Returns the modules that this state includes once they have changed."""
        return []


class Attached:
    """A module is trained if an attached optimizer has one of its parameters. All other objects are shared through `state_dict()`.

    Args:
        places_frozen: Whether a frozen parameter of an optimizer gets a slot too, so that the script can unfreeze it later.
        adds_groups: Whether the model's other parameters get one too, so that the script can give them to an optimizer later.
    """

    # Whether a gradient that no optimizer has used outlasts its step. That needs the whole model.
    keeps_gradients = True

    def __init__(self, objects: Sequence[Any], places_frozen: bool = True, adds_groups: bool = False) -> None:
        # A tokenizer has no state to share. It is only saved with the model.
        self.processors = [value for value in objects if is_processor(value)]
        self.framework = next((value for value in objects if isinstance(value, FrameworkState)), None)
        objects = _without_accelerate([value for value in objects if not is_processor(value) and value is not self.framework])
        shared = [value for value in objects if has_state_dict(value)]
        shared += [p for value in shared if isinstance(value, nn.Module) for p in (*value.modules(), *value.parameters())]
        objects = [value if has_state_dict(value) else PlainObject(value, shared) for value in objects]
        self.optimizers = [value for value in objects if isinstance(value, Optimizer)]
        # The base of a PEFT model is too large for that, and is meant to stay frozen.
        self._places_frozen = places_frozen and not any(hasattr(value, "peft_config") for value in objects)
        optimized = {id(parameter) for parameter in self._optimizer_parameters() if parameter.requires_grad}
        if not optimized:
            raise UsageError("attach() needs the model and an optimizer with parameters to train, as in attach(model, optimizer)")
        optimized = self._optimized()
        modules = [value for value in objects if isinstance(value, nn.Module) and any(id(p) in optimized for p in value.parameters())]
        self.others = [value for value in objects if not any(value is module for module in modules)]
        modules = [uncompiled(module) for module in modules]
        self.model = modules[0] if len(modules) == 1 else nn.ModuleList(modules)
        self._prepare(modules)
        named, optimized = list(self.model.named_parameters()), self._optimized()
        self.adds_groups = (adds_groups or (self.framework is not None and self.framework.adds_groups)) and self._places_frozen
        if self.adds_groups:
            optimized |= {id(p) for _, p in named if p.dtype in _PARAMETER_TYPES and not is_wrapper(p)}
        self.slots = lay_out([(name, p) for name, p in named if id(p) in optimized])
        self._placed = {id(slot.tensor) for slot in self.slots}
        self._placed_parameters = {slot.name: slot.tensor for slot in self.slots}
        unplaced = optimized - self._placed
        if any(id(p) in unplaced for p in self._optimizer_parameters() if p.requires_grad):
            problem = worded("belong to no attached module; pass their module to attach() too", "are outside the model; add them to it")
            raise UsageError(f"an optimizer has parameters that {problem}")
        for slot in self.slots:
            if slot.tensor.dtype not in _PARAMETER_TYPES:
                raise UsageError(f"the parameter '{slot.name}' is {slot.tensor.dtype}; use float64, float32, bfloat16 or float16")
        stored = optimized | {id(p) for value in self.others if isinstance(value, nn.Module) for p in value.parameters()}
        self.frozen: dict[str, torch.Tensor] = {name: p for name, p in named if id(p) not in stored}
        # Their fingerprints, in a process that checks the script.
        self.frozen_values: dict[str, str] | None = None
        self.is_on_gpu = any(slot.tensor.is_cuda for slot in self.slots)
        self.is_causal = any(type(module).__name__.endswith(("ForCausalLM", "LMHeadModel")) for module in self.model.modules())
        self._scaler = next((value for value in self.others if hasattr(value, "get_scale")), None)
        if self._scaler is not None:
            # A scaler creates its scale when it first scales a loss, which a trainer without samples does not do.
            self._scaler.scale(torch.zeros((), device=self.slots[0].tensor.device))
        self._strays: list[tuple[weakref.ref[nn.Module], list[float]]] = []
        # It is set on a trainer.
        self.model_state: ModelState | ExtraStates | None = None
        self.watch = OptimizerWatch(self.optimizers, {name: p for name, p in self.frozen.items() if p.requires_grad})
        parameters = self._placed_parameters if self.keeps_gradients else {}
        self.kept = KeptGradients(parameters, self.optimizers, self.loss_scale if self.scales_loss else None)
        self._has_used_gradients = self.scales_loss or not self.keeps_gradients
        self._weight_sum: float | None = None

    def retire(self) -> None:
        """Runs after the last epoch."""
        self.watch.end()
        _retired.update(value for value in self._with_schedulers() if isinstance(value, LRScheduler | GradScaler))

    def configured_objects(self) -> list[Any]:
        """Returns the objects whose settings a loaded state may replace."""
        return self._with_schedulers() + ([] if self.framework is None else self.framework.configured_objects())

    def _with_schedulers(self) -> list[Any]:
        others = self.others + ([] if self.framework is None else self.framework.schedulers())
        others += [member for value in self.others if isinstance(value, PlainObject) for member in value.members.values()]
        return [value for other in others for value in (other, *inner_schedulers(other))]

    def _optimizer_parameters(self) -> list[nn.Parameter]:
        return [parameter for optimizer in self.optimizers for group in optimizer.param_groups for parameter in group["params"]]

    def _optimized(self) -> set[int]:
        """Returns the ids of the parameters that get a slot."""
        parameters = self._optimizer_parameters()
        return {id(p) for p in parameters if p.requires_grad or (self._places_frozen and p.dtype in _PARAMETER_TYPES and not is_wrapper(p))}

    def frozen_slots(self) -> list[str]:
        """Returns the names of the parameters that have a slot and are frozen at present."""
        return [name for name, parameter in self._placed_parameters.items() if not parameter.requires_grad]

    def freeze_slots(self, names: list[str]) -> None:
        """Freezes these parameters, and unfreezes the others that have a slot."""
        frozen = set(names)
        for name, parameter in self._placed_parameters.items():
            parameter.requires_grad_(name not in frozen)

    def check_trained_are_placed(self) -> None:
        """The trainers would each update such a parameter with their own gradient."""
        unplaced = {id(p) for p in self._optimizer_parameters() if p.requires_grad and id(p) not in self._placed}
        if not unplaced:
            return
        names = [name for name, parameter in self.model.named_parameters() if id(parameter) in unplaced]
        start = worded("attach()", "the start of training")
        remedy = f"give the optimizer all parameters before {start}, including those that are still frozen"
        if not self._places_frozen:
            remedy = f"a PEFT model and a pipeline cannot do that, so let them require gradients at {start}"
        raise UsageError(f"the script begins to train {examples(names) or 'new parameters'} after {start}; {remedy}")

    def check_optimizers(self) -> None:
        for optimizer in self.optimizers:
            if isinstance(optimizer, torch.optim.LBFGS | torch.optim.SparseAdam):
                raise UsageError(f"{type(optimizer).__name__} cannot take a step with the mean of dense gradients; use another optimizer")

    def other_modules(self) -> list[nn.Module]:
        """Returns the modules that are not trained, including those inside plain objects."""
        members = [member for value in self.others if isinstance(value, PlainObject) for member in value.members.values()]
        return [value for value in (*self.others, *members) if isinstance(value, nn.Module)]

    def _prepare(self, trained: list[nn.Module]) -> None:
        """A subclass may replace the parameters of the trained modules here, and those in the optimizers."""

    def pretrained(self) -> Pretrained:
        return Pretrained(self.model, [slot.tensor for slot in self.slots], self.processors)

    def loss_scale(self) -> float:
        return 1.0 if self._scaler is None else float(self._scaler.get_scale())

    @property
    def has_scaler(self) -> bool:
        return self._scaler is not None

    @property
    def scales_loss(self) -> bool:
        return self._scaler is not None and bool(getattr(self._scaler, "is_enabled", lambda: True)())

    def rate(self) -> float | None:
        """Returns the highest learning rate of the first optimizer."""
        return max((float(group["lr"]) for group in self.optimizers[0].param_groups if group.get("lr") is not None), default=None)

    def clear_gradients(self) -> None:
        self.watch.stepped.clear()
        for slot in self.slots:
            slot.tensor.grad = None

    def check_no_optimizer_step(self) -> None:
        if self.watch.has_stepped:
            raise UsageError("optimizer.step() ran inside the loop over a step's micro-batches; move it after that loop")

    def after_step(self) -> None:
        """Runs when the script has ended its code for a step."""
        self.watch.after_step()
        if not self.keeps_gradients:
            self._check_none_are_kept()
        if not self.has_used_gradients():
            # The script may update its parameters by hand, and clear their gradients only in the next inner loop.
            before, self._weight_sum = self._weight_sum, sum(absolute_sum(slot.tensor) for slot in self.slots)
            self._has_used_gradients = before not in (None, self._weight_sum)

    def has_used_gradients(self) -> bool:
        """Whether the script has ever used or cleared the gradients of a step."""
        self._has_used_gradients |= self.watch.has_stepped
        if not self._has_used_gradients:
            self._has_used_gradients = all(is_used(gradient) or not gradient.any() for gradient in self._gradients())
        return self._has_used_gradients

    def _check_none_are_kept(self) -> None:
        """A loss scaler skips the optimizer on purpose if the gradients are not finite."""
        remedy = "to accumulate gradients with a split model, raise the batch size and set micro_batch_size"
        gradients = [] if self.watch.has_stepped else self._gradients()
        if gradients and all(gradient.isfinite().all() for gradient in gradients):
            raise UsageError(f"no optimizer used the gradients of a step; step an attached one after each inner loop; {remedy}")
        left = [gradient for optimizer in self.optimizers for gradient in gradients_of(optimizer)]
        if self.watch.has_stepped and len(self.watch.stepped) < len(self.optimizers) and left and not any(map(is_used, left)):
            self.watch.warn(f"the gradients of an optimizer that has not stepped are dropped; {remedy}")

    def _gradients(self) -> list[torch.Tensor]:
        return [slot.tensor.grad for slot in self.slots if slot.tensor.grad is not None]

    def optimized_names(self) -> list[list[str]]:
        """Returns the names of each optimizer's parameters, by which a checkpoint's state finds its stage of a pipeline."""
        names = {id(parameter): name for name, parameter in self.model.named_parameters()}
        return [[names.get(id(p), "") for group in optimizer.param_groups for p in group["params"]] for optimizer in self.optimizers]

    def optimizer_tensors(self) -> list[torch.Tensor]:
        return list(tensors_in([list(optimizer.state.values()) for optimizer in self.optimizers]))

    def check_unattached(self) -> None:
        """Looks for objects that the script has forgotten to attach, and that would start anew on a trainer that joins.

        A scheduler or a loss scaler is an error. Of a module, such as a moving average, some values are noted for `stray_warning`.
        """
        kinds = (nn.Module, LRScheduler, ReduceLROnPlateau, GradScaler)
        objects = _living_instances(kinds)
        if any(map(self._is_forgotten, objects)):
            # It may be garbage. Collecting that takes long enough to do it only now.
            del objects
            gc.collect()
            objects = _living_instances(kinds)
            for value in filter(self._is_forgotten, objects):
                problem = worded(
                    "is not attached; pass it to attach() too", f"is unknown to the Trainer; hand it over, or use {other_commands()}"
                )
                raise UsageError(f"the script's {type(value).__name__} {problem}")
        states = [value.state_dict() for value in [*self.others, self.framework] if value is not None]
        states += [] if self.framework is None else [module.state_dict() for module in self.framework.modules()]
        known = {tensor.data_ptr() for tensor in tensors_in([list(self.model.parameters()), states])}
        for value in objects:
            if isinstance(value, nn.Module) and any(p.data_ptr() not in known for p in _own_parameters(value)):
                self._strays.append((weakref.ref(value), _watched_sums(value)))

    def _is_forgotten(self, value: Any) -> bool:
        if isinstance(value, nn.Module) or value in _retired:
            return False
        if any(value is known for known in self._with_schedulers()):
            return False
        if isinstance(value, GradScaler):
            return value.is_enabled()
        return any(getattr(value, "optimizer", None) is optimizer for optimizer in self.optimizers)

    def stray_warning(self) -> str | None:
        """Returns a warning the first time that such a module has changed. It may be a harmless copy, so the job continues."""
        changed = next((module for ref, sums in self._strays if (module := ref()) is not None and _watched_sums(module) != sums), None)
        if changed is None:
            return None
        self._strays = []
        unshared = worded("is not attached", "the trainers do not share")
        remedy = worded("pass that module to attach() too", "keep that module in an attribute of a callback")
        return (
            f"the script changes a {type(changed).__name__} in a module that {unshared}, such as a moving average; "
            f"a trainer that joins or resumes would start it anew, so {remedy}"
        )


def _without_accelerate(objects: list[Any]) -> list[Any]:
    """Replaces the optimizers and schedulers that Accelerate has prepared with those that they wrap, and adds its loss scaler."""
    unwrapped, scalers = [], {}
    for value in objects:
        if type(value).__name__ == "AcceleratedOptimizer":
            if value.gradient_state.num_steps > 1:
                raise UsageError("the job accumulates gradients itself; to keep gradient_accumulation_steps, use gradmesh.accelerate")
            if value.scaler is not None:
                scalers[id(value.scaler)] = value.scaler
            value = value.optimizer
        unwrapped.append(value.scheduler if type(value).__name__ == "AcceleratedScheduler" else value)
    return unwrapped + [scaler for scaler in scalers.values() if not any(scaler is value for value in unwrapped)]


def _living_instances(kinds: tuple[type, ...]) -> list[Any]:
    """The imported libraries have a million objects. Unlike a comprehension, these iterators visit them without running Python code."""
    objects = gc.get_objects()
    return list(itertools.compress(objects, map(issubclass, map(type, objects), itertools.repeat(kinds))))


def _own_parameters(module: nn.Module) -> list[torch.Tensor]:
    values = own_parameters(module).values()
    return [p for p in values if type(p) is nn.Parameter and p.is_floating_point() and p.layout == torch.strided and not p.is_meta]


def _watched_sums(module: nn.Module) -> list[float]:
    return [p.detach().flatten()[:_WATCHED_VALUES].cpu().double().nan_to_num().norm().item() for p in _own_parameters(module)]
