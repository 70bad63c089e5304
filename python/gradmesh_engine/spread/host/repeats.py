"""Computes a trainer's rows again in the script's process, with the weights and the buffers that they had in their call."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from ...compat.torch_calls import is_batched
from ..checks.effects import Generators, seed_noise
from ..checks.rows import cut, in_order_of, join_output, rebuild_output
from ..copies.buckets import members_of, write_piece
from ..copies.pickling import like, plain
from .call import DividedCall, RemotePart
from .models import Shipment
from .noise import Division
from .rules import Agreement
from .weights import Load

Directions = list[torch.Tensor | None]
# It gets a weight and a term of its gradient.
Taker = Callable[[torch.Tensor, torch.Tensor], None]


class Repeats:
    """Gradients end at stand-ins for the weights and the arguments, so that the script's own hooks see nothing of them."""

    def __init__(self, call: DividedCall, agreement: Agreement) -> None:
        self._call, self._agreement = call, agreement

    def outputs(self, remote: RemotePart) -> list[torch.Tensor]:
        with self._repeating(remote, is_connected=False) as (outputs, _):
            return [output.detach() for output in outputs]

    def connected_outputs(self, remote: RemotePart) -> list[torch.Tensor]:
        """Their graph leads to the script's own weights and arguments."""
        with self._repeating(remote, is_connected=True) as (outputs, _):
            return outputs

    def gradients(self, remote: RemotePart, given: Directions, take: Taker, is_past: bool = False) -> dict[int, torch.Tensor]:
        """Gives `take` each weight's gradient as soon as that is ready, and returns those of the arguments by place.

        Args:
            is_past: Whether this backward pass has taken place before any change of the weights. It otherwise sees the present ones.
        """
        is_second_order, weights = torch.is_grad_enabled(), self._call.shipment.subject.state.tensors
        of_inputs: dict[int, torch.Tensor] = {}

        def give(place: int, gradient: torch.Tensor | None) -> None:
            if gradient is not None and place < len(weights):
                take(weights[place], gradient)
            elif gradient is not None:
                of_inputs[place - len(weights)] = gradient + of_inputs.get(place - len(weights), 0)

        def taker_for(place: int) -> Callable[[torch.Tensor], None]:
            def move_gradient(source: torch.Tensor) -> None:
                gradient, source.grad = source.grad, None
                give(place, gradient)

            return move_gradient

        with self._repeating(remote, is_second_order, is_past) as (outputs, sources):
            roots = [output for output, direction in zip(outputs, given, strict=True) if direction is not None]
            directions = [direction for direction in given if direction is not None]
            if is_second_order or any(map(is_batched, directions)):
                found = torch.autograd.grad(roots, list(sources.values()), directions, create_graph=is_second_order, allow_unused=True)
                for place, gradient in zip(sources, found, strict=True):
                    give(place, gradient)
            else:
                for place, source in sources.items():
                    source.register_post_accumulate_grad_hook(taker_for(place))
                torch.autograd.backward(roots, list(map(in_order_of, roots, directions)))
        return of_inputs

    @contextlib.contextmanager
    def _repeating(
        self, remote: RemotePart, is_connected: bool, is_past: bool = True
    ) -> Iterator[tuple[list[torch.Tensor], dict[int, torch.Tensor]]]:
        """Yields a trainer's outputs, computed here, and the stand-ins that need gradients by place."""
        shipment = self._call.shipment
        weights = shipment.subject.state.tensors
        present = {load.bucket: load for load in shipment.present_loads()}
        changed = [load for load in shipment.loads if load.bucket not in present or present[load.bucket].version != load.version]
        earlier = {id(tensor): values for load in changed for tensor, values in _values_in(load, remote)}
        tensors = [*weights, *map(plain, remote.inputs)]
        places = [*self._agreement.trained, *(len(weights) + place for place in self._agreement.inputs[remote.index])]
        with torch.enable_grad():
            sources = {place: _stand_in(tensors[place], earlier.get(id(tensors[place])), is_connected) for place in places}
        inputs = [like(tensor, sources.get(len(weights) + place, plain(tensor).detach())) for place, tensor in enumerate(remote.inputs)]
        stand_ins = earlier | {id(weights[place]): sources[place] for place in self._agreement.trained}
        seed = shipment.seed_of(remote.index)
        with shipment.subject.repeating(shipment.arguments, inputs, seed, stand_ins, remote.computed.is_compiled) as outputs:
            # A backward pass reads a weight's memory as it is by then, and a weight that has moved keeps its old memory in views.
            for load in () if is_past else changed:
                for index, tensor in enumerate(load.tensors):
                    if present[load.bucket].memories[index] == load.memories[index]:
                        stand_ins[id(tensor)].data.copy_(tensor.data)
                    else:
                        stand_ins[id(tensor)].data = tensor.data
            yield outputs, sources


def compute_parts_here(shipment: Shipment, division: Division) -> Any:
    """Returns the output of a call whose parts draw the noise that they have drawn on their trainers."""
    subject, arguments = shipment.subject, shipment.arguments
    parts, sizes = [], [size for size in division.sizes if size > 0]
    for index, inputs in enumerate(cut(arguments.tensors, division.layout, division.sizes)):
        generators = Generators(subject.device)
        if index > 0:
            seed_noise(shipment.seed_of(index), subject.device)
        if division.sizes[index] > 0:
            parts.append(subject.compute(arguments, inputs, division.sizes[index]))
        if index > 0:
            generators.restore()
    if division.sizes[0] == 0:
        torch.rand(1, device=subject.device)
    denominators = [part.denominators for part in parts]
    joined = [
        arguments.tensors[join.dim] if join.how == "argument" else join_output(join, pieces, sizes, denominators)
        for join, *pieces in zip(division.joins, *(part.tensors for part in parts), strict=True)
    ]
    subject.statistics().average([part.statistics for part in parts], sizes)
    return rebuild_output(parts[0].output, list(zip(parts[0].tensors, joined, strict=True)), subject.own_objects())


def _values_in(load: Load, remote: RemotePart) -> Sequence[tuple[torch.Tensor, torch.Tensor]]:
    """Returns each tensor of a bucket with the values that it had."""
    if load.copy is None or load.bucket.is_dissolved:
        raise RuntimeError(
            f"the rows of {remote.trainer.name} must be computed again, but the weights have changed since their call, and the memory had "
            "no room for a copy; read the call's outputs and run its backward pass before the update"
        )
    values = [torch.empty_like(tensor.data) for tensor in load.tensors]
    for number, piece in enumerate(load.copy):
        write_piece(piece, members_of(load.bucket.form, values, number))
    return list(zip(load.tensors, values, strict=True))


def _stand_in(tensor: torch.Tensor, values: torch.Tensor | None, is_connected: bool) -> torch.Tensor:
    if not is_connected:
        return (tensor.detach() if values is None else values).requires_grad_()
    if values is None:
        return tensor.view_as(tensor)
    connected = tensor.clone()
    connected.data.copy_(values)
    return connected
