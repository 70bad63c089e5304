"""Lets the gradients' sum overlap a compiled backward pass. One graph would finish all gradients together."""

import contextlib
from typing import Any

import torch

from ..compat.torch import dividing_compiled_graphs, has_compiled
from ..errors import logger
from ..introspection import graph_nodes
from .trainers.trainer import Share

# This is the default of DistributedDataParallel, so a model gets the graphs that it has there.
BUCKET_BYTES = 25 * 2**20
_MESSAGE = (
    "torch.compile has made one graph of most of the model, so the gradients' sum cannot overlap the backward pass; "
    "to let it, compile each of the model's blocks by itself"
)


class CompiledGraphs:
    """Has new graphs divided, and tells the user if the first compiled pass that could overlap still has only one.

    Args:
        is_deterministic: Whether the result must not depend on the number of trainers. A divided graph may round differently.
    """

    def __init__(self, is_deterministic: bool) -> None:
        self._is_deterministic = is_deterministic
        self._divides = self._has_examined = False

    def begin_pass(self, share: Share) -> None:
        has_buckets = share.reports_buckets or (share.by_tensor is not None and share.by_tensor["count"] > 1)
        self._divides = has_buckets and not self._is_deterministic

    def micro_batch(self) -> contextlib.AbstractContextManager[None]:
        """Encloses the script's code, which compiles a graph when it first runs it."""
        return dividing_compiled_graphs(BUCKET_BYTES) if self._divides else contextlib.nullcontext()

    def before_backward(self, loss: torch.Tensor) -> None:
        if self._has_examined or not has_compiled():
            return
        self._has_examined = True
        if largest_compiled_share(loss) > 3 / 4:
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
