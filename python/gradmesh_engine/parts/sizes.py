"""Measures what a module needs in memory. training/job/memory.ts compares that with the mesh's devices."""

import contextlib
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from ..model.blocks import repeated_blocks
from ..node.replies import ModelSizes, Size


class LargeModuleError(BaseException):
    """The module must be measured before it is built in the ordinary way. It is no `Exception`, so the model's code does not catch it."""


@contextlib.contextmanager
def limiting_parameters(limit: float) -> Iterator[None]:
    """Raises `LargeModuleError` as soon as the modules that are created have more parameters than `limit`, before those fill the memory."""
    counts: dict[tuple[int, str], int] = {}
    total = 0

    def count(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        nonlocal total
        size = 0 if nn.parameter.is_lazy(parameter) else parameter.numel()
        total += size - counts.get((id(module), name), 0)
        counts[id(module), name] = size
        if total > limit:
            raise LargeModuleError

    with register_module_parameter_registration_hook(count):
        yield


def size_of(parameters: Iterable[torch.Tensor]) -> Size:
    size: Size = {"trained": 0, "trainedBytes": 0, "frozenBytes": 0}
    for parameter in parameters:
        size["trained"] += parameter.numel() * parameter.requires_grad
        size["trainedBytes" if parameter.requires_grad else "frozenBytes"] += parameter.nbytes
    return size


def parameter_sizes(model: nn.Module) -> ModelSizes:
    blocks = [block for _, block in repeated_blocks(model)]
    inside = {id(parameter) for block in blocks for parameter in block.parameters()}
    sizes = [size_of(block.parameters()) for block in blocks]
    return {
        "whole": size_of(model.parameters()),
        "outside": size_of(parameter for parameter in model.parameters() if id(parameter) not in inside),
        "block": max(sizes, key=lambda size: size["trainedBytes"] + size["frozenBytes"], default=size_of([])),
        "blocks": len(blocks),
        # The caller measures this.
        "sampleBytes": 0,
    }


def saved_bytes(run: Callable[[], object], repeats: dict[nn.Module, int]) -> int:
    """Returns the size of what a forward pass saves for the backward pass, without keeping it.

    `repeats` says for how many blocks a block stands.
    """
    seen: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()
    total, factor = 0, 1

    def count(tensor: torch.Tensor) -> None:
        nonlocal total
        if type(tensor) is torch.Tensor and tensor.layout == torch.strided and tensor.untyped_storage() not in seen:
            seen.add(tensor.untyped_storage())
            total += factor * tensor.untyped_storage().nbytes()

    def enter(block: nn.Module, *_: Any) -> None:
        nonlocal factor
        factor = repeats[block]

    def leave(*_: Any) -> None:
        nonlocal factor
        factor = 1

    def unpack(_: None) -> torch.Tensor:
        raise AssertionError("no backward pass follows")

    with contextlib.ExitStack() as hooks, torch.enable_grad(), torch.autograd.graph.saved_tensors_hooks(count, unpack):
        for block in repeats:
            hooks.enter_context(block.register_forward_pre_hook(enter))
            hooks.enter_context(block.register_forward_hook(leave))
        run()
    return total
