"""Runs one stage's section of a model's own `forward`.

Every stage has the whole module and the whole batch, and calls `forward` from the top. Before its start, it skips each layer that has
parameters, and gives the caller a placeholder of that layer's output. The code between the layers thus computes masks and positions as it
always does. At its start, it puts in the activations of the stage before. At the next stage's start, it leaves `forward`.
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

import torch
from torch import nn

from ..errors import UsageError
from .building import replace_data
from .calls import Arguments, Place, constant_like, intercept, outline_of, placeholder_of, places_in, with_values
from .cuts import Plan
from .link import Parcel, describe_tensor
from .trace import named_state

_T = TypeVar("_T")
_SAME_ORDER = "--pipeline needs a module that calls the same layers in the same order on every stage, so use --shard"


class _Finished(BaseException):
    """The pass has reached the next stage. The model's `except Exception` must not catch this."""


@dataclass
class _Pass:
    received: torch.Tensor | None
    # The name and the outline of the output for each call of a layer so far, including those of earlier stages.
    calls: list[tuple[str, Any]]
    is_started: bool
    skipped: int = 0
    is_in_layer: bool = False
    output: torch.Tensor | None = None


class Section:
    """Activations enter and leave it as one flat tensor, whose attribute `parcel` has all else that the next stage needs."""

    def __init__(self, model: nn.Module, plan: Plan, index: int, device: torch.device) -> None:
        self._device, self._index = device, index
        self._own = plan.stages[index]
        self._next = plan.stages[index + 1] if index + 1 < len(plan.stages) else None
        self._skippable = set(plan.skippable)
        self._pass: _Pass | None = None
        used = set(self._own.tensors)
        for at, tensor in enumerate(named_state(model).values()):
            # The model's code may ask any parameter for its device.
            if at not in used and isinstance(tensor, nn.Parameter):
                replace_data(tensor, constant_like(tensor, torch.nan, device))
        layers = {name: model.get_submodule(name) for name in plan.skippable}
        own = {id(tensor) for at, tensor in enumerate(named_state(model).values()) if at in used}
        self._foreign = {name for name, layer in layers.items() if any(id(parameter) not in own for parameter in layer.parameters())}
        # Whether the layers of other stages may be called, for the shapes of their outputs.
        self.is_sketching = False
        for name in {*plan.skippable, *(stage.start for stage in plan.stages[1:])}:
            intercept(model.get_submodule(name), name, self._call)

    def run(self, forward: Callable[[], _T], received: torch.Tensor | None) -> _T | torch.Tensor:
        """Returns the activations for the next stage. The last stage returns the result of `forward`."""
        calls = [] if received is None else [(name, outline) for name, outline in received.parcel.note["calls"]]
        self._pass = current = _Pass(received, calls, is_started=received is None)
        try:
            result = forward()
        except _Finished:
            return current.output
        finally:
            self._pass = None
        missed = self._own if not current.is_started else self._next
        if missed is not None:
            raise UsageError(f"the module did not call '{missed.start}', at which a stage begins; {_SAME_ORDER}")
        return result

    def _call(self, name: str, proceed: Callable[[Arguments], Any], arguments: Arguments) -> Any:
        current = self._pass
        if current is None and name in self._foreign and not self.is_sketching:
            raise UsageError(
                f"'{name}' is called outside of the module's forward(), but only one stage has it; with --pipeline, call the module itself"
            )
        # The backward pass may call layers again, to recompute their activations.
        if current is None or current.is_in_layer:
            return proceed(arguments)
        if not current.is_started and name == self._own.start:
            arguments = with_values(arguments, self._unpack(current))
            current.is_started = True
        elif current.is_started and self._next is not None and name == self._next.start:
            current.output = self._pack(arguments, self._next.crossing, current.calls)
            raise _Finished
        if name not in self._skippable:
            return proceed(arguments)
        if not current.is_started:
            return self._skip(name, current)
        current.is_in_layer = True
        try:
            output = proceed(arguments)
        finally:
            current.is_in_layer = False
        if self._next is not None:
            current.calls.append((name, outline_of(output)))
        return output

    def _skip(self, name: str, current: _Pass) -> Any:
        if current.skipped == len(current.calls) or current.calls[current.skipped][0] != name:
            raise UsageError(f"stage {self._index + 1} reached '{name}' at another point than the stage before it; {_SAME_ORDER}")
        current.skipped += 1
        return placeholder_of(current.calls[current.skipped - 1][1], self._device)

    def _pack(self, arguments: Arguments, crossing: list[Place], calls: list[tuple[str, Any]]) -> torch.Tensor:
        tensors = {place: tensor for place, tensor in places_in(arguments) if place in crossing}
        floats = {place: tensor for place, tensor in tensors.items() if tensor.is_floating_point()}
        others = {place: tensor for place, tensor in tensors.items() if place not in floats}
        if not floats:
            raise UsageError(
                f"the module passes other arguments to the layer that begins stage {self._index + 2} than when it was submitted"
            )
        dtype = functools.reduce(torch.promote_types, (tensor.dtype for tensor in floats.values()))
        flat = [tensor.flatten().to(dtype) for tensor in floats.values()]
        packed = flat[0].view(-1) if len(flat) == 1 else torch.cat(flat)
        note = {
            "calls": calls,
            "floats": [(place, describe_tensor(tensor)) for place, tensor in floats.items()],
            "others": list(others),
            "needsGradient": packed.requires_grad,
        }
        # The next stage continues with the random numbers, so that dropout is that of the whole model.
        generators = [torch.get_rng_state(), *([torch.cuda.get_rng_state(self._device)] if self._device.type == "cuda" else [])]
        packed.parcel = Parcel(note, [*others.values(), *generators])
        return packed

    def _unpack(self, current: _Pass) -> dict[Place, torch.Tensor]:
        received = current.received
        assert received is not None
        note, tensors = received.parcel.note, received.parcel.tensors
        if current.skipped < len(current.calls):
            raise UsageError(f"stage {self._index + 1} did not reach '{current.calls[current.skipped][0]}'; {_SAME_ORDER}")
        values = {(key, index): tensor.to(self._device) for (key, index), tensor in zip(note["others"], tensors, strict=False)}
        shapes = [torch.Size(entry["shape"]) for _, entry in note["floats"]]
        flat = received if note["needsGradient"] else received.detach()
        pieces = [flat] if len(shapes) == 1 else flat.split([shape.numel() for shape in shapes])
        for ((key, index), entry), piece in zip(note["floats"], pieces, strict=True):
            values[key, index] = piece.view(entry["shape"]).to(getattr(torch, entry["dtype"]))
        host, *device = tensors[len(note["others"]) :]
        torch.set_rng_state(host)
        if self._device.type == "cuda" and device:
            torch.cuda.set_rng_state(device[0], self._device)
        elif self._device.type == "cuda":
            torch.cuda.manual_seed(torch.initial_seed() ^ self._index)
        return values
