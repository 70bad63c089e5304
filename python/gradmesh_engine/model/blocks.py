"""Finds the repeated blocks of a module, such as a transformer's layers, and lets them recompute their activations."""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from ..errors import UsageError


def repeated_blocks(module: nn.Module, prefix: str = "") -> list[tuple[str, nn.Module]]:
    """Returns the members with parameters of the outermost `ModuleList`s and `Sequential`s that have several, with their names."""
    children = [(f"{prefix}{key}", child) for key, child in module.named_children() if next(child.parameters(), None) is not None]
    is_list = isinstance(module, nn.ModuleList | nn.Sequential) and len(children) > 1
    blocks: dict[nn.Module, str] = {}
    for name, child in children:
        # A container without forward() is never called, and a nested list may hold most of the model.
        is_block = is_list and type(child).forward is not nn.Module.forward and not _is_list_of_blocks(child)
        for found, block in [(name, child)] if is_block else repeated_blocks(child, f"{name}."):
            blocks.setdefault(block, found)
    return [(name, block) for block, name in blocks.items()]


def _is_list_of_blocks(module: nn.Module) -> bool:
    return isinstance(module, nn.Sequential) and sum(next(child.children(), None) is not None for child in module) == len(module) > 1


def recompute_activations(model: nn.Module) -> str:
    """Makes each block keep only its inputs, and compute the rest again in the backward pass. Returns a line for the job's summary."""
    # These models also have to turn off their cache of keys and values, to which a second pass would add.
    own: Any = next((module for module in model.modules() if getattr(module, "supports_gradient_checkpointing", False)), None)
    if own is not None:
        own.gradient_checkpointing_enable(gradient_checkpointing_kwargs={"use_reentrant": False})
        return f"recompute: {type(own).__name__} uses its own gradient checkpointing"
    blocks = repeated_blocks(model)
    if not blocks:
        raise UsageError(
            "--recompute needs repeated blocks, but the module has none; put its layers into an nn.ModuleList or nn.Sequential"
        )
    for _, block in blocks:
        # An earlier stage of a script may have had the same model.
        if getattr(block.forward, "func", None) is not _recomputing:
            block.forward = partial(_recomputing, block, block.forward)
    return f"recompute: {len(blocks)} blocks, from '{blocks[0][0]}' to '{blocks[-1][0]}'"


def _recomputing(block: nn.Module, forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    if not torch.is_grad_enabled():
        return forward(*args, **kwargs)
    before = [buffer.clone() for buffer in block.buffers()]
    return checkpoint(
        partial(forward, **kwargs), *args, use_reentrant=False, context_fn=lambda: (contextlib.nullcontext(), _buffers_at(block, before))
    )


@contextlib.contextmanager
def _buffers_at(block: nn.Module, values: list[torch.Tensor]) -> Iterator[None]:
    """The second pass must see the buffers as the first one did, and must not move running statistics again."""
    after = [buffer.clone() for buffer in block.buffers()]
    _load_buffers(block, values)
    try:
        yield
    finally:
        _load_buffers(block, after)


def _load_buffers(block: nn.Module, values: list[torch.Tensor]) -> None:
    for buffer, value in zip(block.buffers(), values, strict=False):
        # A cache may have grown. Autograd does not notice a write through `data`.
        if buffer.shape == value.shape:
            buffer.data.copy_(value)
