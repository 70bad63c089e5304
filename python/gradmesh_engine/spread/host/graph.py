"""The nodes by which a divided call takes part in the script's autograd graph.

    each bucket of weights -> Collect -+
    the trainers' inputs ---> Collect -+-> Start -> the trainers' outputs -+-> the joined outputs
    weights, inputs -> the script's own part ------------------------------+

A backward pass reaches `Start` before the script's own part, so all parts are computed at the same time. It reaches a bucket's `Collect`
once the script's part has passed those weights. Both gradients are then added, so no second whole copy of them exists.

If outputs depend on separate inputs, as those of two towers or of the levels of a feature pyramid do, each output has a `Tie` behind
`Start`. The `Collect` of an input then leads only to the ties of its own outputs, so the backward pass of another leaves its graph alone.
"""

import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Protocol

import torch

from ...compat.torch_calls import current_backward_pass, keeps_graph
from ...compat.torch_tensors import has_hooks
from .deferred import alias_of

# The tensors whose gradients `torch.autograd.grad` has been asked for, by id.
_asked_for: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()


def note_gradient_input(value: Any) -> None:
    if isinstance(value, torch.Tensor) and value.grad_fn is not None:
        _asked_for[id(value)] = value


def _is_watched(tensor: torch.Tensor) -> bool:
    return tensor.retains_grad or has_hooks(tensor) or id(tensor) in _asked_for


class Call(Protocol):
    def gradients_between(
        self, own: Sequence[torch.Tensor], place: int, direction: torch.Tensor, earlier: Collection[int]
    ) -> list[torch.Tensor | None]: ...


class Collect(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, gradients: Callable[[], Sequence[torch.Tensor | None]], *sources: torch.Tensor) -> torch.Tensor:
        ctx.gradients = gradients
        ctx.set_materialize_grads(False)
        return torch.empty(0, device=sources[0].device)

    @staticmethod
    def backward(ctx: Any, *_token: torch.Tensor) -> Any:
        return None, *ctx.gradients()


class Start(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, start: Callable[..., None], outputs: list[torch.Tensor], differentiable: list[bool], *tokens: torch.Tensor
    ) -> Any:
        ctx.start, ctx.count = start, len(tokens)
        ctx.set_materialize_grads(False)
        ctx.mark_non_differentiable(*(output for output, flag in zip(outputs, differentiable, strict=True) if not flag))
        return tuple(outputs)

    @staticmethod
    def backward(ctx: Any, *directions: torch.Tensor | None) -> Any:
        ctx.start(directions)
        return (None,) * (3 + ctx.count)


class Tie(torch.autograd.Function):
    """Makes the trainers' parts of one output depend on the tokens that follow them, and shows their gradients to a function."""

    @staticmethod
    def forward(ctx: Any, note: Callable[..., None], parts: int, *sources: torch.Tensor) -> Any:
        ctx.note, ctx.tokens = note, len(sources) - parts
        ctx.set_materialize_grads(False)
        return tuple(output.detach() for output in sources[:parts])

    @staticmethod
    def backward(ctx: Any, *directions: torch.Tensor | None) -> Any:
        ctx.note(directions)
        return None, None, *directions, *(None,) * ctx.tokens


class Gate(torch.autograd.Function):
    """Shows the gradient of one of the script's own outputs to a function, which returns what goes on."""

    @staticmethod
    def forward(ctx: Any, take: Callable[[torch.Tensor | None], torch.Tensor | None], output: torch.Tensor) -> torch.Tensor:
        ctx.take = take
        ctx.set_materialize_grads(False)
        return output.detach()

    @staticmethod
    def backward(ctx: Any, *directions: torch.Tensor | None) -> Any:
        return None, ctx.take(*directions)


class _Connect(torch.autograd.Function):
    """Makes an output depend on the earlier outputs from which the module has computed it, as logits do on features.

    The parts' own graphs already carry that gradient, so these edges are idle. They work only if the script looks at the gradient of an
    earlier output. That output then gets its full gradient, and takes the addition out again before it passes the rest on.
    """

    @staticmethod
    def forward(ctx: Any, shared: Any, place: int, earlier: dict[int, torch.Tensor], output: torch.Tensor, *_earlier: torch.Tensor) -> Any:
        ctx.shared, ctx.place, ctx.earlier, ctx.count = shared, place, earlier, len(earlier)
        ctx.set_materialize_grads(False)
        return alias_of(output)

    @staticmethod
    def backward(ctx: Any, *directions: torch.Tensor | None) -> Any:
        call, own, additions = ctx.shared
        direction, added = directions[0], additions.pop((current_backward_pass(), ctx.place), None)
        if direction is not None and added is not None:
            direction = direction - added
        found = {}
        if direction is not None and (watched := [place for place, tensor in ctx.earlier.items() if _is_watched(tensor)]):
            found = dict(zip(watched, call.gradients_between(own, ctx.place, direction, watched), strict=True))
        for place, gradient in found.items():
            key = current_backward_pass(), place
            additions[key] = additions[key] + gradient if key in additions else gradient
        gradients = [found.get(place) for place in ctx.earlier] or [None] * ctx.count
        if not keeps_graph():
            ctx.shared, ctx.earlier = (call, [], additions), {}
        return None, None, None, direction, *gradients


collect: Callable[..., torch.Tensor] = Collect.apply
start: Callable[..., tuple[torch.Tensor, ...]] = Start.apply
tie: Callable[..., tuple[torch.Tensor, ...]] = Tie.apply
gate: Callable[..., torch.Tensor] = Gate.apply
_connect: Callable[..., torch.Tensor] = _Connect.apply


def connect_outputs(
    call: Call, joined: list[torch.Tensor], own: Sequence[torch.Tensor], sources: Mapping[int, Sequence[int]]
) -> list[torch.Tensor]:
    """`sources` has the places of the outputs from which each is computed."""
    outputs = list(joined)
    additions: dict[tuple[int, int], torch.Tensor] = {}
    for place, others in sources.items():
        earlier = {other: outputs[other] for other in others}
        outputs[place] = _connect((call, own if earlier else [], additions), place, earlier, outputs[place], *earlier.values())
    return outputs
