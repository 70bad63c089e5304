"""Tells the user if `torch.compile` keeps the gradients' sum from overlapping the backward pass. PyTorch divides a graph only for DDP."""

from typing import Any

import torch

from ..compat.torch import has_compiled
from ..errors import logger
from ..objects import graph_nodes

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
    nodes = graph_nodes([loss])
    compiled = [node for node in nodes if node.name() == "CompiledFunctionBackward"]
    sizes = [_leaf_values({following for following, _ in node.next_functions}) for node in compiled]
    return max(sizes, default=0) / max(1, _leaf_values(nodes))


def _leaf_values(nodes: set[Any]) -> int:
    leaves = (getattr(node, "variable", None) for node in nodes)
    return sum(leaf.numel() for leaf in leaves if isinstance(leaf, torch.Tensor))
