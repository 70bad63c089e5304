"""Runs the backward pass of a model's file, and moves each gradient into the step's sum as soon as autograd has finished it."""

from collections.abc import Callable
from functools import partial

import torch

from ..compat.torch import is_reentrant_checkpoint
from ..errors import UsageError
from ..step.step_sum import Buckets, StepSum


class BackwardPass:
    """The `grad` attributes are not views of the sum, because `zero_grad()` would detach them and the sum would have to be cleared.

    Args:
        on_written: Is called after each write to the sum, on the stream that autograd has chosen for that gradient.
    """

    def __init__(self, step_sum: StepSum, buckets: Buckets, on_written: Callable[[], None]) -> None:
        self._sum, self._buckets, self._on_written = step_sum, buckets, on_written
        self._factor = 1.0
        self._on_ready: Callable[[int], None] | None = None
        # Whether buckets are finished during the current pass, which then gives every parameter a gradient.
        self.is_overlapping = False
        for index, slot in enumerate(step_sum.slots):
            slot.tensor.grad = None
            slot.tensor.register_post_accumulate_grad_hook(partial(self._collect, index))

    def run(self, loss: torch.Tensor, scale: float, on_ready: Callable[[int], None] | None) -> None:
        """Adds the gradients of a micro-batch to the sum.

        The last micro-batch has `on_ready`, which is called with the offset of each bucket when that bucket is final.
        """
        if not loss.requires_grad:
            raise UsageError("the loss does not depend on any trained parameter; check for detach(), no_grad() and --freeze")
        self._factor, self._on_ready = 1 / scale, on_ready
        self._buckets.begin()
        # The first bucket says which parameters were used, so it can be sent early only if all of them are.
        self.is_overlapping = on_ready is not None and len(self._buckets.starts) > 1 and self._reaches_all(loss)
        (loss if scale == 1 else loss * scale).backward()
        if on_ready is not None:
            self._sum.zero_unused()
            for start in self._buckets.rest():
                on_ready(start)

    def _reaches_all(self, loss: torch.Tensor) -> bool:
        """Whether the backward pass will reach every parameter that has no gradient yet, and none of them twice."""
        missing = {id(slot.tensor) for index, slot in enumerate(self._sum.slots) if index not in self._sum.used}
        nodes, seen = [loss.grad_fn], set()
        while nodes:
            node = nodes.pop()
            if node is None or node in seen:
                continue
            if is_reentrant_checkpoint(node):
                return False
            seen.add(node)
            missing.discard(id(getattr(node, "variable", None)))
            nodes += [following for following, _ in node.next_functions]
        return not missing

    def _collect(self, index: int, parameter: torch.Tensor) -> None:
        gradient, parameter.grad = parameter.grad, None
        if gradient is None:
            return
        if self._buckets.is_finished(index):
            raise UsageError(f"'{self._sum.slots[index].name}' got a second gradient after its bucket had been sent; pass --stages 1")
        self._sum.add(index, gradient, self._factor)
        self._on_written()
        if self.is_overlapping and self._on_ready is not None:
            for start in self._buckets.arrive(index):
                self._on_ready(start)
