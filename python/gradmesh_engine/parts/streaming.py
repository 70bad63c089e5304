"""Runs a module whose parameters do not fit into memory, by reading each one for the operators that use it."""

import contextlib
import os
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import nn

from ..compat.torch_tensors import WrapperTensor, patched, swap_tensors, tree_map_only, written_tensors
from ..data.batches import tensors_in
from ..errors import UsageError
from ..model.blocks import repeated_blocks
from ..node.settings import Settings
from .building import InitialValues

# The submitting node keeps this much of a module. One that is no larger gets all the checks of a module that is not split.
MAX_TRIAL_BYTES = 2**26
_MAX_TRIAL_THREADS = 8


class Streamed(WrapperTensor):
    """A read-only tensor without memory of its own. Operators on it return ordinary tensors."""

    _label: str
    _read: Callable[[], torch.Tensor]

    @staticmethod
    def like(other: torch.Tensor, device: torch.device, label: str, read: Callable[[], torch.Tensor]) -> Streamed:
        tensor = Streamed.without_memory(other.shape, other.dtype, device)
        tensor._label, tensor._read = label, read
        return tensor

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        if func in (torch.ops.aten.detach.default, torch.ops.aten.alias.default):
            return Streamed.like(args[0], args[0].device, args[0]._label, args[0]._read)
        for tensor in written_tensors(func, args, kwargs or {}):
            if isinstance(tensor, Streamed):
                raise UsageError(f"the module changes its parameter '{tensor._label}' when it runs, so it cannot be split; use a buffer")
        args, kwargs = tree_map_only(Streamed, lambda tensor: tensor._read().to(tensor.device), (args, kwargs or {}))
        return func(*args, **kwargs)


def stream_parameters(model: nn.Module, initial: InitialValues, device: torch.device, budget_bytes: float) -> contextlib.ExitStack:
    """Makes a module that was built on the meta device run. Its smallest parameters are kept on the device, as far as the budget allows.

    Closing the result returns the parameters to the meta device.
    """
    # These layers hand the addresses of their weights to cuDNN.
    recurrent = {id(parameter) for layer in model.modules() if isinstance(layer, nn.RNNBase) for parameter in layer.parameters()}
    undo = contextlib.ExitStack()
    for name, parameter in sorted(model.named_parameters(), key=lambda item: item[1].nbytes):
        budget_bytes -= parameter.nbytes
        if budget_bytes >= 0 or id(parameter) in recurrent:
            other = nn.Parameter(initial.read(name).to(device), parameter.requires_grad)
        else:
            other = nn.Parameter(Streamed.like(parameter, device, name, partial(initial.read, name)), parameter.requires_grad)
        other.__dict__.update(parameter.__dict__)
        swap_tensors(parameter, other)
        undo.callback(swap_tensors, parameter, other)
    return undo


def stream_for_inference(model: nn.Module, initial: InitialValues, device: torch.device, settings: Settings) -> contextlib.ExitStack:
    """Follows `parts`, `freeBytes` and `isTrial` of inference/pytorch-model.ts. Keep the result for as long as the module runs."""
    assert settings.parts is not None
    if settings.parts == "auto":
        free_bytes = torch.cuda.mem_get_info(device)[0] if device.type == "cuda" else settings.free_bytes
        budget = free_bytes / 2
    else:
        budget = sum(parameter.nbytes for parameter in model.parameters()) / settings.parts
    undo = stream_parameters(model, initial, device, MAX_TRIAL_BYTES if settings.is_trial else budget)
    if settings.is_trial and streamed_names(model):
        undo.enter_context(skipping_repeats(model))
    return undo


def streamed_names(model: nn.Module) -> list[str]:
    return [name for name, parameter in model.named_parameters() if isinstance(parameter, Streamed)]


@contextlib.contextmanager
def skipping_repeats(model: nn.Module) -> Iterator[dict[nn.Module, int]]:
    """Computes only the first of several equal blocks in a row, because one machine would take minutes for each batch of a deep model.

    The others repeat its output, which leaves the handling of labels and the loss as they are. It yields for how many blocks each stands.
    """
    torch.set_num_threads(min(_MAX_TRIAL_THREADS, len(os.sched_getaffinity(0))))
    blocks = [block for _, block in repeated_blocks(model)]
    firsts = {block: block for block in blocks}
    for before, block in pairwise(blocks):
        if repr(before) == repr(block) and _shapes_of(before) == _shapes_of(block):
            firsts[block] = firsts[before]
    latest: dict[nn.Module, Any] = {}

    def forward(block: nn.Module, compute: Any, *args: Any, **kwargs: Any) -> Any:
        given = next(tensors_in([args, kwargs]), None)
        repeated = next(tensors_in(latest.get(firsts[block])), None)
        # Blocks that do not feed each other, such as experts, are all computed.
        if firsts[block] is not block and given is not None and given is repeated:
            return latest[firsts[block]]
        output = compute(*args, **kwargs)
        result = next(tensors_in(output), None)
        keeps_shape = given is not None and result is not None and result.shape == given.shape
        latest[firsts[block]] = output if keeps_shape else None
        return output

    with contextlib.ExitStack() as patches:
        for block in blocks:
            patches.enter_context(patched(block, "forward", partial(forward, block, block.forward)))
        yield Counter(firsts.values())


def _shapes_of(module: nn.Module) -> list[tuple[torch.Size, bool]]:
    return [(parameter.shape, parameter.requires_grad) for parameter in module.parameters()]
