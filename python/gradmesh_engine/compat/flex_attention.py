"""Keeps FlexAttention compiled while other code runs eagerly.

Without the compiler, it builds the whole matrix of scores, and gives no gradient to a tensor that its `score_mod` reads.
This is tested on CPUs, and has not run on a real GPU.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.nn.attention import flex_attention
from torch.utils._python_dispatch import _get_current_dispatch_mode_stack

from .patching import replaced

# Trials run this file in most scripts of transformers, so they must not fail in a PyTorch that has renamed the operator.
_operator: Any = getattr(flex_attention, "flex_attention_hop", None)
_AT_ONCE = "force_non_lazy_backward_lowering"


def staying_compiled() -> contextlib.AbstractContextManager[None]:
    return contextlib.nullcontext() if _operator is None else replaced(flex_attention, flex_attention_hop=_run_compiled)


def _run_compiled(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, *options: Any) -> Any:
    if torch.compiler.is_dynamo_compiling():
        return _operator(query, key, value, *options)
    # The kernels need fixed numbers of heads and of features.
    for tensor in (query, key, value):
        torch._dynamo.mark_static(tensor, [tensor.ndim - 3, tensor.ndim - 1])
    # The compiler skips code under a dispatch mode, and the backward pass will run under one. The operator draws no random numbers.
    config = torch._functorch.config
    at_once = config.patch({_AT_ONCE: True} if hasattr(config, _AT_ONCE) else {})
    with _leaving_dispatch_modes(), torch.compiler.set_stance("default"), at_once:
        # Inductor has no backward pass for it on a CPU.
        return _compiled("aot_eager" if query.is_cpu else "inductor")(query, key, value, *options)


@contextlib.contextmanager
def _leaving_dispatch_modes() -> Iterator[None]:
    """Only `__exit__` clears the flags by which the compiler knows of a mode."""
    modes: list[Any] = _get_current_dispatch_mode_stack()
    with contextlib.ExitStack() as undo:
        for mode in reversed(modes):
            mode.__exit__(None, None, None)
            undo.callback(mode.__enter__)
        yield


@functools.cache
def _compiled(backend: str) -> Callable[..., Any]:
    return torch.compile(lambda *arguments: _operator(*arguments), backend=backend, fullgraph=True)
