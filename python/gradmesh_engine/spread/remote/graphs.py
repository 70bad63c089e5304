"""The backward pass of a trainer's part, which hands on each bucket of gradients as soon as it is complete."""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch

from ...compat.torch_calls import gradient_of, set_gradient
from ..checks.normalization import Normalizer
from ..checks.rows import in_order_of
from ..checks.trace import Summary
from ..exchange.arrivals import Replica
from ..exchange.gradients import Gradients
from ..messages import Backward

# The weights that a bucket uses first get their gradients last. A layer's weight and bias may get theirs in either order.
_WATCHED_WEIGHTS = 2


class Group(NamedTuple):
    bucket: Replica
    # Those of its tensors that the part trains, in the order of their use.
    weights: list[torch.Tensor]


def groups_of(summary: Summary, tensors: Sequence[torch.Tensor], buckets: Sequence[Replica]) -> list[Group]:
    """`tensors` are those of the module."""
    homes = {identity: bucket for bucket in buckets for identity in bucket.identities}
    groups: dict[int, Group] = {}
    for place in (*summary.unseen, *summary.used):
        if place < len(tensors) and tensors[place].requires_grad:
            bucket = homes[id(tensors[place])]
            groups.setdefault(bucket.form.id, Group(bucket, [])).weights.append(tensors[place])
    return list(groups.values())


@dataclass
class Graph:
    """What a forward pass leaves for its backward pass. It has those arguments by place that need gradients."""

    outputs: list[torch.Tensor]
    groups: list[Group]
    arguments: dict[int, torch.Tensor]
    normalizer: Normalizer | None

    def differentiate(
        self, task: Backward, directions: Sequence[torch.Tensor], take: Callable[[Replica, Gradients], None]
    ) -> dict[int, torch.Tensor]:
        """Gives `take` each bucket's gradients once, and returns those of the arguments."""
        waiting = self.groups[::-1]
        roots = [self.outputs[place] for place in task.places]

        def take_complete(_weight: torch.Tensor) -> None:
            for group in [group for group in waiting if all(gradient_of(weight) is not None for weight in group.weights)]:
                waiting[:] = [other for other in waiting if other is not group]
                take(group.bucket, _taken(group.bucket))

        with contextlib.ExitStack() as undo:
            undo.push(self._clear)
            for group in self.groups:
                # A later call may have frozen a weight of this graph.
                for weight in [weight for weight in group.weights if not weight.requires_grad]:
                    weight.requires_grad_()
                for weight in group.weights[:_WATCHED_WEIGHTS] if task.sends_early and len(self.groups) > 1 else ():
                    undo.enter_context(weight.register_post_accumulate_grad_hook(take_complete))
            torch.autograd.backward(roots, list(map(in_order_of, roots, directions)), retain_graph=task.keeps_graph)
            for group in waiting:
                take(group.bucket, _taken(group.bucket))
            if len(waiting) < len(self.groups) and any(gradient_of(w) is not None for group in self.groups for w in group.weights):
                raise LateGradientError
            return {place: tensor.grad for place, tensor in self.arguments.items() if tensor.grad is not None}

    def _clear(self, error: type[BaseException] | None, *_: object) -> None:
        weights = [] if error is None else [weight for group in self.groups for weight in group.weights]
        for tensor in (*self.arguments.values(), *weights):
            set_gradient(tensor, None)


class LateGradientError(Exception):
    """A weight has got a further term after its bucket has left, which the trial should have foreseen."""


def _taken(bucket: Replica) -> Gradients:
    gradients = list(map(gradient_of, bucket.tensors))
    for tensor in bucket.tensors:
        set_gradient(tensor, None)
    return gradients
