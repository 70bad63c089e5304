"""Computes a trainer's rows again in the script's process, with the weights and the buffers that they had in their call."""

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from ...compat.torch_calls import is_batched
from ...compat.torch_normalization import Normalization
from ..checks.effects import Generators
from ..checks.normalization import KnownSums, Normalizer, own_gradients
from ..checks.rows import cut, in_order_of, join_output
from ..copies.buckets import members_of, write_piece
from ..copies.pickling import like, plain
from .call import DividedCall, PartRows, RemotePart
from .deferred import fetched, here
from .hub import Totals
from .models import Shipment
from .noise import Division, NoiseLostError
from .rules import Agreement
from .together import compute_together
from .weights import Load

Directions = list[torch.Tensor | None]
# It gets a weight and a term of its gradient.
Taker = Callable[[torch.Tensor, torch.Tensor], None]
# The stand-ins that need gradients, by their part and their place. A weight has no part.
_Sources = dict[tuple[PartRows | None, int], torch.Tensor]


class Repeats:
    """Gradients end at stand-ins for the weights and the arguments, so that the script's own hooks see nothing of them.

    With batch normalization, a single part takes the sums that the call has had, and several parts are computed together.
    """

    def __init__(self, call: DividedCall, agreement: Agreement) -> None:
        self._call, self._agreement = call, agreement

    def output(self, part: PartRows, place: int) -> torch.Tensor:
        with self._repeating([part], is_connected=False) as ([outputs], _):
            return outputs[place].detach()

    def connected_outputs(self, parts: Sequence[PartRows]) -> list[list[torch.Tensor]]:
        """Their graph leads to the script's own weights and arguments."""
        with self._repeating(parts, is_connected=True) as (outputs, _):
            return outputs

    def totals(self, given: Mapping[PartRows, Directions]) -> Totals:
        """Returns what the parts of a backward pass would exchange."""
        totals: Totals = {}
        self.gradients(given, lambda *_: None, totals=totals)
        return totals

    def gradients(
        self, given: Mapping[PartRows, Directions], take: Taker, is_past: bool = False, totals: Totals | None = None
    ) -> dict[PartRows, dict[int, torch.Tensor]]:
        """Gives `take` each weight's gradient as soon as that is ready, and returns those of each part's arguments by place.

        Args:
            is_past: Whether this backward pass has taken place before any change of the weights. It otherwise sees the present ones.
            totals: A single part reads them, and several parts fill them.
        """
        is_second_order, weights = torch.is_grad_enabled(), self._call.shipment.subject.state.tensors
        of_inputs: dict[PartRows, dict[int, torch.Tensor]] = {part: {} for part in given}
        resolve = fetched if is_second_order else here
        flat = [direction if direction is None else resolve(direction) for own in given.values() for direction in own]

        def give(part: PartRows | None, place: int, gradient: torch.Tensor | None) -> None:
            if gradient is not None and part is None:
                take(weights[place], gradient)
            elif gradient is not None and part is not None:
                of_inputs[part][place] = gradient + of_inputs[part].get(place, 0)

        def move_gradient(part: PartRows | None, place: int, source: torch.Tensor) -> None:
            gradient, source.grad = source.grad, None
            give(part, place, gradient)

        with self._repeating(list(given), is_second_order, is_past, totals) as (outputs, sources):
            roots = [output for output, direction in zip(itertools.chain(*outputs), flat, strict=True) if direction is not None]
            directions = [direction for direction in flat if direction is not None]
            if is_second_order or any(map(is_batched, directions)):
                found = torch.autograd.grad(roots, list(sources.values()), directions, create_graph=is_second_order, allow_unused=True)
                for key, gradient in zip(sources, found, strict=True):
                    give(*key, gradient)
            else:
                for key, source in sources.items():
                    source.register_post_accumulate_grad_hook(functools.partial(move_gradient, *key))
                torch.autograd.backward(roots, list(map(in_order_of, roots, directions)))
        return of_inputs

    @contextlib.contextmanager
    def _repeating(
        self, parts: Sequence[PartRows], is_connected: bool, is_past: bool = True, totals: Totals | None = None
    ) -> Iterator[tuple[list[list[torch.Tensor]], _Sources]]:
        """Yields each part's outputs, computed here, and the stand-ins."""
        shipment, agreement = self._call.shipment, self._agreement
        weights = shipment.subject.state.tensors
        present = {load.bucket: load for load in shipment.present_loads()}
        changed = [load for load in shipment.loads if load.bucket not in present or present[load.bucket].version != load.version]
        earlier = {id(tensor): values for load in changed for tensor, values in _values_in(load)}
        sources: _Sources = {}
        inputs = []
        with torch.enable_grad():
            for place in agreement.trained:
                sources[None, place] = _stand_in(weights[place], earlier.get(id(weights[place])), is_connected)
            for part in parts:
                sources |= {
                    (part, place): _stand_in(plain(part.inputs[place]), None, is_connected) for place in agreement.inputs[part.index]
                }
                inputs.append([like(t, sources.get((part, place), here(plain(t)).detach())) for place, t in enumerate(part.inputs)])
        stand_ins = earlier | {id(weights[place]): sources[None, place] for place in agreement.trained}
        is_compiled = isinstance(parts[0], RemotePart) and parts[0].computed.is_compiled
        with shipment.subject.repeating(stand_ins, is_compiled) as end_forward:
            passes = [functools.partial(_repeat, shipment, part.index, own, is_compiled) for part, own in zip(parts, inputs, strict=True)]
            outputs = self._run(passes, totals)
            end_forward()
            # A backward pass reads a weight's memory as it is by then, and a weight that has moved keeps its old memory in views.
            for load in () if is_past else changed:
                for index, tensor in enumerate(load.tensors):
                    if present[load.bucket].memories[index] == load.memories[index]:
                        stand_ins[id(tensor)].data.copy_(tensor.data)
                    else:
                        stand_ins[id(tensor)].data = tensor.data
            yield outputs, sources

    def _run(self, passes: Sequence[Callable[[], list[torch.Tensor]]], totals: Totals | None) -> list[list[torch.Tensor]]:
        normalizer, device = self._call.normalizer, self._call.device
        if normalizer is None:
            return [run() for run in passes]
        if len(passes) == 1:
            with Normalizer(KnownSums(normalizer.moments, totals)).running():
                return [passes[0]()]

        def watch(layer: int, whole: Normalization, result: torch.Tensor) -> None:
            moments, x = normalizer.moments[layer], whole.x.detach()

            def note(gradient: torch.Tensor) -> None:
                assert totals is not None
                totals[layer] = torch.stack(own_gradients(gradient, x, torch.ones_like(moments.mean), moments, whole.eps, False)[1:])

            if totals is not None and result.requires_grad:
                result.register_hook(note)

        # The parts have no checkpoints here, so their activations may not fit a GPU.
        is_large = self._agreement.rule.graph.uses_checkpoints and device.type == "cuda"
        saving = torch.autograd.graph.save_on_cpu if is_large else contextlib.nullcontext

        def run_saving(run: Callable[[], list[torch.Tensor]]) -> list[torch.Tensor]:
            with saving():
                return run()

        return compute_together([functools.partial(run_saving, run) for run in passes], device, watch)


