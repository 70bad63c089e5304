"""An output whose rows stay with the trainers until the script reads it. Many loops read only the loss, and not the logits beside it."""

from collections.abc import Callable, Sequence
from typing import Any

import torch

from ...compat.torch_tensors import WrapperTensor, tree_map_only


class Values:
    """Fetches the values once."""

    def __init__(self, fetch: Callable[[], torch.Tensor]) -> None:
        self._fetch: Callable[[], torch.Tensor] | None = fetch
        self._tensor = torch.empty(0)

    def is_fetched(self) -> bool:
        return self._fetch is None

    def get(self) -> torch.Tensor:
        if self._fetch is not None:
            self._tensor, self._fetch = self._fetch(), None
        return self._tensor


class Deferred(WrapperTensor):
    """It has its shape and its place in the autograd graph from the start. Any operator on it gives an ordinary tensor."""

    deferred_values: Values

    @staticmethod
    def of(values: Values, shape: Sequence[int], like: torch.Tensor) -> "Deferred":
        tensor = Deferred.without_memory(shape, like.dtype, like.device)
        tensor.deferred_values = values
        return tensor

    @classmethod
    def __torch_dispatch__(cls, operator: Any, _types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None) -> Any:  # type: ignore[override]
        given, options = tree_map_only(Deferred, lambda tensor: tensor.deferred_values.get(), (args, kwargs or {}))
        result = operator(*given, **options)
        # An operator that works in place returns its argument.
        return args[0] if args and result is given[0] else result

    def ordinary(self) -> torch.Tensor:
        return self.detach().requires_grad_(self.requires_grad)

    def __repr__(self) -> str:  # type: ignore[override]
        return repr(self.clone())

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.ordinary().__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return self.view_as(self).__deepcopy__(memo)


def _reading(name: str) -> Callable[..., Any]:
    return lambda self, *args, **kwargs: getattr(self.ordinary(), name)(*args, **kwargs)


# These methods read a tensor's memory without an operator.
for reader in ("tolist", "numpy", "data_ptr", "untyped_storage", "__dlpack__"):
    setattr(Deferred, reader, _reading(reader))


def alias_of(tensor: torch.Tensor) -> torch.Tensor:
    """Does what `detach` does, but leaves the values where they are."""
    return Deferred.of(tensor.deferred_values, tensor.shape, tensor) if isinstance(tensor, Deferred) else tensor.detach()


class _Join(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, values: Values, dim: int, *parts: torch.Tensor) -> torch.Tensor:
        ctx.dim, ctx.sizes = dim, [part.shape[dim] for part in parts]
        ctx.set_materialize_grads(False)
        return Deferred.of(values, [sum(ctx.sizes) if d == dim else size for d, size in enumerate(parts[0].shape)], parts[0])

    @staticmethod
    def backward(ctx: Any, *directions: torch.Tensor | None) -> Any:
        return None, None, *([None] * len(ctx.sizes) if directions[0] is None else directions[0].split(ctx.sizes, ctx.dim))


# It joins parts along a dimension, of which it uses only the shapes and the autograd graphs.
join_later: Callable[..., torch.Tensor] = _Join.apply
