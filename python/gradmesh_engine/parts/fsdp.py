"""The FSDP2 driver, with which both model files and scripts train under `--shard`.

A micro-batch of a replica goes like this on each part:

    with driver.group.computing():
        driver.weight = ...
        loss_of(driver.share_of(samples)).backward()
        driver.end_micro_batch()

FSDP2 gathers the parameters of each block while it is used. The parts need not call the same blocks, and a part without samples need not
call any, because shard_group.py lets it help the others.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard

from ..compat.torch import own_parameters
from ..compat.torch_distributed import FsdpParameter, FsdpUnit, keep_class_name, local_tensor
from ..compat.torch_tensors import has_hooks, share_hooks
from ..errors import UsageError
from ..model.blocks import repeated_blocks
from ..node.protocol import Join
from .autocast_types import GATHER_TYPES, allow_calls_without_autocast, autocast_type, is_rounded_by_autocast
from .deferred import attributes_of
from .reduction import AddGradient, Reduction
from .shard_group import Purpose, ShardGroup
from .split import Peers, Piece

# For each parameter: the layers that have it, with the names of their attributes.
_Owners = dict[nn.Parameter, list[tuple[nn.Module, str]]]


class ShardDriver:
    """Shards the modules of one part, and sums their gradients over the replica.

    Outside of a module's forward and backward passes, its parameters are `DTensor`s.

    Args:
        peers: The other parts of the replica.
        device: The device of this part.
        add_gradient: Takes this part's rows of each summed gradient. By default, they are added to the `grad` of the `DTensor`.
    """

    def __init__(self, peers: Peers, device: torch.device, add_gradient: AddGradient | None = None) -> None:
        self.group = ShardGroup(peers, device)
        # The factor of this part's gradients in the sum. With 0, they may be NaN.
        self.weight = 1.0
        self._reduction = Reduction(self.group, add_gradient or self._accumulate)
        self._parameters: dict[Piece, FsdpParameter] = {}
        self._units: list[FsdpUnit] = []
        self._roots: list[FSDPModule] = []
        # The pieces for which this part has computed a gradient in the current micro-batch.
        self._used: set[Piece] = set()
        # The pieces that are gathered in autocast's type, and the numbers of the units that have a backward pass ahead.
        self._rounded: set[Piece] = set()
        self._recorded: set[int] = set()

    def shard(self, model: nn.Module, pieces: Sequence[Piece], read: Callable[[Piece], torch.Tensor], keeps_root: bool) -> None:
        """Replaces a module's parameters with sharded ones, which get their attributes and hooks. It needs no other part.

        Args:
            model: The module, whose parameters may be on the meta device.
            pieces: What `sharded_pieces` returns for it.
            read: Returns a piece's values on the device.
            keeps_root: Whether the parameters outside of the blocks stay gathered from the forward pass until the backward pass.
        """
        owners = _owners_of(model)
        remaining = {piece.parameter: piece for piece in pieces}
        units: dict[nn.Module, list[Piece]] = {}
        for module in [*_separate_blocks(model), model]:
            own = [remaining.pop(parameter) for parameter in module.parameters() if parameter in remaining]
            units[module] = [piece for piece in own if piece.rows is not None]
            self._shard_unit(module, own, owners, read, stays_gathered=keeps_root and module is model)
        assert isinstance(model, FSDPModule)
        self._roots.append(model)
        root_pieces = units.pop(model)
        for piece in (piece for own in units.values() for piece in own if is_rounded_by_autocast(piece.parameter, owners[piece.parameter])):
            self._rounded.add(piece)
            allow_calls_without_autocast(piece.name, owners[piece.parameter][0][0])
        for module, own in [(model, root_pieces), *units.items()]:
            if own:
                self._connect_unit(FsdpUnit(module), own)
        for piece in root_pieces:
            _watch_root_layer(model, piece, owners[piece.parameter])

    def hold(self, piece: Piece, rows: torch.Tensor) -> None:
        """Makes the module compute with these rows. It uses their memory unless `is_padded`."""
        self._parameters[piece].hold(rows)

    def is_padded(self, piece: Piece) -> bool:
        return self._parameters[piece].is_padded

    def distribute(self, local: torch.Tensor, shape: Sequence[int] | None) -> torch.Tensor:
        """Returns the `DTensor` of which this part has some rows, or without a `shape` one of which each part has all."""
        if shape is None:
            return DTensor.from_local(local, self.group.mesh, [Replicate()], run_check=False)
        stride = torch.empty(shape, device="meta").stride()
        return DTensor.from_local(local, self.group.mesh, [Shard(0)], run_check=False, shape=torch.Size(shape), stride=stride)

    def join(self, request: Join) -> None:
        """Starts a generation, possibly after an interrupted step. All parts must call it."""
        self._reset()
        self.group.connect(request)

    def share_of(self, count: int) -> slice:
        """Returns which of a micro-batch's samples this part computes. There may be none."""
        index, parts = self.group.rank(), self.group.size()
        return slice(count * index // parts, count * (index + 1) // parts)

    def end_backward(self) -> None:
        """Waits until the other parts have ended their backward passes too, after which this part's gradients are complete."""
        self.group.agree()
        self._reduction.finish()

    def end_micro_batch(self, numbers: Sequence[float] = ()) -> tuple[list[float], set[Piece]]:
        """Returns the sums of some numbers over the parts, and the pieces that have got a gradient on any part.

        The other pieces may have got zeros.
        """
        is_used = [piece in self._used for piece in self._parameters]
        sums = self.group.sum(torch.tensor([*numbers, *is_used], dtype=torch.float64)).tolist()
        self._reset()
        counts = zip(self._parameters, sums[len(numbers) :], strict=True)
        return sums[: len(numbers)], {piece for piece, count in counts if count > 0}

    def _reset(self) -> None:
        self._reduction.finish()
        self._used.clear()
        self._recorded.clear()
        for root in self._roots:
            root.reshard()
        for unit in self._units:
            unit.forget_forward_passes()

    def _shard_unit(
        self, module: nn.Module, pieces: list[Piece], owners: _Owners, read: Callable[[Piece], torch.Tensor], stays_gathered: bool
    ) -> None:
        for piece in pieces:
            whole = piece.parameter
            # FSDP2 wants whole tensors. Memory that is never written takes no pages on a CPU.
            values = torch.empty(whole.shape, dtype=whole.dtype, device=self.group.device)
            if piece.rows is None:
                values.copy_(read(piece))
            replacement = nn.Parameter(values, whole.requires_grad)
            for layer, key in owners[whole]:
                own_parameters(layer)[key] = replacement
        scalars = {parameter for parameter in module.parameters() if parameter.ndim == 0}
        original_class = type(module)
        fully_shard(module, mesh=self.group.mesh, reshard_after_forward=not stays_gathered, ignored_params=scalars)
        keep_class_name(module, original_class)
        for piece in pieces:
            _inherit(piece.parameter, _current(piece, owners))
        sharded = {_current(piece, owners): piece for piece in pieces if piece.rows is not None}
        if sharded:
            for parameter in FsdpUnit(module).parameters:
                piece = sharded[parameter.sharded]
                self._parameters[piece] = parameter
                parameter.hold(read(piece))

    def _connect_unit(self, unit: FsdpUnit, pieces: list[Piece]) -> None:
        self._units.append(unit)
        gathers = [partial(self._help_gather, unit, pieces, dtype) for dtype in GATHER_TYPES]
        number = self.group.add_unit(gathers, help_reduce=partial(self._help_reduce, pieces))
        rounded = [self._parameters[piece] for piece in pieces if piece in self._rounded]
        dtype: torch.dtype | None = None

        def before_gather(is_backward: bool, is_recording: bool) -> None:
            nonlocal dtype
            # A backward pass needs the very tensors that its forward pass has had.
            if rounded and not is_backward and number not in self._recorded:
                dtype = autocast_type(self.group.device)
                for parameter in rounded:
                    parameter.gather_as(dtype)
            if is_recording and not is_backward:
                self._recorded.add(number)
            purpose = Purpose.GATHER_FOR_BACKWARD if is_backward else Purpose.GATHER_FOR_FORWARD
            self.group.agree(purpose, number + GATHER_TYPES.index(dtype))

        def after_gather() -> None:
            for parameter in unit.parameters:
                if parameter.gathered is not None:
                    _inherit(parameter.sharded, parameter.gathered)

        unit.allow_mixed_types()
        unit.gather_with(self.group.gather_into)
        unit.watch_gathers(before_gather, after_gather)
        unit.watch_backward(partial(self._reduce, number, pieces), self._reduction.finish)

    @torch.no_grad()
    def _reduce(self, number: int, pieces: list[Piece]) -> None:
        """Takes a unit's gradients from its gathered parameters, and starts their sum."""
        trained = self._trained(pieces)
        gradients = [_take_gradient(self._parameters[piece].gathered) for piece in trained]
        used = [piece for piece, gradient in zip(trained, gradients, strict=True) if gradient is not None]
        if not used:
            return
        if self.weight > 0:
            self._used.update(used)
        else:
            gradients = [None] * len(trained)
        self.group.agree(Purpose.REDUCE, number)
        self._reduction.start(trained, gradients, self.weight)

    def _help_reduce(self, pieces: list[Piece]) -> None:
        trained = self._trained(pieces)
        with torch.inference_mode(False), torch.no_grad():
            self._reduction.start(trained, [None] * len(trained), weight=1)

    def _help_gather(self, unit: FsdpUnit, pieces: list[Piece], dtype: torch.dtype | None) -> None:
        rounded = {self._parameters[piece].sharded for piece in pieces if piece in self._rounded}
        rows = [parameter.padded_rows.to(dtype=dtype if parameter.sharded in rounded else None) for parameter in unit.parameters]
        own = torch.cat([values.view(torch.uint8) for values in rows])
        self.group.gather_into(own.new_empty(self.group.size() * len(own)), own)

    def _trained(self, pieces: list[Piece]) -> list[Piece]:
        return [piece for piece in pieces if self._parameters[piece].sharded.requires_grad]

    def _accumulate(self, piece: Piece, rows: torch.Tensor) -> None:
        parameter = self._parameters[piece].sharded
        if parameter.grad is None:
            parameter.grad = self.distribute(rows.to(parameter.dtype), parameter.shape)
        else:
            local_tensor(parameter.grad).add_(rows)


def _owners_of(model: nn.Module) -> _Owners:
    owners: _Owners = {}
    for layer in model.modules():
        for key, parameter in own_parameters(layer).items():
            if parameter is not None:
                owners.setdefault(parameter, []).append((layer, key))
    return owners


def _current(piece: Piece, owners: _Owners) -> nn.Parameter:
    """Returns the parameter that has taken the place of a piece's."""
    layer, key = owners[piece.parameter][0]
    return layer.get_parameter(key)


def _separate_blocks(model: nn.Module) -> list[nn.Module]:
    """Returns the blocks that share no parameter with the rest of the model. The others are gathered with the root."""
    uses = _uses_of(model)
    blocks = [block for _, block in repeated_blocks(model)]
    return [block for block in blocks if all(count == uses[parameter] for parameter, count in _uses_of(block).items())]


def _uses_of(module: nn.Module) -> Counter[nn.Parameter]:
    return Counter(parameter for _, parameter in module.named_parameters(remove_duplicate=False))


def _inherit(source: nn.Parameter, target: nn.Parameter) -> None:
    """Passes on what the user has added to a parameter. A hook therefore sees the whole gradient of this part's samples."""
    share_hooks(source, target)
    vars(target).update(attributes_of(source))


def _take_gradient(parameter: nn.Parameter | None) -> torch.Tensor | None:
    if parameter is None:
        return None
    gradient, parameter.grad = parameter.grad, None
    return gradient


def _watch_root_layer(model: nn.Module, piece: Piece, owners: list[tuple[nn.Module, str]]) -> None:
    layer, key = owners[0]
    if layer is model:
        return
    layer.register_forward_pre_hook(partial(_check_gathered, piece.name, key))
    if len(owners) > 1 and _is_plain_embedding(layer):
        layer.register_forward_hook(_add_gradient_in_place, prepend=True)


def _check_gathered(name: str, key: str, layer: nn.Module, _inputs: Any) -> None:
    if isinstance(getattr(layer, key), DTensor):
        raise UsageError(
            f"with --shard, '{name}' is available only while the whole module is called; call that, "
            "or pass the method that you call to torch.distributed.fsdp.register_fsdp_forward_method"
        )


def _is_plain_embedding(layer: nn.Module) -> bool:
    return type(layer) is nn.Embedding and layer.weight.dtype == torch.float32 and not (layer.scale_grad_by_freq or layer.sparse)


def _add_gradient_in_place(layer: Any, inputs: tuple[torch.Tensor, ...], output: torch.Tensor) -> torch.Tensor:
    """Adds a tied embedding's gradient to that of the other layer. Autograd would need two further tensors of the whole size for that."""
    weight = layer.weight
    if not inputs or not output.requires_grad or has_hooks(weight):
        return output
    tokens = inputs[0].flatten()

    def add(gradient: torch.Tensor) -> None:
        rows = gradient.reshape(len(tokens), weight.shape[1])
        if layer.padding_idx is not None:
            rows = rows * (tokens != layer.padding_idx)[:, None]
        if weight.grad is None:
            weight.grad = torch.zeros_like(weight)
        weight.grad.index_add_(0, tokens, rows)

    leaf = output.detach().requires_grad_()
    leaf.register_hook(add)
    # The module may change the result in place, which a leaf does not allow.
    return leaf.clone()
