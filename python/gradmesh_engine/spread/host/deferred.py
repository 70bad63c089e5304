"""A tensor whose rows stay with the trainers until the script needs them. row_operators.py computes with it where they are.

The script has its own rows, and a `Shard` for those of each trainer. It also knows how to compute each shard itself, if that is lost.
"""

import functools
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from ...compat.torch_calls import convert_assigned_data, unobserved
from ...compat.torch_tensors import WrapperTensor
from ..checks.rows import Layout, cut, usual_format_of
from ..copies.pickling import plain
from .shards import Shard

# A fetch of less than this share of an output does not show that the output is better sent at once.
_READ_SHARE = 0.25


@dataclass(eq=False)
class Origin:
    """An output of a call."""

    size: int
    note_read: Callable[[], None]
    # The tensors that derive from any output of that call.
    values: weakref.WeakSet[Any]


@dataclass(eq=False)
class Values:
    """The parts of a tensor along `dim`. They never change: a write goes to the whole tensor, which is fetched first."""

    own: torch.Tensor
    shards: list[Shard]
    dim: int
    # The extent of each shard along `dim`.
    sizes: list[int]
    origins: frozenset[Origin] = frozenset()
    # For a view: what it is a view of.
    base: Values | None = None
    # The shape and the strides, and the offset in the base.
    geometry: Any = None
    _whole: torch.Tensor | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        if self.geometry is None:
            shape = self.shape_with(self.own.shape[self.dim] + sum(self.sizes))
            self.geometry = shape, dense_strides(shape, self.own.stride()), 0
        for origin in self.origins:
            origin.values.add(self)

    def shape_with(self, size: int) -> list[int]:
        return [size if dim == self.dim else own for dim, own in enumerate(self.own.shape)]

    def division(self) -> list[Any]:
        """Two tensors with the same result have their rows in the same places."""
        return [self.own.shape[self.dim], *self.sizes, *(shard.trainer for shard in self.shards)]

    def is_fetched(self) -> bool:
        return (self.base or self)._whole is not None

    def get(self) -> torch.Tensor:
        """Returns the whole tensor, in the memory that it shares with its views."""
        if self.base is not None:
            with torch.inference_mode(False), unobserved():
                return self.base.get().as_strided(*self.geometry)
        return self.read()

    def read(self) -> torch.Tensor:
        """Returns the values. For a view, it fetches no others, and the result must not be changed."""
        if self.base is not None and self.is_fetched():
            return self.get()
        if self._whole is None:
            shape, strides, _ = self.geometry
            for shard in self.shards:
                shard.ask()
            with torch.inference_mode(False), unobserved():
                whole = self.own.new_empty_strided(shape, dense_strides(shape, strides))
                own, *others = whole.split([self.own.shape[self.dim], *self.sizes], self.dim)
                own.copy_(self.own)
                for shard, target in zip(self.shards, others, strict=True):
                    target.copy_(shard.get(target.shape))
            self._whole = whole
            for origin in self.origins:
                if whole.nbytes >= _READ_SHARE * origin.size:
                    origin.note_read()
            if self.base is None:
                self.own, self.shards = whole, []
        return self._whole


def dense_strides(shape: Sequence[int], like: Sequence[int]) -> list[int]:
    """Returns the strides of a tensor without gaps, whose dimensions are in the order of other strides."""
    strides, stride = [0] * len(shape), 1
    for dim in sorted(range(len(shape)), key=lambda dim: (like[dim] if 0 not in like else 0, -dim)):
        strides[dim], stride = stride, stride * max(1, shape[dim])
    return strides


class Deferred(WrapperTensor):
    """It has its shape and its place in the autograd graph from the start."""

    # They are `Values`, or what padded.py has in their place.
    deferred_values: Any
    # It computes an operator that has such an argument.
    dispatch: Callable[[Any, Sequence[Any], dict[str, Any]], Any]

    @staticmethod
    def of(values: Any) -> Deferred:
        shape, strides, offset = values.geometry
        tensor = Deferred.with_strides(shape, strides, offset, values.own.dtype, values.own.device)
        tensor.deferred_values = values
        return tensor

    @classmethod
    def __torch_dispatch__(cls, operator: Any, _types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None) -> Any:  # type: ignore[override]
        return Deferred.dispatch(operator, args, kwargs or {})

    def ordinary(self) -> torch.Tensor:
        whole: torch.Tensor = self.deferred_values.get()
        return whole.detach().requires_grad_(self.requires_grad)

    def __repr__(self) -> str:  # type: ignore[override]
        return repr(fetched(self))

    def __format__(self, format_spec: str) -> str:
        return format(fetched(self), format_spec)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.ordinary().__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return fetched(self).__deepcopy__(memo)


def _reading(name: str) -> Callable[..., Any]:
    return lambda self, *args, **kwargs: getattr(self.ordinary(), name)(*args, **kwargs)


# These methods read a tensor's memory without an operator.
for reader in ("tolist", "numpy", "data_ptr", "untyped_storage", "__dlpack__"):
    setattr(Deferred, reader, _reading(reader))


@functools.cache
def allow_as_data() -> None:
    """Makes `tensor.data = output` work from now on."""
    convert_assigned_data(lambda value: value.ordinary() if isinstance(value, Deferred) else value)


