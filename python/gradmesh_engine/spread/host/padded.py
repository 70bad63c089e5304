"""An output of trimmed parts. Its padded positions are computed only if the script's result depends on them.

The operators of masked means and of losses with ignored labels follow which values are unknown. Any other operator, and any use of such a
value, makes the script compute the whole call again with all positions.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from ...compat.torch_calls import is_mutable, may_alias, unobserved
from ...compat.torch_tensors import tree_map_only
from .deferred import Deferred, Origin, fetched, here
from .shards import Recipe
from .trimming import Trim

_ELEMENTWISE = {"_to_copy", "clone", "masked_fill", "where"}


class Known(NamedTuple):
    values: torch.Tensor
    # It is true where the values are only stand-ins.
    is_unknown: torch.Tensor


class PaddedValues:
    """It serves a `Deferred` as `Values` does.

    Args:
        known: Returns what the parts have computed, or None if that cannot be told from the rest.
        exact: It computes all values.
    """

    def __init__(
        self,
        like: torch.Tensor,
        geometry: Any,
        known: Callable[[], Known | None],
        exact: Recipe,
        origins: frozenset[Origin],
        base: PaddedValues | None = None,
    ) -> None:
        self.own, self.geometry, self.exact, self.origins, self.base = like, geometry, exact, origins, base
        self.known = functools.cache(known)
        self.whole: torch.Tensor | None = None
        for origin in origins:
            origin.values.add(self)

    def is_fetched(self) -> bool:
        return (self.base or self).whole is not None

    def get(self) -> torch.Tensor:
        with torch.inference_mode(False), unobserved():
            if self.base is not None:
                return self.base.get().as_strided(*self.geometry)
            if self.whole is None:
                self.whole = self.own.new_empty_strided(*self.geometry[:2]).copy_(self.exact())
            return self.whole

    def read(self) -> torch.Tensor:
        known = None if self.is_fetched() else self.known()
        return self.get() if known is None or known.is_unknown.any() else known.values


def _padded(value: Any) -> PaddedValues | None:
    values = value.deferred_values if isinstance(value, Deferred) else None
    return values if isinstance(values, PaddedValues) and not values.is_fetched() else None


def compute_on_known(operator: Any, arguments: dict[str, Any]) -> Any:
    """Returns None if the operator has no padded argument, or needs all of its values."""
    found = {name: values for name, value in arguments.items() if (values := _padded(value)) is not None}
    known = {name: own for name, values in found.items() if (own := values.known()) is not None}
    if not found or len(known) < len(found) or is_mutable(operator) or torch.Tag.nondeterministic_seeded in operator.tags:
        return None
    with torch.inference_mode(False), unobserved():
        others = tree_map_only(torch.Tensor, here, {name: value for name, value in arguments.items() if name not in found})
        given = others | {name: own.values for name, own in known.items()}
        masks = {name: own.is_unknown for name, own in known.items()}
        is_unknown = operator(**given | masks) if may_alias(operator) and "dtype" not in given else _unknown_in(operator, given, masks)
        if not isinstance(is_unknown, torch.Tensor):
            return None
        result = operator(**given)
        if not (may_alias(operator) or is_unknown.any()):
            return result
        if not isinstance(result, torch.Tensor):
            return None
        recipes, kept = {name: values.exact for name, values in found.items()}, tree_map_only(torch.Tensor, torch.clone, others)
        own = Known(result, is_unknown if may_alias(operator) else torch.empty_like(result, dtype=torch.bool).copy_(is_unknown))
    lead = next(iter(found.values()))
    exact = Recipe(lambda: operator(**kept, **{name: recipe() for name, recipe in recipes.items()}))
    geometry = list(result.shape), result.stride(), result.storage_offset()
    origins = frozenset().union(*(values.origins for values in found.values()))
    return Deferred.of(PaddedValues(result, geometry, lambda: own, exact, origins, (lead.base or lead) if may_alias(operator) else None))


def _unknown_in(operator: Any, given: dict[str, Any], masks: dict[str, torch.Tensor]) -> torch.Tensor | None:
    """Returns where the result is unknown, or None if that cannot be said."""
    name, is_unknown = operator.__name__.partition(".")[0], functools.reduce(torch.logical_or, masks.values())
    if name in ("_softmax", "_log_softmax"):
        return is_unknown.any(given["dim"], keepdim=True)
    if name in ("_softmax_backward_data", "_log_softmax_backward_data") and "grad_output" not in masks:
        return is_unknown.any(given["dim"], keepdim=True) & (given["grad_output"] != 0).any(given["dim"], keepdim=True)  # type: ignore[no-any-return]
    if name.startswith("nll_loss") and masks.keys() == {"self"} and is_unknown.ndim > 1:
        return is_unknown.any(1) & (given["target"] != given["ignore_index"]) & name.endswith("forward")  # type: ignore[no-any-return]
    if name not in _ELEMENTWISE and torch.Tag.pointwise not in operator.tags:
        return None
    if name == "mul" and len(masks) == 1:
        return is_unknown & (given["other" if "self" in masks else "self"] != 0)  # type: ignore[no-any-return]
    if name == "masked_fill" and masks.keys() == {"self"}:
        return is_unknown & ~given["mask"]  # type: ignore[no-any-return]
    if name == "where" and masks.keys() in ({"self"}, {"other"}):
        return is_unknown & (given["condition"] == ("self" in masks))  # type: ignore[no-any-return]
    return None if given.get("device") not in (None, is_unknown.device) else is_unknown


class Places(NamedTuple):
    """Where the parts' values belong in an output, which has its rows in `row_dim` and its positions in `dim`."""

    trim: Trim
    row_dim: int
    dim: int

    def is_padding(self, like: torch.Tensor) -> torch.Tensor:
        trim, numbers = self.trim, torch.arange(self.trim.width, device=like.device)
        mask = (numbers.flip(0) if trim.padding.is_left else numbers) >= torch.tensor(trim.lengths, device=like.device)[:, None]
        shape = [size if dim in (self.row_dim, self.dim) else 1 for dim, size in enumerate(like.shape)]
        return (mask if self.row_dim < self.dim else mask.T).reshape(shape)

    def joined(self, parts: Sequence[torch.Tensor], shape: Sequence[int], strides: Sequence[int]) -> Known:
        whole = parts[0].new_empty_strided(shape, strides).zero_()
        for part, rows, width in zip(parts, self.trim.rows(), self.trim.widths, strict=True):
            self.trim.padding.narrowed(whole, width, self.dim).index_copy_(self.row_dim, torch.tensor(rows, device=part.device), part)
        return Known(whole, torch.empty_like(whole, dtype=torch.bool).copy_(self.is_padding(whole)))

    def split(self, gradient: torch.Tensor) -> list[torch.Tensor | None]:
        """Returns each part's gradient, and then that of the padding unless it is 0."""
        is_padding, trim = self.is_padding(gradient), self.trim
        real, rest = gradient.masked_fill(is_padding, 0), gradient.masked_fill(~is_padding, 0)
        pairs = zip(trim.rows(), trim.widths, strict=True)
        parts = [
            trim.padding.narrowed(real, width, self.dim).index_select(self.row_dim, torch.tensor(rows, device=real.device))
            for rows, width in pairs
        ]
        return [*parts, rest if torch.is_grad_enabled() or rest.any() else None]


class _Join(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, values: PaddedValues, places: Places | None, *parts: torch.Tensor) -> torch.Tensor:
        ctx.places, ctx.count = places, len(parts)
        ctx.set_materialize_grads(False)
        return Deferred.of(values)

    @staticmethod
    def backward(ctx: Any, *directions: torch.Tensor | None) -> Any:
        [direction] = directions
        direction = fetched(direction) if isinstance(direction, Deferred) else direction
        if direction is None or ctx.places is None:
            return None, None, *[None] * (ctx.count - 1), direction
        return None, None, *ctx.places.split(direction)


# It takes the values, their places if they have any, the parts, and what stands for the whole call in the autograd graph.
join_padded: Callable[..., torch.Tensor] = _Join.apply
