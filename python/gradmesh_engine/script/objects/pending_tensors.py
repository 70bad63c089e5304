"""Brings a stored state to a GPU without holding it there twice."""

import copy
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from ...data.batches import tensors_in
from ...model.quantized import deep_copy


@dataclass(eq=False)
class PendingTensor:
    """Stands for a GPU's tensor whose values are still in an arena. Its deep copy is that tensor."""

    upload: Callable[[], torch.Tensor]
    # Only an ordinary dense tensor has this.
    on_host: Callable[[], torch.Tensor] | None = None

    def __deepcopy__(self, _memo: dict[int, Any]) -> torch.Tensor:
        return self.upload()


def has_pending(state: Any) -> bool:
    return any(_with_counterparts(state, None))


def built_from(parts: Any, build: Callable[[Any], torch.Tensor]) -> torch.Tensor | PendingTensor:
    """Makes a tensor that consists of others. It is pending if any of them is."""
    if has_pending(parts):
        return PendingTensor(lambda: build(copy.deepcopy(parts)))
    return build(parts)


def copy_for(target: Any, state: Any) -> Any:
    """Returns a deep copy of a state that `target` is about to load.

    Loading overwrites the tensors of an optimizer or a module anyway, so they get their values now, and are used in the copy.
    """
    if not (isinstance(target, Optimizer | nn.Module) and has_pending(state)):
        return deep_copy(state)
    owned = tensors_in(target.state) if isinstance(target, Optimizer) else [*target.parameters(), *target.buffers()]
    addresses = {tensor.data_ptr() for tensor in owned if _is_ordinary(tensor)}
    reused = {}
    for pending, live in _with_counterparts(state, target.state_dict()):
        if pending.on_host is None or not _is_ordinary(live) or live.data_ptr() not in addresses:
            continue
        values = pending.on_host()
        if (values.shape, values.dtype) == (live.shape, live.dtype):
            addresses.remove(live.data_ptr())
            reused[id(pending)] = live.data.copy_(values)
    return deep_copy(state, reused)


def _is_ordinary(value: Any) -> bool:
    return type(value) in (torch.Tensor, nn.Parameter) and value.is_cuda and value.layout == torch.strided


def _with_counterparts(state: Any, live: Any) -> Iterator[tuple[PendingTensor, Any]]:
    """Yields each pending tensor of a state with what another state has in its place, if anything."""
    if isinstance(state, PendingTensor):
        yield state, live
    counterparts = _items_of(live)
    for key, item in _items_of(state).items():
        yield from _with_counterparts(item, counterparts.get(key))


def _items_of(value: Any) -> Mapping[Any, Any]:
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    return value if isinstance(value, Mapping) else {}
