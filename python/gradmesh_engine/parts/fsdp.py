"""Shards a module with FSDP2. This is the only file that uses FSDP2's private attributes."""

import zlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor

from ..blocks import repeated_blocks
from ..errors import UsageError, examples
from .shard_group import ShardGroup
from .split import Piece


def rows_of(length: int, index: int, count: int) -> slice:
    """Divides rows as FSDP2 does. The last parts may get fewer, or none."""
    share = -(-length // count)
    return slice(min(length, index * share), min(length, (index + 1) * share))


def pieces_of(model: nn.Module, index: int, count: int) -> list[Piece]:
    pieces = []
    for name, parameter in model.named_parameters():
        if parameter.ndim > 0:
            pieces.append(Piece(name, parameter, rows_of(len(parameter), index, count)))
        elif parameter.requires_grad:
            raise UsageError(f"the parameter '{name}' is a scalar, which FSDP2 cannot shard; give it the shape [1]")
        else:
            pieces.append(Piece(name, parameter, is_copy=index > 0))
    if len({piece.parameter.dtype for piece in pieces if piece.parameter.requires_grad}) > 1:
        names = [piece.name for piece in pieces if piece.parameter.requires_grad and piece.parameter.dtype != torch.float32]
        raise UsageError(f"FSDP2 needs one type for all trained parameters, but only some are float32; convert {examples(names)}")
    return pieces


def _units_of(model: nn.Module) -> list[nn.Module]:
    """Returns the modules whose parameters are gathered together. The root has those of no block, and of blocks that share one."""
    blocks = [block for _, block in repeated_blocks(model)]
    uses = [id(parameter) for _, parameter in model.named_parameters(remove_duplicate=False)]
    shared = {key for key in set(uses) if uses.count(key) > 1} if len(set(uses)) < len(uses) else set()

    def is_separate(block: nn.Module) -> bool:
        own = [id(parameter) for _, parameter in block.named_parameters(remove_duplicate=False)]
        return all(own.count(key) == uses.count(key) for key in shared.intersection(own))

    return [*filter(is_separate, blocks), model]


class ShardedModule:
    """Outside of its forward and backward passes, the module's parameters are `DTensor`s. Their gradients are sums over the parts."""

    def __init__(self, model: nn.Module, group: ShardGroup, read: Callable[[Piece], torch.Tensor], keeps_root: bool) -> None:
        """`read` returns a piece's values on the device.

        With `keeps_root`, the parameters outside of the blocks stay gathered from the forward pass until the backward pass or `reshard`.
        """
        self.pieces = pieces_of(model, group.rank(), group.size())
        # The factor of this part's gradients in the sum. With 0, they may be NaN.
        self.weight = 1.0
        self._model, self._group = model, group
        self._states: dict[str, Any] = {}
        self._parameter_groups: list[Any] = []
        self._used: set[str] = set()
        self._order = 0
        owners: dict[int, list[tuple[nn.Module, str]]] = {}
        for module in model.modules():
            for key, parameter in module._parameters.items():
                owners.setdefault(id(parameter), []).append((module, key))
        remaining = {id(piece.parameter): piece for piece in self.pieces}
        for number, unit in enumerate(_units_of(model)):
            pieces = [remaining.pop(id(parameter)) for parameter in unit.parameters() if id(parameter) in remaining]
            for piece in pieces:
                # FSDP2 wants whole tensors. Memory that is never written takes no pages on a CPU.
                whole = piece.parameter
                values = read(piece) if piece.rows is None else torch.empty(whole.shape, dtype=whole.dtype, device=group.device)
                replacement = nn.Parameter(values, whole.requires_grad)
                for module, key in owners[id(whole)]:
                    module._parameters[key] = replacement
            self._shard(unit, number, {owners[id(piece.parameter)][0]: piece.name for piece in pieces}, unit is model and keeps_root)
            for piece in pieces:
                if piece.rows is not None:
                    self.hold(piece.name, read(piece))
                    layer, key = owners[id(piece.parameter)][0]
                    if unit is model and layer is not model:
                        layer.register_forward_pre_hook(partial(_check_gathered, piece.name, key))
                        if len(owners[id(piece.parameter)]) > 1 and _is_plain_embedding(layer):
                            layer.register_forward_hook(_add_gradient_in_place, prepend=True)

    def _shard(self, unit: nn.Module, number: int, names: dict[tuple[nn.Module, str], str], stays_gathered: bool) -> None:
        scalars = {parameter for parameter in unit.parameters() if parameter.ndim == 0}
        policy = MixedPrecisionPolicy(reduce_dtype=torch.float32)
        fully_shard(unit, mesh=self._group.mesh, reshard_after_forward=not stays_gathered, mp_policy=policy, ignored_params=scalars)
        unit.register_forward_pre_hook(partial(self._note_call, number))
        parameters = unit._get_fsdp_state()._fsdp_param_group
        if parameters is None:
            return
        unit.set_custom_all_gather(_Collective(self._gather))
        unit.set_custom_reduce_scatter(_Collective(self._reduce))
        unit.set_force_sum_reduction_for_comms(True)
        unit.set_gradient_divide_factor(1)
        by_parameter = {id(module._parameters[key]): name for (module, key), name in names.items()}
        states = {by_parameter[id(state.sharded_param)]: state for state in parameters.fsdp_params}
        self._states |= states
        self._parameter_groups.append(parameters)
        parameters.wait_for_unshard = _outside_inference_mode(parameters.wait_for_unshard)
        parameters.unshard = _outside_inference_mode(parameters.unshard)
        parameters.post_backward = partial(self._before_reduction, parameters, states, parameters.post_backward)

    def parameter(self, name: str) -> nn.Parameter:
        """Returns the `DTensor` of a sharded parameter."""
        return self._states[name].sharded_param

    def is_padded(self, name: str) -> bool:
        """Whether this part has fewer rows than the first one, so that FSDP2 needs a longer copy of them."""
        return bool(self._states[name].sharded_size != self._states[name].padded_sharded_param_size)

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def hold(self, name: str, values: torch.Tensor) -> None:
        """Makes the module compute with these rows. It uses their memory unless they need padding."""
        state = self._states[name]
        if self.is_padded(name):
            local = state.sharded_param._local_tensor
            local.copy_(values.view(local.shape))
        else:
            state.sharded_param._local_tensor = values.detach()
            state._sharded_param_data = values.detach().view(-1)

    def reshard(self) -> None:
        self._model.reshard()

    def forget_calls(self) -> None:
        """Makes the parts agree again after an interrupted step, which only some of them may have begun."""
        self._used, self._order = set(), 0
        for parameters in self._parameter_groups:
            # The earlier forward passes decide what FSDP2 gathers ahead in a backward pass. It has no such list before the first one.
            getattr(parameters.comm_ctx, "post_forward_order", []).clear()
            parameters._post_forward_indices.clear()

    def take_usage(self) -> torch.Tensor:
        """Returns what this part has done since the last call, as a vector that `used_by_any` reads once it is summed over the parts."""
        used = [piece.name in self._used for piece in self.pieces]
        usage = torch.tensor([self._order, self._order**2, *used], dtype=torch.float64)
        self._used, self._order = set(), 0
        return usage

    def used_by_any(self, summed: torch.Tensor) -> set[str]:
        """Returns the parameters that have got a gradient on any part."""
        orders, squares, *used = summed.tolist()
        # This holds only if all numbers in the sum are equal.
        if orders**2 != squares * self._group.size():
            raise UsageError(
                "the trainers of a replica have called different blocks of the module, as with LayerDrop, which --shard cannot do; "
                "call all blocks for every batch"
            )
        return {piece.name for piece, count in zip(self.pieces, used, strict=True) if count > 0}

    def _note_call(self, number: int, *_: Any) -> None:
        self._order = zlib.crc32(number.to_bytes(4, "little"), self._order) % 2**20

    def _before_reduction(self, parameters: Any, states: dict[str, Any], reduce: Callable[..., None], *unused: Any) -> None:
        """FSDP2 sums only the gradients that exist, which would mix up the parameters if the parts' samples have used different ones."""
        gathered = {name: state._unsharded_param for name, state in states.items() if hasattr(state, "_unsharded_param")}
        used = {name for name, parameter in gathered.items() if parameter.grad is not None}
        if used or parameters._training_state.name == "PRE_BACKWARD":
            for name, parameter in gathered.items():
                if parameter.requires_grad and name not in used:
                    parameter.grad = torch.zeros_like(parameter)
        if used and self.weight > 0:
            self._used |= used
        reduce(*unused)

    def _gather(self, output: torch.Tensor, own: torch.Tensor) -> None:
        self._group.gather_into(output, own)

    def _reduce(self, own: torch.Tensor, gradients: torch.Tensor) -> None:
        if self.weight == 0:
            gradients.zero_()
        elif self.weight != 1:
            gradients.mul_(self.weight)
        self._group.sum_into(own, gradients)


def _outside_inference_mode(function: Callable[..., None]) -> Callable[..., None]:
    """FSDP2 keeps the tensors of its first call, which could not be trained if they were created in inference mode."""

    def call(*args: Any, **kwargs: Any) -> None:
        with torch.inference_mode(False), torch.no_grad():
            function(*args, **kwargs)

    return call


def _check_gathered(name: str, key: str, layer: nn.Module, _inputs: Any) -> None:
    if isinstance(layer._parameters[key], DTensor):
        raise UsageError(
            f"with --shard, '{name}' is available only while the whole module is called; call that, "
            "or pass the method that you call to torch.distributed.fsdp.register_fsdp_forward_method"
        )


def _is_plain_embedding(layer: nn.Module) -> bool:
    return type(layer) is nn.Embedding and layer.weight.dtype == torch.float32 and not (layer.scale_grad_by_freq or layer.sparse)


def _add_gradient_in_place(layer: nn.Embedding, inputs: tuple[torch.Tensor, ...], output: torch.Tensor) -> torch.Tensor:
    """Adds a tied embedding's gradient to that of the other layer. Autograd would need two further tensors of the whole size for that."""
    if not (inputs and output.requires_grad):
        return output
    weight, tokens = layer.weight, inputs[0].flatten()

    def add(gradient: torch.Tensor) -> None:
        rows = gradient.reshape(len(tokens), weight.shape[1])
        if weight.grad is None:
            weight.grad = torch.zeros_like(weight)
        weight.grad.index_add_(0, tokens, rows if layer.padding_idx is None else rows * (tokens != layer.padding_idx)[:, None])

    leaf = output.detach().requires_grad_()
    leaf.register_hook(add)
    # The module may change the result in place, which a leaf does not allow.
    return leaf.clone()


class _Collective:
    """An `AllGather` or a `ReduceScatter` for FSDP2."""

    def __init__(self, run: Callable[[torch.Tensor, torch.Tensor], None]) -> None:
        self._run = run

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, **_: Any) -> None:
        self._run(output_tensor, input_tensor)
