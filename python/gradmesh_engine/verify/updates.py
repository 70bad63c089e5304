"""Watches the optimizer steps of any PyTorch program through global hooks, so that a port and its original are seen in the same way."""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from ..compat.torch import intercepting_backward, uncompiled, without_compiling
from ..data.batches import tensors_in
from ..step.noise import ConstantNoise
from ..user_code import user_variables
from .draws import Draws
from .gradients import gradient_norm
from .printed import watching_output
from .values import Values, leaves

# These entries of a parameter group do not affect an update.
_UNCOMPARED = ("params", "param_names", "initial_lr", "foreach", "fused")
_MAX_LINES = 100_000


class UpdateWatcher(ABC):
    """An update is a call of any optimizer's `step`. Dropout and other noise inside modules are constant while this watches."""

    def __init__(self, draws: Draws) -> None:
        self.updates = 0
        self.draws = draws
        self.noise = ConstantNoise()
        # Whether the next update is described with its weights, and the lines that the script has printed after each number of updates.
        self.is_thorough = True
        self.printed: list[tuple[int, str]] = []
        # Whether the forward passes belong to no update, as in the check of the loss.
        self.is_in_trial = False
        self._names: dict[int, str] = {}
        self._calls: list[contextlib.ExitStack] = []
        self._optimizer_depth = 0
        # The first layer with parameters that has been called for this update, its inputs' shapes, and the sum of their magnitudes.
        self._first_layer: nn.Module | None = None
        self._input_shapes: list[list[int]] = []
        self._input_sum = self._input_checksum = 0.0
        self._patches = contextlib.ExitStack()

    def install(self) -> None:
        """Watches for the rest of the process."""
        register_module_forward_pre_hook(self._enter_module)
        register_module_forward_hook(self._leave_module, always_call=True)
        register_optimizer_step_pre_hook(self._enter_optimizer)
        register_optimizer_step_post_hook(self._leave_optimizer)
        self._patches.enter_context(without_compiling())
        self._patches.enter_context(self.draws.installed())
        self._patches.enter_context(intercepting_backward(self.run_backward))
        self._patches.enter_context(watching_output(self._note_line))

    def _note_line(self, text: str) -> None:
        if not self.is_in_trial and len(self.printed) < _MAX_LINES:
            self.printed.append((self.updates, text))

    @abstractmethod
    def before_update(self, parameters: list[torch.Tensor], state: dict[str, Any]) -> None:
        """Runs when an optimizer's gradients are complete."""

    @abstractmethod
    def after_update(self, weights: list[Any]) -> None: ...

    def expect_next(self) -> None:  # noqa: B027
        """Runs when an update has been counted."""

    @contextlib.contextmanager
    def constant_noise(self) -> Iterator[None]:
        """Noise that has been replaced must not look like a draw, once the seeds are those of `draws`."""
        devices = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []
        with torch.random.fork_rng(devices, enabled=self.draws.has_seeded), self.noise:
            yield

    def run_backward(self, _tensors: Any, run: Callable[[], None]) -> None:
        if not self.is_in_trial:
            self.draws.before_backward()
        with self.constant_noise():
            run()
        self.draws.seed()

    def is_name_of_weight(self, name: str) -> bool:
        """Whether a path in a checkpoint ends in the name of a parameter."""
        return any(f".{name}".endswith(f".{own}") for own in self._names.values())

    def name_of(self, parameter: torch.Tensor) -> str:
        return self._names.get(id(parameter), f"one of shape {list(parameter.shape)}")

    def _enter_module(self, module: nn.Module, inputs: Any) -> None:
        self._calls.append(contextlib.ExitStack())
        if len(self._calls) == 1:
            # A lazy layer draws its weights in its first call, which a port makes before anything watches it.
            if self.updates > 0 or not any(map(is_lazy, module.parameters())):
                self._calls[0].enter_context(self.constant_noise())
            self._names = {id(parameter): name for name, parameter in uncompiled(module).named_parameters()} | self._names
        if self.is_in_trial or not torch.is_grad_enabled():
            return
        if self._first_layer is None and list(module.parameters(recurse=False)):
            self._first_layer = module
        if module is self._first_layer:
            self._input_checksum += sum(map(_checksum_of_rows, tensors_in(inputs)))
            self._input_shapes += [list(tensor.shape) for tensor in tensors_in(inputs) if not tensor.is_nested][:1]
            self._input_sum += sum(float(tensor.detach().abs().sum()) for tensor in tensors_in(inputs) if tensor.dtype != torch.bool)

    def _leave_module(self, *_: Any) -> None:
        self._calls.pop().close()

    def _enter_optimizer(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        # An optimizer may call the one that it wraps or extends.
        self._optimizer_depth += 1
        if self._optimizer_depth > 1:
            return None
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            self._observe(optimizer)
            return None

        # Lightning computes its gradients in the closure.
        def observed() -> Any:
            loss = closure()
            self._observe(optimizer)
            return loss

        return ((args[0], observed, *args[2:]), kwargs) if len(args) > 1 else (args, kwargs | {"closure": observed})

    def _leave_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        self._optimizer_depth -= 1
        if self._optimizer_depth == 0:
            self.after_update(_weights_of(optimizer) if self.is_thorough else [])
            self.updates += 1
            self.draws.end_update()
            self.expect_next()

    def _observe(self, optimizer: Optimizer) -> None:
        groups = [{key: value for key, value in group.items() if key not in _UNCOMPARED} for group in optimizer.param_groups]
        state = {
            "settings": {"class": type(optimizer).__name__, **dict(leaves("param_groups", groups))},
            "inputs": self._input_sum,
            "input_checksum": self._input_checksum,
            "input_shapes": sorted(self._input_shapes),
            "draws": sorted(self.draws.in_passes),
            "norm": gradient_norm([parameter.grad for parameter in _parameters_of(optimizer)]),
        }
        if self.is_thorough:
            state |= {"weights": _weights_of(optimizer), "modules": _module_values()}
        self._first_layer, self._input_shapes = None, []
        self._input_sum = self._input_checksum = 0.0
        self.before_update(_parameters_of(optimizer), state)


def _checksum_of_rows(tensor: torch.Tensor) -> float:
    """Returns a sum over the rows that depends on the place of each value in its row, so that it shows a flipped image too."""
    if tensor.is_nested or tensor.layout != torch.strided or tensor.is_complex() or tensor.ndim == 0 or tensor.numel() == 0:
        return 0.0
    rows = tensor.detach().reshape(len(tensor), -1)
    weights = torch.arange(1, rows.shape[1] + 1, dtype=torch.float32, device=rows.device).sqrt()
    return float((rows * weights).sum(1, dtype=torch.float64).square().sum())


def _parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    """A port may leave out of its optimizer what stays frozen."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    return [parameter for parameter in parameters if parameter.requires_grad or parameter.grad is not None]


def _weights_of(optimizer: Optimizer) -> list[Any]:
    return [value for parameter in _parameters_of(optimizer) for _, value in leaves("", parameter)]


def _module_values() -> Values:
    """Returns the parameters and buffers of the modules in the script's variables, such as a moving average."""
    modules = {name: uncompiled(value) for name, value in user_variables().items() if issubclass(type(value), nn.Module)}
    return dict(leaves("", {name: dict([*module.named_parameters(), *module.named_buffers()]) for name, module in modules.items()}))
