"""The patches with which the parts of a divided call normalize together. python/tests/test_compat_calls.py tests them."""

import contextlib
import types
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch.nn import functional
from torch.utils import checkpoint

from .patching import replaced

Function = Callable[..., Any]

# In later versions of PyTorch, `checkpoint()` calls the one with the suffix.
_GENERATOR = "_checkpoint_without_reentrant_generator"
_GENERATOR = f"{_GENERATOR}_impl" if hasattr(checkpoint, f"{_GENERATOR}_impl") else _GENERATOR

# PyTorch's own function, which the patch below hides.
plain_batch_norm: Function = torch.batch_norm
batch_norm_backward: Function = torch.ops.aten.native_batch_norm_backward.default


class Normalization(NamedTuple):
    """The arguments of a batch normalization in training."""

    x: torch.Tensor
    weight: torch.Tensor | None
    bias: torch.Tensor | None
    running_mean: torch.Tensor | None
    running_var: torch.Tensor | None
    momentum: float
    eps: float


@contextlib.contextmanager
def intercepting_batch_norm(normalize: Callable[[Normalization], torch.Tensor | None]) -> Iterator[None]:
    """Patches the function behind `F.batch_norm`, and allows a single row. If `normalize` returns None, PyTorch computes the layer."""
    before = torch.batch_norm

    def batch_norm(x: Any, weight: Any, bias: Any, mean: Any, var: Any, training: bool, momentum: float, eps: float, cudnn: bool) -> Any:
        result = normalize(Normalization(x, weight, bias, mean, var, momentum, eps)) if training else None
        return before(x, weight, bias, mean, var, training, momentum, eps, cudnn) if result is None else result

    with replaced(torch, batch_norm=batch_norm), replaced(functional, _verify_batch_size=lambda _: None):
        yield


@contextlib.contextmanager
def wrapping_checkpoints(wrap: Callable[[Function], Function]) -> Iterator[None]:
    """Patches `checkpoint()`, so that a backward pass repeats `wrap(function)`. A reentrant one also calls that in its forward pass."""
    reentrant, generator = checkpoint.CheckpointFunction.apply, getattr(checkpoint, _GENERATOR)
    with _replacing_checkpoints(
        lambda function, *args: reentrant(wrap(function), *args),  # type: ignore[no-untyped-call]
        lambda function, *args, **kwargs: generator(wrap(function), *args, **kwargs),
    ):
        yield


def without_checkpoints() -> contextlib.AbstractContextManager[None]:
    """Patches `checkpoint()` to call its function once, which then keeps its activations."""
    return _replacing_checkpoints(lambda function, _keeps_noise, *args: function(*args), lambda *_, **__: iter([None]))


def _replacing_checkpoints(reentrant: Function, generator: Function) -> contextlib.AbstractContextManager[None]:
    return replaced(checkpoint, CheckpointFunction=types.SimpleNamespace(apply=reentrant), **{_GENERATOR: generator})


def will_run(node: Any) -> bool:
    """Whether the running backward pass needs this node."""
    return bool(torch._C._will_engine_execute_node(node))