def _repeat(shipment: Shipment, index: int, inputs: list[torch.Tensor], is_compiled: bool) -> list[torch.Tensor]:
    shipment.set_noise(index)
    return shipment.subject.repeat(shipment.arguments, inputs, is_compiled)


def compute_parts_here(shipment: Shipment, division: Division) -> Any:
    """Returns the output of a call whose parts draw the noise that they have drawn on their trainers."""
    subject, arguments = shipment.subject, shipment.arguments
    if division.normalizes or division.trim is not None:
        raise NoiseLostError(f"a call of {shipment.model.name} must repeat the noise of a trainer that has left; start the script again")
    parts, sizes = [], [size for size in division.sizes if size > 0]
    for index, inputs in enumerate(cut(list(map(fetched, arguments.tensors)), division.layout, division.sizes)):
        generators = Generators(subject.device)
        if index > 0:
            shipment.set_noise(index)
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
    return shipment.deliver(parts[0], joined, [part.statistics for part in parts], sizes)


def _values_in(load: Load) -> Sequence[tuple[torch.Tensor, torch.Tensor]]:
    """Returns each tensor of a bucket with the values that it had."""
    if load.copy is None or load.bucket.is_dissolved:
        raise RuntimeError(
            "the rows of a trainer must be computed again, but the weights have changed since their call, and the memory had "
            "no room for a copy; read the call's outputs and run its backward pass before the update"
        )
    values = [torch.empty_like(tensor.data) for tensor in load.tensors]
    for number, piece in enumerate(load.copy):
        write_piece(piece, members_of(load.bucket.form, values, number))
    return list(zip(load.tensors, values, strict=True))


def _stand_in(tensor: torch.Tensor, values: torch.Tensor | None, is_connected: bool) -> torch.Tensor:
    if not is_connected:
        return (here(tensor).detach() if values is None else values).requires_grad_()
    if values is None:
        return fetched(tensor)
    connected = tensor.clone()
    connected.data.copy_(values)
    return connected
