"""Reads the tensors of torchao, which look like floats and hold their values in other tensors. Those of bitsandbytes are plain integers."""

import copy
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from ..data.batches import tensors_in
from ..errors import UsageError


def is_wrapper(tensor: torch.Tensor) -> bool:
    """Whether a tensor has no memory of its own. A `DTensor` does not count."""
    return hasattr(tensor, "__tensor_flatten__") and type(tensor).__name__ != "DTensor"


def dequantized(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the values that a tensor stands for, in the type that it claims to have. An ordinary tensor is returned as it is."""
    if not is_wrapper(tensor):
        return tensor
    # Only the NF4 tensor has the first method, and it lacks the second.
    values: torch.Tensor = getattr(tensor, "get_original_weight", tensor.dequantize)()
    return values.to(tensor.dtype)


def take_apart(tensor: Any) -> dict[str, Any]:
    """Returns what `put_together` needs to make an equal wrapper. Only its `context` may hold more than numbers, strings and tensors."""
    names, context = tensor.__tensor_flatten__()
    return {
        "kind": [type(tensor).__module__, type(tensor).__name__],
        "shape": list(tensor.shape),
        "stride": list(tensor.stride()),
        "context": context,
        "inner": {name: getattr(tensor, name) for name in names},
    }


def put_together(kind: Sequence[str], shape: list[int], stride: list[int], context: Any, inner: dict[str, torch.Tensor]) -> torch.Tensor:
    """A checkpoint must not make a trainer import anything, so the script has to have imported the wrapper's class."""
    module, name = kind
    wrapper: Any = getattr(sys.modules.get(module), name, None)
    if not (isinstance(wrapper, type) and issubclass(wrapper, torch.Tensor) and hasattr(wrapper, "__tensor_unflatten__")):
        raise UsageError(f"the run's state has a {module}.{name}, which the script does not use; resume with the run's optimizer")
    tensor: torch.Tensor = wrapper.__tensor_unflatten__(inner, context, torch.Size(shape), tuple(stride))
    return tensor


def deep_copy(state: Any, known: Mapping[int, Any] | None = None) -> Any:
    """Like `copy.deepcopy`, for a state with wrappers that cannot clone themselves. `known` has some copies by the originals' ids."""
    copies = {id(tensor): put_together(**copy.deepcopy(take_apart(tensor))) for tensor in tensors_in(state) if is_wrapper(tensor)}
    return copy.deepcopy(state, {**copies, **(known or {})})
