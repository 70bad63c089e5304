"""Shards the objects that a script has attached, so that the script's own code still works on them.

The parameters, their gradients and the optimizer's state become `DTensor`s, as with FSDP2 under torchrun.
"""

import contextlib
import math
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import register_fsdp_forward_method
from torch.distributed.tensor import DTensor, Shard

from ...compat.torch import own_parameters, uncompiled
from ...compat.torch_distributed import checking_assigned_data, local_tensor, reading_whole_tensors
from ...compat.torch_tensors import get_total_norm, replacing_total_norm, tree_map_only
from ...errors import UsageError
from ...node.channel import bytes_of
from ...parts.building import initial_values_of
from ...parts.deferred import replace_data
from ...parts.export import Exporter
from ...parts.fsdp import ShardDriver
from ...parts.split import Peers, Piece, rows_of, sharded_pieces, sharding_warnings
from .placement import DeferredMoves

# The methods through which Hugging Face and Lightning use a module's layers without calling the module.
_FORWARD_METHODS = ("generate", "training_step", "validation_step", "test_step", "predict_step")


class ShardedObjects:
    """A script's modules and optimizers under `--shard`. The constructor shards them in place, and needs no other part.

    For each micro-batch, all parts do this inside `group.computing()`: they enclose each of the script's backward passes in
    `backward_pass`, and then call `end_micro_batch`. The parameters then have the mean gradients of the replica's micro-batch.

    Args:
        model: The module whose `state_dict` is the job's result.
        modules: All attached modules, including those that are not trained.
        optimizers: The attached optimizers, which get the sharded parameters.
        processors: The tokenizers and processors to save with the model.
        peers: The other parts of the replica.
        moves: The moves to devices that the script has asked for.
        scratch: A folder for temporary files.
    """

    def __init__(
        self,
        model: nn.Module,
        modules: Sequence[nn.Module],
        optimizers: Sequence[torch.optim.Optimizer],
        processors: Sequence[Any],
        peers: Peers,
        moves: DeferredMoves,
        scratch: str,
    ) -> None:
        self._model, self._peers, self._scratch = model, peers, scratch
        self._exporter = Exporter(model, processors)
        self.driver = ShardDriver(peers, moves.device_of(model))
        self.group = self.driver.group
        initial = initial_values_of(model)
        self.signature = initial.signature()
        self.warnings = [*initial.warnings("the function of gradmesh.build()"), *sharding_warnings(model)]
        self._pieces: dict[nn.Parameter, Piece] = {}
        # This part's weight at each backward pass of the current micro-batch.
        self._weights: list[float] = []
        # Whether `state_dict()` gives whole tensors, and the latest such dictionary with its tensors by their parameters.
        self._gathers_state = False
        self._gathered: tuple[Any, dict[nn.Parameter, torch.Tensor]] = (None, {})

        roots = _roots_of([uncompiled(module) for module in modules])
        moves.finish(roots)
        for root in roots:
            self._shard(root)
        replacements = {piece.parameter: sharded for sharded, piece in self._pieces.items()}
        for optimizer in optimizers:
            self._redirect(optimizer, replacements)
        for old, new in replacements.items():
            _Replaced.turn(old, new)
        # A script may use its model until its process ends, so only tests close these.
        self.patches = contextlib.ExitStack()
        self.patches.enter_context(replacing_total_norm(self.total_norm))
        self.patches.enter_context(reading_whole_tensors(self.whole))
        self.patches.enter_context(checking_assigned_data(_refuse_assignment))

    def piece_of(self, parameter: nn.Parameter) -> Piece:
        """Returns what this part holds of a sharded parameter."""
        return self._pieces[parameter]

    @contextlib.contextmanager
    def backward_pass(self, weight: float) -> Iterator[None]:
        """Encloses a backward pass of this part's mean loss, which counts with `weight`."""
        self._weights.append(weight)
        total = self._total_weight(weight, is_backward=True)
        self.driver.weight = weight / total if total > 0 else 0
        yield
        self.driver.end_backward()

    def end_micro_batch(self, loss: float, weight: float) -> tuple[float, float]:
        """Takes this part's mean loss and its weight, and returns those of the replica."""
        earlier_weights, self._weights = self._weights, []
        total = self._total_weight(weight, is_backward=False)
        if any(earlier != weight for earlier in earlier_weights):
            raise UsageError("with --shard, step.weight must be set before backward()")
        # A batch without labels may have a loss of NaN.
        (loss_sum,), used = self.driver.end_micro_batch([loss * weight if weight > 0 else 0])
        for parameter, piece in self._pieces.items():
            if piece not in used:
                parameter.grad = None
        return loss_sum / total if total > 0 else math.nan, total

    def sum_over_trainers(self, values: torch.Tensor, over_replicas: Callable[[torch.Tensor], torch.Tensor] | None) -> torch.Tensor:
        """Sums over the replicas and then over the parts, so that all parts learn if the first was interrupted. That gives NaN."""
        if over_replicas is not None:
            # While it waits for other replicas, this part cannot help its own.
            self.group.agree()
            values = over_replicas(values)
        sums = self.group.sum(values)
        return sums.fill_(math.nan) if self.group.is_broken else sums

    def save_result(self, path: str, metadata: dict[str, str]) -> list[str]:
        """Writes the model, and returns the names of the further files next to it. All parts must call it, and the first one writes.

        From then on, `state_dict()` gives whole tensors.
        """
        tensors = dict([*self._model.named_parameters(), *self._model.named_buffers()])
        files = []
        if self._peers.index == 0:
            files = self._exporter.write(path, metadata, lambda name: [self.whole(tensors[name])])
        else:
            for name in self._exporter.names:
                self.whole(tensors[name])
        self.gather_state()
        return files

    def gather_state(self) -> None:
        """Makes `state_dict()` give whole tensors from now on."""
        self._gathers_state = True

    def whole(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns a copy of a sharded tensor on the host, and any other tensor as it is. All parts must call it.

        The copy is a mapped file, whose pages the kernel can drop when memory is short. The parts of one node write and map the same one.
        """
        if not isinstance(tensor, DTensor):
            return tensor
        if not _has_rows(tensor) or tensor.numel() == 0:
            with torch.no_grad():
                return tensor.full_tensor().detach().cpu()
        if self.group.spans_nodes:
            return self._gather_into_file(tensor)
        rows = rows_of(len(tensor), self._peers.index, self._peers.count)
        with tempfile.TemporaryFile(dir=self._scratch) as own:
            is_first = self._peers.index == 0
            pid, descriptor = self.group.sum(torch.tensor([os.getpid(), own.fileno()]) * is_first).tolist()
            if pid == 0:
                # The group is broken, or only checks the script and has no other parts.
                return torch.zeros(tensor.shape, dtype=tensor.dtype)
            path = f"/proc/{pid}/fd/{descriptor}"
            with open(path, "r+b") as file:
                file.seek(rows.start * tensor.shape[1:].numel() * tensor.element_size())
                file.write(bytes_of(local_tensor(tensor)))
            self.group.sum(torch.zeros(1))
            values = torch.from_file(path, shared=False, size=tensor.numel(), dtype=tensor.dtype)
            # The file must stay open until all parts have mapped it.
            self.group.sum(torch.zeros(1))
        return values.view(tensor.shape)

    def _gather_into_file(self, tensor: DTensor) -> torch.Tensor:
        with torch.no_grad(), tempfile.TemporaryFile(dir=self._scratch) as file:
            file.write(bytes_of(tensor.full_tensor()))
            file.flush()
            path = f"/proc/self/fd/{file.fileno()}"
            return torch.from_file(path, shared=False, size=tensor.numel(), dtype=tensor.dtype).view(tensor.shape)

    @torch.no_grad()
    def total_norm(
        self, tensors: torch.Tensor | Iterable[torch.Tensor], norm_type: float = 2, error_if_nonfinite: bool = False, foreach: Any = None
    ) -> torch.Tensor:
        """Replaces PyTorch's function behind `clip_grad_norm_`, whose result would be a `DTensor` with only this part's share."""
        tensors = [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
        if not any(_has_rows(tensor) for tensor in tensors):
            return get_total_norm(tensors, norm_type, error_if_nonfinite, foreach)
        # A tensor that all parts have counts on the first one.
        own = [local_tensor(tensor) for tensor in tensors if _has_rows(tensor) or self._peers.index == 0]
        norms = torch.zeros(self._peers.count, device=self.group.device)
        norms[self._peers.index] = get_total_norm([tensor for tensor in own if tensor.numel() > 0], norm_type, False, foreach)
        return get_total_norm(self.group.sum(norms), norm_type, error_if_nonfinite, False)

    def _total_weight(self, weight: float, is_backward: bool) -> float:
        backward_passes, total = self.group.sum(torch.tensor([is_backward, weight], dtype=torch.float64)).tolist()
        if backward_passes not in (0, self._peers.count):
            raise UsageError("with --shard, call backward() for every micro-batch; to leave one out, set step.weight = 0 before that")
        return float(total)

    def _shard(self, root: nn.Module) -> None:
        initial = initial_values_of(root)
        pieces = sharded_pieces(root, self._peers.index, self._peers.count)
        self.driver.shard(root, pieces, lambda piece: initial.read(piece.name, piece.rows).to(self.group.device), keeps_root=False)
        self._pieces |= {root.get_parameter(piece.name): piece for piece in pieces}
        for layer in root.modules():
            # PyTorch sets an attribute on this hook, which a method does not allow.
            layer.register_state_dict_post_hook(lambda *arguments: self._gather_state(*arguments))
            layer.register_load_state_dict_pre_hook(self._divide_state)
        for method in _FORWARD_METHODS:
            if hasattr(root, method):
                register_fsdp_forward_method(root, method)

    def _redirect(self, optimizer: torch.optim.Optimizer, replacements: dict[nn.Parameter, nn.Parameter]) -> None:
        for group in optimizer.param_groups:
            group["params"][:] = [replacements.get(parameter, parameter) for parameter in group["params"]]
        for old, new in replacements.items():
            if old not in optimizer.state:
                continue
            state = optimizer.state[new] = optimizer.state.pop(old)
            for key, value in state.items():
                if not isinstance(value, torch.Tensor) or value.ndim == 0:
                    continue
                if value.is_meta or value.shape != old.shape:
                    raise UsageError(f"the state '{key}' of {type(optimizer).__name__} cannot be sharded; use another optimizer")
                state[key] = self._divide(value)

    def _divide(self, whole: torch.Tensor) -> torch.Tensor:
        rows = rows_of(len(whole), self._peers.index, self._peers.count)
        return self.driver.distribute(whole.detach()[rows].to(self.group.device, copy=True), whole.shape)

    def _gather_state(self, layer: nn.Module, state: dict[str, Any], prefix: str, _metadata: Any) -> None:
        if not self._gathers_state:
            return
        if self._gathered[0] is not state:
            self._gathered = (state, {})
        # Tied weights stay one tensor.
        known = self._gathered[1]
        for key, parameter in own_parameters(layer).items():
            if parameter is not None and isinstance(state.get(prefix + key), DTensor):
                if parameter not in known:
                    known[parameter] = self.whole(parameter)
                state[prefix + key] = known[parameter]

    def _divide_state(self, layer: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        for key, parameter in own_parameters(layer).items():
            value = state.get(prefix + key)
            if not isinstance(parameter, DTensor) or not isinstance(value, torch.Tensor) or isinstance(value, DTensor):
                continue
            if value.shape == parameter.shape:
                state[prefix + key] = self._divide(value)


class _Replaced(nn.Parameter):
    """A parameter from before `attach()` that the script may still hold, as in a list for clipping. It stands for the sharded one."""

    replacement: nn.Parameter

    @classmethod
    def turn(cls, old: nn.Parameter, new: nn.Parameter) -> None:
        replace_data(old, torch.empty(old.shape, dtype=old.dtype, device="meta"))
        old.__class__ = cls
        vars(old)["replacement"] = new

    @classmethod
    def __torch_function__(cls, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = tree_map_only(cls, lambda parameter: parameter.replacement, (args, kwargs or {}))
        return function(*args, **kwargs)


def check_gradient_input(tensor: Any) -> None:
    """The graph has gathered copies instead of the sharded parameters, so those would get no gradient."""
    if isinstance(tensor, DTensor | _Replaced):
        raise UsageError("with --shard, torch.autograd.grad() and backward(inputs=...) cannot reach the parameters; use loss.backward()")


def _refuse_assignment() -> None:
    raise UsageError("with --shard, an assignment to the .data of a parameter or a gradient has no effect; use .data.copy_() instead")


def _roots_of(modules: list[nn.Module]) -> list[nn.Module]:
    """Returns the modules with parameters that no other one contains."""
    modules = [module for module in modules if next(module.parameters(), None) is not None]
    inner = {layer for module in modules for layer in module.modules() if layer is not module}
    roots = [module for module in modules if module not in inner]
    parameters = [parameter for root in roots for parameter in root.parameters()]
    if len(set(parameters)) < len(parameters):
        raise UsageError("two attached modules share parameters, which --shard cannot do; attach one module that contains both")
    return roots


def _has_rows(tensor: torch.Tensor) -> bool:
    return isinstance(tensor, DTensor) and tensor.placements == (Shard(0),)
