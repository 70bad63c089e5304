"""Notices a training loop that has no optimizer, and subtracts its gradients itself."""

import contextlib
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch

from ...compat.torch import checking_gradient_inputs, intercepting_backward, reached_leaves
from ...compat.torch_tensors import tree_leaves
from ...devices.digest import digest_of

# One change may be an initialization that depends on the data.
_CHANGES = 3
# Only this many values of this many tensors are compared in each pass.
_VALUES, _TENSORS = 4096, 16


@contextlib.contextmanager
def watching_updates(report: Callable[[], None]) -> Iterator[None]:
    """Calls `report` before a backward pass, once a tensor that gets gradients has changed between several of them."""
    # The digest of each such tensor and the number of its changes, by id.
    known: dict[int, tuple[str, int]] = {}

    def look_at(tensor: Any) -> None:
        if not (isinstance(tensor, torch.Tensor) and tensor.is_leaf and tensor.layout == torch.strided):
            return
        digest = digest_of([tensor.detach().flatten()[:: 1 + tensor.numel() // _VALUES]])
        if id(tensor) not in known:
            weakref.finalize(tensor, known.pop, id(tensor))
        before, changes = known.get(id(tensor), (digest, 0))
        known[id(tensor)] = digest, changes + (digest != before)
        if known[id(tensor)][1] >= _CHANGES:
            report()

    def before_backward(losses: Any, run: Callable[[], None]) -> None:
        leaves = {leaf for loss in tree_leaves(losses) if isinstance(loss, torch.Tensor) for leaf in reached_leaves(loss) or ()}
        for leaf in sorted(leaves, key=id)[:_TENSORS]:
            look_at(leaf)
        run()

    with intercepting_backward(before_backward), checking_gradient_inputs(look_at):
        yield
