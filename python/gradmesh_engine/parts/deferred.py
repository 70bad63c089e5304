"""The parameters of a script's module between `gradmesh.build` and `attach`. They behave like CPU tensors, but take no memory."""

import copy
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from ..compat.torch_tensors import COPYING, WrapperTensor, swap_tensors, tree_map_only, written_tensors
from ..errors import UsageError
from .recipes import Cast, View, is_plain_copy

_aten = torch.ops.aten
# The attributes with this prefix belong to one kind of tensor, and are not passed on to the one that replaces it.
_OWN_PREFIX = "_gradmesh_"


@dataclass
class Values:
    """What a parameter and its detached aliases contain: a recipe until something may write to them, and from then on a tensor."""

    source: View | torch.Tensor

    def read(self) -> torch.Tensor:
        return self.source.read() if isinstance(self.source, View) else self.source

    def keep(self) -> torch.Tensor:
        self.source = self.read()
        return self.source


class Deferred(WrapperTensor):
    """An operator that reads it gets its values computed. One that writes to it, or takes a view of it, moves them into memory."""

    _gradmesh_values: Values

    @staticmethod
    def of(values: Values) -> Deferred:
        tensor = Deferred.without_memory(values.source.shape, values.source.dtype, torch.device("cpu"))
        tensor._gradmesh_values = values
        return tensor

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        kwargs = kwargs or {}
        first = args[0] if args else None
        if isinstance(first, Deferred):
            result = first._without_reading(func, args, kwargs)
            if result is not None:
                return result
        for tensor in [first] if func.is_view else written_tensors(func, args, kwargs):
            if isinstance(tensor, Deferred):
                values_of(tensor).keep()
        args, kwargs = tree_map_only(Deferred, lambda tensor: values_of(tensor).read(), (args, kwargs))
        return func(*args, **kwargs)

    def _without_reading(self, operator: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Returns the result of an operator on this tensor, or None if that needs its values."""
        values, name = values_of(self), operator.overloadpacket.__name__
        if operator in (_aten.detach.default, _aten.alias.default):
            return Deferred.of(values)
        if torch.Tag.inplace_view in operator.tags:
            raise UsageError(f"the script calls {name}() on a parameter of gradmesh.build(); do that inside the function that it is given")
        if name.endswith("_like") or name.startswith("new_"):
            return operator(torch.empty(self.shape, dtype=self.dtype, device="cpu"), *args[1:], **kwargs)
        if operator in COPYING and isinstance(values.source, View) and is_plain_copy(kwargs):
            dtype = kwargs.get("dtype") or self.dtype
            return Deferred.of(Values(View.dense(Cast(values.source, dtype), dtype, values.source.shape)))
        return None

    # The following members of a tensor bypass the dispatcher.

    @property
    def data(self) -> torch.Tensor:
        return self.detach()

    @data.setter
    def data(self, values: torch.Tensor) -> None:
        replace_data(self, values)

    def numpy(self, *, force: bool = False) -> Any:
        return values_of(self).keep().numpy(force=force)

    def tolist(self) -> Any:
        return values_of(self).read().tolist()

    def data_ptr(self) -> int:
        return values_of(self).keep().data_ptr()

    def untyped_storage(self) -> torch.UntypedStorage:
        return values_of(self).keep().untyped_storage()

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        return repr(_like(self, values_of(self).read()))

    def __reduce_ex__(self, protocol: Any) -> Any:
        return _like(self, values_of(self).read()).__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.Tensor:
        duplicate = memo[id(self)] = _like(self, self.detach().clone())
        vars(duplicate).update(copy.deepcopy(attributes_of(self), memo))
        return duplicate


def values_of(tensor: Deferred) -> Values:
    return tensor._gradmesh_values


def attributes_of(tensor: torch.Tensor) -> dict[str, Any]:
    """Returns the attributes that the user or a library has set on a tensor."""
    return {name: value for name, value in vars(tensor).items() if not name.startswith(_OWN_PREFIX)}


def replace_data(parameter: torch.Tensor, data: torch.Tensor) -> None:
    """Like an assignment to `parameter.data`, but `data` may be on the meta device or of another class. Attributes and hooks stay."""
    other = _like(parameter, data)
    kind = type(parameter)
    if type(other) is nn.Parameter and issubclass(kind, nn.Parameter):
        other.__class__ = kind
    vars(other).update(attributes_of(parameter))
    swap_tensors(parameter, other)


def _like(tensor: torch.Tensor, data: torch.Tensor) -> torch.Tensor:
    """Returns a new leaf with the memory of `data`, which is a parameter if `tensor` is one."""
    if isinstance(tensor, nn.Parameter):
        return nn.Parameter(data, tensor.requires_grad)
    return data.detach().requires_grad_(tensor.requires_grad)
