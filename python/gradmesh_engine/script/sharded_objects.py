"""Shards the objects that a script has attached, so that the script's own code still works on them.

The parameters, their gradients and the optimizer's state become `DTensor`s, as with FSDP2 under torchrun.
"""

import math
import os
import tempfile
from collections.abc import Callable, Iterable, Sequence
from typing import Any, ClassVar

import torch
from torch import nn
from torch.distributed.fsdp import register_fsdp_forward_method
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.utils._pytree import tree_map_only

from ..channel import Message, bytes_of
from ..errors import UsageError
from ..parts.building import initial_values_of, replace_data
from ..parts.export import Exporter
from ..parts.fsdp import ShardedModule, rows_of
from ..parts.shard_group import ShardGroup
from ..parts.split import Mates, Piece
from ..pretrained import Pretrained
from ..tensors import lay_out
from .attached import Attached
from .placement import DeferredMoves

# The methods through which Hugging Face and Lightning use a module's layers without calling the module.
_FORWARD_METHODS = ("generate", "training_step", "validation_step", "test_step", "predict_step")
# The methods through which values leave a tensor, also for torch.save(). A `DTensor` would give only this part's share, or fail.
_READING_METHODS = ("item", "tolist", "numpy", "__bool__", "__int__", "__float__", "__format__", "__reduce_ex__")
_own_total_norm = torch.nn.utils.get_total_norm


