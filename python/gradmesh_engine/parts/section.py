"""Runs one stage's section of a model's own `forward`.

Every stage has the whole module and the whole batch, and calls `forward` from the top. Before its start, it skips each layer that has
parameters, and gives the caller a placeholder of that layer's output. The code between the layers thus computes masks and positions as it
always does. At its start, it puts in the activations of the stage before. At the next stage's start, it leaves `forward`.

A batch need not pass through all layers. If it misses the next stage's start, the stage leaves at the first later layer that it reaches,
and the activations pass through the stages until the one that has that layer.
"""

import base64
import functools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from ..errors import UsageError
from ..node.channel import bytes_of
from .calls import Arguments, Place, constant_like, intercept, outline_of, placeholder_of, places_in, with_values
from .cuts import Entry, Plan
from .deferred import replace_data
from .link import Packet, describe_tensor
from .trace import named_state

_SAME_ORDER = "--pipeline needs a module that calls its layers in the same order on every stage, so use --shard"


class _Finished(BaseException):
    """The pass has reached the next stage. The model's `except Exception` must not catch this."""


@dataclass
class _Pass:
    received: Packet | None
    # The layer whose arguments have been received, until the pass has reached it.
    awaited: str | None = None
    # The name and the outline of the output for each call of a layer so far, including those of earlier stages.
    calls: list[tuple[str, Any]] = field(default_factory=list)
    # The state of the host's generator after some numbers of calls, where the code that follows draws from it, as LayerDrop does.
    random_states: dict[str, str] = field(default_factory=dict)
    # That state after this stage's latest call of a layer.
    latest_random_state: torch.Tensor | None = None
    # The buffers of layers that the trace has not seen, each with its values at the start of the pass.
    unseen_buffers: list[tuple[torch.Tensor, torch.Tensor]] = field(default_factory=list)
    skipped: int = 0
    is_in_layer: bool = False
    output: Packet | None = None