def fetched(tensor: torch.Tensor) -> torch.Tensor:
    """Returns an ordinary view, which is part of the autograd graph."""
    if isinstance(tensor, Deferred):
        tensor.deferred_values.get()
    return tensor.view_as(tensor)


def values_of(tensor: Any) -> Values | None:
    """Returns None unless some of the tensor's rows are only on trainers."""
    values = tensor.deferred_values if isinstance(tensor, Deferred) else None
    return values if isinstance(values, Values) and not values.is_fetched() else None


def here(tensor: torch.Tensor) -> torch.Tensor:
    """Returns an ordinary tensor with the same values, to be read."""
    values: torch.Tensor = tensor.deferred_values.read() if isinstance(tensor, Deferred) else tensor
    return values


def alias_of(tensor: torch.Tensor) -> torch.Tensor:
    """Does what `detach` does, but leaves the values where they are."""
    return Deferred.of(tensor.deferred_values) if isinstance(tensor, Deferred) else tensor.detach()


def shard_as_tensor(shard: Shard, like: torch.Tensor, dim: int, size: int, origins: frozenset[Origin] = frozenset()) -> Deferred:
    """Returns one trainer's rows as a tensor of their own. `like` is any other part."""
    with unobserved():
        own = like.new_empty_strided([0 if each == dim else own for each, own in enumerate(like.shape)], like.stride())
    return Deferred.of(Values(own, [shard], dim, [size], origins))


def shard_of(tensor: torch.Tensor) -> Shard | None:
    """Undoes `shard_as_tensor`."""
    values = values_of(tensor)
    return values.shards[0] if values is not None and len(values.shards) == 1 and values.own.shape[values.dim] == 0 else None


def as_sent(tensor: torch.Tensor) -> torch.Tensor | Shard:
    return shard_of(tensor) or here(plain(tensor))


def let_go(tensor: torch.Tensor | None) -> None:
    """Lets the trainer free a result of `shard_as_tensor` that it has used."""
    if isinstance(tensor, Deferred) and (shard := shard_of(tensor)) is not None:
        tensor.deferred_values.shards = [shard.without_hold()]


def cut_in_place(tensors: Sequence[torch.Tensor], layout: Layout, division: Sequence[Any]) -> list[list[torch.Tensor]]:
    """Does what `cut` does, but leaves the rows where they are if that is where they are needed."""
    columns = []
    for tensor, dim in zip(tensors, layout, strict=True):
        values = values_of(tensor)
        if values is not None and (values.dim, values.division()) == (dim, division):
            own, *others = _split(tensor)
            columns.append([own.contiguous(memory_format=usual_format_of(own)), *others])
        else:
            whole = fetched(tensor) if isinstance(tensor, Deferred) else tensor
            columns.append([piece for [piece] in cut([whole], [dim], division[: len(division) // 2 + 1])])
    return [list(part) for part in zip(*columns, strict=True)]


def _pieces_of(tensor: torch.Tensor, dim: int, division: Sequence[Any]) -> Sequence[torch.Tensor]:
    values = values_of(tensor)
    if values is None or (values.dim, values.division()) != (dim, division):
        return torch.split(tensor, list(division[: len(division) // 2 + 1]), dim)
    pairs = zip(values.shards, values.sizes, strict=True)
    return [values.own.detach(), *(shard_as_tensor(shard, values.own, dim, size, values.origins) for shard, size in pairs)]


class _Join(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, values: Values, *_parts: torch.Tensor) -> torch.Tensor:
        ctx.dim, ctx.division = values.dim, values.division()
        ctx.set_materialize_grads(False)
        return Deferred.of(values)

    @staticmethod
    def backward(ctx: Any, *directions: torch.Tensor | None) -> Any:
        [direction] = directions
        if direction is None:
            return (None,) * (len(ctx.division) // 2 + 2)
        if torch.is_grad_enabled() and isinstance(direction, Deferred):
            direction = fetched(direction)
        return None, *_pieces_of(direction, ctx.dim, ctx.division)


class _Split(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, tensor: Deferred) -> Any:
        values = tensor.deferred_values
        ctx.dim = values.dim
        own, *others = _pieces_of(tensor, values.dim, values.division())
        ctx.shapes = [piece.shape for piece in (own, *others)]
        ctx.set_materialize_grads(False)
        return own, *others

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor | None) -> Any:
        like = next((gradient for gradient in gradients if gradient is not None), None)
        if like is None:
            return None
        own, *others = (like.new_zeros(shape) if found is None else found for found, shape in zip(gradients, ctx.shapes, strict=True))
        shards = [shard for other in others if (shard := shard_of(other)) is not None]
        if len(shards) < len(others) or torch.is_grad_enabled():
            return torch.cat([own, *others], ctx.dim)
        origins = frozenset().union(*(other.deferred_values.origins for other in others))  # type: ignore[attr-defined]
        return Deferred.of(Values(here(own), shards, ctx.dim, [other.shape[ctx.dim] for other in others], origins))


# It takes the values, and then the parts, of which it uses only the autograd graphs.
join_in_place: Callable[..., torch.Tensor] = _Join.apply
_split: Callable[[torch.Tensor], Sequence[torch.Tensor]] = _Split.apply
