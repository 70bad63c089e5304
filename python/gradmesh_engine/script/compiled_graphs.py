"""Tells the user if `torch.compile` keeps the gradients' sum from overlapping the backward pass. PyTorch divides a graph only for DDP."""

from typing import Any

import torch

from ..compat.torch import has_compiled
from ..errors import logger

_MESSAGE = (
    "torch.compile has made one graph of most of the model, so the gradients' sum cannot overlap the backward pass; "
    "to let it, compile each of the model's blocks by itself"
)


class CompiledGraphs:
    """Examines the first backward pass that could overlap after anything has been compiled."""

    def __init__(self) -> None:
        self._has_examined = False

    def before_backward(self, loss: torch.Tensor) -> None:
        if self._has_examined or not has_compiled():
            return
        self._has_examined = True
        if largest_compiled_share(loss) > 1 / 2:
            logger.info(_MESSAGE)


def largest_compiled_share(loss: torch.Tensor) -> float:
    """Returns the largest fraction of a loss's gradients that one compiled graph finishes at once."""
    seen: set[Any] = {loss.grad_fn} - {None}
    remaining = list(seen)
    largest = 0
    while remaining:
        node = remaining.pop()
        following = {other for other, _ in node.next_functions if other is not None}
        if node.name() == "CompiledFunctionBackward":
            largest = max(largest, _leaf_values(following))
        remaining += following - seen
        seen |= following
    return largest / max(1, _leaf_values(seen))


def _leaf_values(nodes: set[Any]) -> int:
    leaves = (getattr(node, "variable", None) for node in nodes)
    return sum(leaf.numel() for leaf in leaves if isinstance(leaf, torch.Tensor))