class Section:
    """Activations enter and leave it as the flat first tensor of a packet, which also has all else that the next stage needs."""

    def __init__(self, model: nn.Module, plan: Plan, index: int, device: torch.device) -> None:
        self._model, self._device, self._index = model, device, index
        self._next_start = plan.stages[index + 1].start if index + 1 < len(plan.stages) else None
        starts = {stage.start: Entry(at, stage.crossing, is_bypassed=False) for at, stage in enumerate(plan.stages) if at > 0}
        entries = plan.entries | starts
        self._exits = {name: entry for name, entry in entries.items() if entry.stage > index}
        self._skippable = set(plan.skippable)
        self._unseen_buffers = [name for name, tensor in plan.unseen_tensors(model).items() if not isinstance(tensor, nn.Parameter)]
        self._pass: _Pass | None = None
        # Whether the layers of other stages may be called, for the shapes of their outputs.
        self.is_sketching = False

        state = list(named_state(model).values())
        absent = set(model.parameters()) - {state[at] for at in plan.stages[index].tensors}
        for parameter in absent:
            # The model's code may ask any parameter for its device.
            replace_data(parameter, constant_like(parameter, torch.nan, device))
        self._foreign = {name for name in plan.skippable if not absent.isdisjoint(model.get_submodule(name).parameters())}
        for name in {*plan.skippable, *entries}:
            intercept(model.get_submodule(name), name, self._call)

    def run[T](self, forward: Callable[[], T], received: Packet | None) -> T | Packet:
        """Returns the activations for the next stage. The last stage returns the result of `forward`."""
        self._pass = current = self._begin_pass(received)
        try:
            result = forward()
        except _Finished:
            assert current.output is not None
            return current.output
        finally:
            self._pass = None
        if current.awaited is not None:
            raise UsageError(f"stage {self._index + 1} did not reach '{current.awaited}'; {_SAME_ORDER}")
        if self._next_start is not None:
            raise UsageError(
                f"for some samples, the module calls neither '{self._next_start}', at which stage {self._index + 2} begins, nor a later "
                "layer; move that cut to an earlier layer with --cut, or use --shard"
            )
        return result

    def _begin_pass(self, received: Packet | None) -> _Pass:
        current = _Pass(received)
        if received is not None:
            header = received.header
            current.awaited = header["layer"]
            current.calls = [(name, outline) for name, outline in header["calls"]]
            current.random_states = dict(header["randomStates"])
            buffers = [self._model.get_buffer(name) for name in self._unseen_buffers]
            current.unseen_buffers = [(buffer, buffer.clone()) for buffer in buffers]
        return current

    def _call(self, name: str, proceed: Callable[[Arguments], Any], arguments: Arguments) -> Any:
        current = self._pass
        if current is None and name in self._foreign and not self.is_sketching:
            raise UsageError(
                f"'{name}' is called outside of the module's forward(), but only one stage has it; with --pipeline, call the module itself"
            )
        # The backward pass may call layers again, to recompute their activations.
        if current is None or current.is_in_layer:
            return proceed(arguments)
        if name == current.awaited:
            arguments = with_values(arguments, self._unpack(current))
            current.awaited = None
            # An earlier stage has already computed what has changed these.
            for buffer, values in current.unseen_buffers:
                buffer.data.copy_(values)
        if current.awaited is not None:
            return self._skip(name, current) if name in self._skippable else proceed(arguments)
        _note_random_draws(current)
        if name in self._exits:
            current.output = self._pack(name, arguments, current)
            raise _Finished
        if name not in self._skippable:
            return proceed(arguments)
        if name in self._foreign:
            raise UsageError(f"for some samples, stage {self._index + 1} calls '{name}', which an earlier stage has; {_SAME_ORDER}")
        current.is_in_layer = True
        try:
            output = proceed(arguments)
        finally:
            current.is_in_layer = False
        if self._next_start is not None:
            current.calls.append((name, outline_of(output)))
            current.latest_random_state = torch.get_rng_state()
        return output

    def _skip(self, name: str, current: _Pass) -> Any:
        if current.skipped == len(current.calls) or current.calls[current.skipped][0] != name:
            raise UsageError(f"stage {self._index + 1} reached '{name}' at another point than the stage before it; {_SAME_ORDER}")
        current.skipped += 1
        state = current.random_states.get(str(current.skipped))
        if state is not None:
            torch.set_rng_state(torch.frombuffer(bytearray(base64.b64decode(state)), dtype=torch.uint8))
        return placeholder_of(current.calls[current.skipped - 1][1], self._device)

    def _pack(self, name: str, arguments: Arguments, current: _Pass) -> Packet:
        entry = self._exits[name]
        if entry.is_bypassed and current.calls:
            raise UsageError(
                f"for some samples, the module does not call '{self._next_start}', at which stage {self._index + 2} begins, and no stage "
                f"can begin at '{name}' instead; name layers that all samples pass through with --cut, or use --shard"
            )
        tensors = {place: tensor for place, tensor in places_in(arguments) if place in entry.crossing}
        floats = {place: tensor for place, tensor in tensors.items() if tensor.is_floating_point()}
        others = {place: tensor for place, tensor in tensors.items() if place not in floats}
        packed = self._concatenate(list(floats.values()))
        header = {
            "layer": name,
            "calls": current.calls,
            "randomStates": current.random_states,
            "floats": [(place, describe_tensor(tensor)) for place, tensor in floats.items()],
            "others": list(others),
            "needsGradient": packed.requires_grad,
        }
        # The next stage continues with the random numbers, so that dropout is that of the whole model.
        generators = [torch.get_rng_state()]
        if self._device.type == "cuda":
            generators.append(torch.cuda.get_rng_state(self._device))
        return Packet(header, [packed, *others.values(), *generators])

    def _concatenate(self, tensors: list[torch.Tensor]) -> torch.Tensor:
        if not tensors:
            return torch.zeros(0, device=self._device)
        dtype = functools.reduce(torch.promote_types, (tensor.dtype for tensor in tensors))
        flat = [tensor.flatten().to(dtype) for tensor in tensors]
        return flat[0] if len(flat) == 1 else torch.cat(flat)

    def _unpack(self, current: _Pass) -> dict[Place, torch.Tensor]:
        assert current.received is not None
        header = current.received.header
        received, *tensors = current.received.tensors
        if current.skipped < len(current.calls):
            raise UsageError(f"stage {self._index + 1} did not reach '{current.calls[current.skipped][0]}'; {_SAME_ORDER}")
        values = {
            (key, index): tensor.to(self._device, non_blocking=True)
            for (key, index), tensor in zip(header["others"], tensors, strict=False)
        }
        shapes = [torch.Size(entry["shape"]) for _, entry in header["floats"]]
        flat = received if header["needsGradient"] else received.detach()
        pieces = flat.split([shape.numel() for shape in shapes]) if len(shapes) > 1 else [flat] * len(shapes)
        for ((key, index), entry), piece in zip(header["floats"], pieces, strict=True):
            values[key, index] = piece.view(entry["shape"]).to(getattr(torch, entry["dtype"]))
        host, *device = tensors[len(header["others"]) :]
        torch.set_rng_state(host)
        if self._device.type == "cuda" and device:
            torch.cuda.set_rng_state(device[0], self._device)
        elif self._device.type == "cuda":
            torch.cuda.manual_seed(torch.initial_seed() ^ self._index)
        return values


def _note_random_draws(current: _Pass) -> None:
    """If the code since the latest layer has drawn random numbers, a stage that skips that layer must draw the same ones."""
    state, current.latest_random_state = current.latest_random_state, None
    if state is not None and not torch.equal(state, torch.get_rng_state()):
        current.random_states[str(len(current.calls))] = base64.b64encode(bytes_of(state)).decode()
