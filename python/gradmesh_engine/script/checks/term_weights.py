"""Measures the weights of a loss's terms during its backward pass. A term whose weight is 0 or tiny shows nothing in a check."""

import math
from collections import deque
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import torch

# The weights are looked for among this many of the last operations of a loss, and at most this far from a sum of terms.
_MAX_NODES, _MAX_DEPTH = 64, 6
# A larger gradient is that of a layer's output, and not that of a loss for each sample or token.
_MAX_DIMENSIONS, _MAX_VALUES = 2, 2**16
_SUMS = ("AddBackward", "SubBackward", "StackBackward", "LerpBackward")
# These pass on their gradient, or not, as a condition says.
_GATES = ("WhereBackward", "Clamp", "ReluBackward")

# The number of the backward pass, the operation's place and name, and the number of its input.
Term = tuple[int, int, str, int]


class TermWeights:
    """Watches the backward passes of one micro-batch. A weight is the ratio of the gradients before and after an operation."""

    def __init__(self) -> None:
        self._passes = 0
        self._ratios: dict[Term, torch.Tensor] = {}

    def watch(self, loss: torch.Tensor) -> None:
        """Call it before the loss's backward pass."""
        self._passes += 1
        for place, node in enumerate(_weighting_nodes(loss)):
            node.register_hook(partial(self._note, place, type(node).__name__))

    def read(self) -> dict[Term, float]:
        """Returns the weights, except those inside a term whose own weight is 0. It waits for the GPU if there are any."""
        if not self._ratios:
            return {}
        device = next(iter(self._ratios.values())).device
        ratios = torch.stack([ratio.to(device) for ratio in self._ratios.values()]).tolist()
        return {term: ratio for term, ratio in zip(self._ratios, ratios, strict=True) if math.isfinite(ratio)}

    def _note(self, place: int, name: str, of_inputs: Sequence[torch.Tensor | None], of_outputs: Sequence[torch.Tensor | None]) -> None:
        received = of_outputs[0]
        if received is None or not _is_small(received) or (name.startswith(_GATES) and received.numel() > 1):
            return
        for index, passed in enumerate(of_inputs):
            if passed is not None and _is_small(passed) and passed.numel() <= received.numel():
                self._ratios[self._passes, place, name, index] = passed.detach().abs().max().float() / received.detach().abs().max()


def _is_small(gradient: torch.Tensor) -> bool:
    is_dense = gradient.layout == torch.strided and not gradient.is_nested
    return is_dense and gradient.dim() <= _MAX_DIMENSIONS and 0 < gradient.numel() <= _MAX_VALUES


def _weighting_nodes(loss: torch.Tensor) -> Iterator[Any]:
    """Yields the operations that multiply a term of a sum by a constant. A factor of the whole loss, such as a scaler's, is none."""
    waiting: deque[tuple[Any, int, bool]] = deque([] if loss.grad_fn is None else [(loss.grad_fn, 0, False)])
    seen: set[Any] = set()
    while waiting and len(seen) < _MAX_NODES:
        node, depth, is_term = waiting.popleft()
        if node in seen:
            continue
        seen.add(node)
        name, inputs = type(node).__name__, [following for following, _ in node.next_functions if following is not None]
        is_product = name.startswith("MulBackward") and len(inputs) == 1
        if name.startswith(("StackBackward", "LerpBackward")) or (is_term and (is_product or name.startswith(_GATES))):
            yield node
        is_sum = name.startswith(_SUMS) and len(inputs) > 1
        # An operation on a parameter belongs to the model.
        if depth < _MAX_DEPTH and (is_sum or is_product or not any(hasattr(each, "variable") for each in inputs)):
            waiting.extend((each, depth + (not is_sum), is_term or is_sum) for each in inputs)
