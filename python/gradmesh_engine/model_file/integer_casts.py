"""Finds a module that turns scaled inputs into integers, as one does that looks up a column of ids in an embedding."""

from types import TracebackType
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from ..data.batches import Batch, tensors_in
from ..errors import UsageError

_CASTS = frozenset({"long", "int", "short", "byte", "to", "type", "type_as", "as_tensor"})
_ADVICE = {
    "table": "pass --data-option unscaled=COLUMN for each column of ids",
    "image": "pass --data-option mean=0 --data-option std=0.00392156862745098 to give it the bytes of the images",
}


class IntegerCasts(TorchFunctionMode):
    """Watches the calls in its block, and raises a `UsageError` at the end if one has cut the fractions off the batch's own values.

    Args:
        batch: The samples that the module is tried on.
        scaled: What has been scaled, which is "table" or "image".
    """

    def __init__(self, batch: Batch, scaled: str) -> None:
        super().__init__()
        self._inputs = [tensor.clone() for tensor in tensors_in([batch.args, batch.kwargs]) if tensor.is_floating_point()]
        self._advice = _ADVICE[scaled]
        self._has_cut = False

    def __torch_function__(self, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        if not self._has_cut and args and getattr(function, "__name__", "") in _CASTS and _is_integer(result):
            self._has_cut = self._has_fractions_of_input(args[0])
        return result

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        super().__exit__(kind, error, traceback)  # type: ignore[no-untyped-call]
        # This replaces the error of an embedding that was given a negative index.
        if self._has_cut:
            raise UsageError(f"the model converts its input to integers, but the data is scaled and has fractions; {self._advice}")

    def _has_fractions_of_input(self, values: Any) -> bool:
        if not isinstance(values, torch.Tensor) or not values.is_floating_point() or values.is_meta:
            return False
        if torch.equal(values, values.trunc()):
            return False
        return any(bool(torch.isin(values.detach().float(), given.float()).all()) for given in self._inputs)


def _is_integer(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and not value.is_floating_point() and not value.is_complex() and value.dtype != torch.bool