class ShardedAttached(Attached):
    """Its `slots` and `frozen` hold this part's rows as ordinary tensors."""

    def __init__(self, objects: Sequence[Any], settings: Message, mates: Mates, moves: DeferredMoves) -> None:
        self._mates, self._moves = mates, moves
        self._scratch = os.path.dirname(settings["source"])
        self.modules: list[ShardedModule] = []
        # The module and the piece of each sharded parameter.
        self._origins: dict[nn.Parameter, tuple[ShardedModule, Piece]] = {}
        # Whether `state_dict()` gives whole tensors, and the latest such dictionary with its tensors by their parameters.
        self.gathers_state = False
        self._gathered: tuple[Any, dict[nn.Parameter, torch.Tensor]] = (None, {})
        super().__init__(objects)
        self.whole_slots = self.slots
        self.parameters = [slot.tensor for slot in self.slots]
        self.pieces = [self._origins[parameter][1] for parameter in self.parameters]
        self.slots = lay_out([(slot.name, _local(slot.tensor).detach()) for slot in self.slots])
        self.frozen = {name: _local(parameter) for name, parameter in self.frozen.items()}
        torch.nn.utils.clip_grad._get_total_norm = torch.nn.utils.get_total_norm = self._total_norm
        for method in _READING_METHODS:
            setattr(DTensor, method, self._on_whole(method))

    def _prepare(self, trained: list[nn.Module]) -> None:
        self.exporter = Exporter(self.model, self.processors)
        self.signature = initial_values_of(self.model).signature()
        self.group = ShardGroup(self._mates, self._moves.device_of(self.model))
        others = [getattr(value, "_orig_mod", value) for value in self.others if isinstance(value, nn.Module)]
        modules = [module for module in trained + others if next(module.parameters(), None) is not None]
        roots = [module for module in modules if not any(module in set(other.modules()) for other in modules if other is not module)]
        parameters = [parameter for root in roots for parameter in root.parameters()]
        if len(set(parameters)) < len(parameters):
            raise UsageError("two attached modules share parameters, which --shard cannot do; attach one module that contains both")
        self._moves.finish(roots)
        replacements = {old: new for root in roots for old, new in self._shard(root).items()}
        for optimizer in self.optimizers:
            self._redirect(optimizer, replacements)
        for old, new in replacements.items():
            replace_data(old, torch.empty_like(old, device="meta"))
            old.__class__, old.replacement = _Replaced, new

    def _shard(self, root: nn.Module) -> dict[nn.Parameter, nn.Parameter]:
        initial, device = initial_values_of(root), self.group.device
        module = ShardedModule(root, self.group, lambda piece: initial.read(piece.name, piece.rows).to(device), keeps_root=False)
        self.modules.append(module)
        for layer in root.modules():
            layer.register_state_dict_post_hook(lambda *arguments: self._gather_state(*arguments))
            layer.register_load_state_dict_pre_hook(self._divide_state)
        for method in _FORWARD_METHODS:
            if hasattr(root, method):
                register_fsdp_forward_method(root, method)
        replacements = {piece.parameter: root.get_parameter(piece.name) for piece in module.pieces}
        self._origins |= {replacements[piece.parameter]: (module, piece) for piece in module.pieces}
        return replacements

    def _redirect(self, optimizer: torch.optim.Optimizer, replacements: dict[nn.Parameter, nn.Parameter]) -> None:
        for group in optimizer.param_groups:
            group["params"][:] = [replacements.get(parameter, parameter) for parameter in group["params"]]
        for old in [parameter for parameter in optimizer.state if parameter in replacements]:
            state = optimizer.state[replacements[old]] = optimizer.state.pop(old)
            for key, value in state.items():
                if isinstance(value, torch.Tensor) and value.ndim > 0:
                    if value.is_meta or value.shape != old.shape:
                        raise UsageError(f"the state '{key}' of {type(optimizer).__name__} cannot be sharded; use another optimizer")
                    state[key] = self._divide(value)

    def distribute(self, local: torch.Tensor, shape: Sequence[int] | None) -> torch.Tensor:
        """Returns the `DTensor` of which this part has some rows, or without a `shape` one of which each part has all."""
        if shape is None:
            return DTensor.from_local(local, self.group.mesh, [Replicate()], run_check=False)
        stride = torch.empty(shape, device="meta").stride()
        return DTensor.from_local(local, self.group.mesh, [Shard(0)], run_check=False, shape=torch.Size(shape), stride=stride)

    def whole(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns a copy of a sharded tensor on the host. All parts must call it.

        The parts write their rows into one file, which each of them maps. The kernel can therefore drop its pages when memory is short.
        """
        if not isinstance(tensor, DTensor) or tensor.placements != (Shard(0),) or tensor.numel() == 0:
            return tensor.detach().full_tensor().cpu() if isinstance(tensor, DTensor) else tensor
        rows = rows_of(len(tensor), self._mates.index, self._mates.count)
        with tempfile.TemporaryFile(dir=self._scratch) as own:
            pid, descriptor = self.group.sum(torch.tensor([os.getpid(), own.fileno()]) * (self._mates.index == 0)).tolist()
            path = f"/proc/{pid}/fd/{descriptor}"
            if pid == 0:
                # The node that checks the script has no other parts.
                return torch.zeros(tensor.shape, dtype=tensor.dtype)
            with open(path, "r+b") as file:
                file.seek(rows.start * math.prod(tensor.shape[1:]) * tensor.element_size())
                file.write(bytes_of(_local(tensor)))
            self.group.sum(torch.zeros(1))
            values = torch.from_file(path, shared=False, size=tensor.numel(), dtype=tensor.dtype)
            self.group.sum(torch.zeros(1))
        return values.view(tensor.shape)

    def _on_whole(self, method: str) -> Callable[..., Any]:
        return lambda tensor, *args, **kwargs: getattr(self.whole(tensor), method)(*args, **kwargs)

    def hold_slots(self) -> None:
        """Makes the modules compute with the slots' tensors, after those have moved."""
        for slot, parameter in zip(self.slots, self.parameters, strict=True):
            module, piece = self._origins[parameter]
            module.hold(piece.name, slot.tensor)

    def is_padded(self, parameter: nn.Parameter) -> bool:
        module, piece = self._origins[parameter]
        return module.is_padded(piece.name)

    def take_gradients(self, used: dict[ShardedModule, set[str]]) -> None:
        """Moves the gradients from the parameters to the slots. FSDP2 has zeros for those that no part has used."""
        for slot, parameter in zip(self.slots, self.parameters, strict=True):
            module, piece = self._origins[parameter]
            gradient, parameter.grad = parameter.grad, None
            slot.tensor.grad = _local(gradient).view(slot.shape) if gradient is not None and piece.name in used[module] else None

    def give_gradients(self) -> None:
        for slot, parameter in zip(self.slots, self.parameters, strict=True):
            gradient, slot.tensor.grad = slot.tensor.grad, None
            parameter.grad = None if gradient is None else self.distribute(gradient, parameter.shape)

    def clear_gradients(self) -> None:
        super().clear_gradients()
        for parameter in self.parameters:
            parameter.grad = None

    def _gradients(self) -> list[torch.Tensor]:
        gradients = [parameter.grad for parameter in self.parameters if parameter.grad is not None]
        # Only another part may have the value that is not finite.
        return [self._total_norm(gradients, math.inf)] if gradients else []

    def pretrained(self) -> Pretrained:
        return Pretrained(self.model, self.parameters, self.processors)

    def optimizer_tensors(self) -> list[torch.Tensor]:
        return [_local(tensor) for tensor in super().optimizer_tensors()]

    def _divide(self, whole: torch.Tensor) -> torch.Tensor:
        rows = rows_of(len(whole), self._mates.index, self._mates.count)
        return self.distribute(whole.detach()[rows].to(self.group.device, copy=True), whole.shape)

    def _gather_state(self, layer: nn.Module, state: dict[str, Any], prefix: str, _metadata: Any) -> None:
        if not self.gathers_state:
            return
        if self._gathered[0] is not state:
            self._gathered = (state, {})
        # Tied weights stay one tensor.
        known = self._gathered[1]
        for key, parameter in layer._parameters.items():
            if isinstance(state.get(prefix + key), DTensor):
                state[prefix + key] = known[parameter] = known[parameter] if parameter in known else self.whole(parameter)

    def _divide_state(self, layer: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        for key, parameter in layer._parameters.items():
            value: Any = state.get(prefix + key)
            if isinstance(parameter, DTensor) and type(value) in (torch.Tensor, nn.Parameter) and value.shape == parameter.shape:
                state[prefix + key] = self._divide(value)

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def _total_norm(
        self, tensors: torch.Tensor | Iterable[torch.Tensor], norm_type: float = 2, error_if_nonfinite: bool = False, foreach: Any = None
    ) -> torch.Tensor:
        """Replaces PyTorch's function behind `clip_grad_norm_`, whose result would be a `DTensor` with only this part's share."""
        tensors = [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
        is_sharded = [isinstance(tensor, DTensor) and tensor.placements == (Shard(0),) for tensor in tensors]
        if not any(is_sharded):
            return _own_total_norm(tensors, norm_type, error_if_nonfinite, foreach)
        own = [_local(tensor) for tensor, sharded in zip(tensors, is_sharded, strict=True) if sharded or self._mates.index == 0]
        norms = torch.zeros(self._mates.count, device=self.group.device)
        norms[self._mates.index] = _own_total_norm([tensor for tensor in own if tensor.numel() > 0], norm_type, False, foreach)
        return _own_total_norm(self.group.sum(norms), norm_type, error_if_nonfinite, False)


class _Replaced(nn.Parameter):  # type: ignore[misc]
    """A parameter from before `attach()` that the script may still hold, as in a list for clipping. It stands for the sharded one."""

    replacement: ClassVar[nn.Parameter]

    @classmethod
    def __torch_function__(cls, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = tree_map_only(cls, lambda parameter: parameter.replacement, (args, kwargs or {}))
        return function(*args, **kwargs)


def _local(tensor: torch.Tensor) -> torch.Tensor:
    return tensor._local_tensor if isinstance(tensor, DTensor) else tensor
