"""Joins the outputs of a divided call's parts. Those that have stayed with the trainers become `Deferred`."""

import functools
import math
from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch

from ...compat.torch_calls import unobserved
from ...compat.torch_tensors import has_hooks
from ..checks.part import Part
from ..checks.rows import join_output, keeping_order
from ..copies.pickling import is_subclass, plain
from ..doubts import Doubt
from .accumulation import Accumulation
from .backward import BackwardPasses
from .call import DividedCall, RemotePart
from .deferral import Deferral
from .deferred import Origin, Values, dense_strides, join_in_place
from .graph import connect_outputs
from .padded import Known, PaddedValues, Places, join_padded
from .repeats import Repeats
from .rules import Agreement

# With this many weights for each value of a position, computing padding costs more than fetching an output, as it does for hidden states.
_WEIGHTS_PER_VALUE = 10_000


class Outputs:
    def __init__(self, call: DividedCall, agreement: Agreement, deferral: Deferral, note_padding_read: Callable[[], None]) -> None:
        self._call, self._agreement, self._rule, self._deferral = call, agreement, agreement.rule, deferral
        self._note_padding_read = note_padding_read
        self._repeats = Repeats(call, agreement)
        # A list that begins with the script's part is joined from this place on.
        self._first = 0 if call.sizes[0] else 1
        self._denominators: list[list[float]] = []

    def join(self, own: Part, accumulation: Accumulation, own_first_node: int) -> Any:
        """Returns the output of the whole call. If the script has no rows, `own` is that of a template."""
        call, joins, facts = self._call, self._rule.joins, self._rule.graph
        shipment, count = call.shipment, len(own.tensors)
        subject, arguments = shipment.subject, shipment.arguments.tensors
        # Autograd runs the nodes of all sources of the trainers' parts, even if no gradient has reached them.
        if any(has_hooks(subject.state.tensors[place]) for place in facts.optional_weights):
            raise Doubt("a parameter that only some of its outputs depend on has a hook")
        # Parts that exchange sums cannot serve one argument alone, and a checkpoint may hide which outputs depend on it.
        if (call.normalizer is not None or facts.uses_checkpoints) and facts.separates(arguments):
            raise Doubt("it has batch normalization or checkpoints, and outputs that depend on separate arguments with gradients")
        self._denominators = [own.denominators, *(remote.computed.denominators for remote in call.remotes)][self._first :]
        received = [self._received_from(remote, own.tensors) for remote in call.remotes]
        remote_outputs = [tensor for tensors in received for tensor in tensors[:count]]
        differentiable = [t.requires_grad and join.how not in ("same", "argument") for t, join in zip(own.tensors, joins, strict=True)]
        # Only the autograd graph has the rest's outputs.
        for _ in call.rest:
            remote_outputs += [_placeholder(self._whole_shape(place, own.tensors), tensor) for place, tensor in enumerate(own.tensors)]
        own_outputs = own.tensors
        if torch.is_grad_enabled() and any(differentiable):
            passes = BackwardPasses(call, self._agreement, self._repeats, accumulation, differentiable)
            own_outputs = passes.gated(own.tensors)
            remote_outputs = passes.attach(remote_outputs, own_first_node, own.is_compiled)
        joined = [
            arguments[join.dim] if join.how == "argument" else self._join(place, [own_outputs[place], *remote_outputs[place::count]])
            for place, join in enumerate(joins)
        ]
        if torch.is_grad_enabled():
            joined = connect_outputs(self, joined, own.tensors, self._rule.earlier_outputs)
        statistics = [own.statistics, *(tensors[count:] for tensors in received)][self._first :]
        if subject.modes.has_local_norm:
            output = shipment.deliver(own, joined, statistics, call.sizes[self._first :])
        else:
            output = shipment.deliver(own, joined, [own.statistics], [1])
        # Single random numbers have come from a copy of the generator. Unless there was other noise, it goes on as it would alone.
        if own.shared_noise is not subject.shared_noise and call.sizes[0] and torch.equal(torch.get_rng_state(), shipment.generators.cpu):
            torch.set_rng_state(own.shared_noise)
        call.end_forward()
        return output

    def gradients_between(
        self, own: Sequence[torch.Tensor], place: int, direction: torch.Tensor, earlier: Collection[int]
    ) -> list[torch.Tensor | None]:
        """Returns what the gradient of one output contributes to those of the `earlier` ones, from which the module has computed it."""
        self._call.observer.doubted(Doubt("the script looks at the gradient of an output from which the module computes another"))
        has_graph = torch.is_grad_enabled()
        if self._call.trim is not None:
            [whole] = self._repeats.connected_outputs(self._call.rest)
            sources = [whole[other] for other in earlier]
            return list(
                torch.autograd.grad(whole[place], sources, direction, retain_graph=True, create_graph=has_graph, materialize_grads=True)
            )
        if self._call.normalizer is None:
            parts = [list(map(plain, own)), *(self._repeats.connected_outputs([remote])[0] for remote in self._call.remotes)][self._first :]
        else:
            parts = self._repeats.connected_outputs([self._call.own, *self._call.remotes])
        with torch.enable_grad():
            joined = self._join_parts(place, [part[place] for part in parts])
        sources = [part[other] for other in earlier for part in parts]
        found = torch.autograd.grad(joined, sources, direction, retain_graph=True, create_graph=has_graph, materialize_grads=True)
        return [self._join_parts(other, found[index * len(parts) : (index + 1) * len(parts)]) for index, other in enumerate(earlier)]

    def _received_from(self, remote: RemotePart, own: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Returns a trainer's outputs, and then its running statistics. A deferred output has only its shape."""
        tensors = list(remote.request.tensors)
        for place in self._call.deferred:
            tensors.insert(place, _placeholder(remote.computed.shapes[place], own[place]))
        return tensors

    def _join(self, place: int, parts: list[torch.Tensor]) -> torch.Tensor:
        join, own, parts = self._rule.joins[place], parts[0], parts[self._first :]
        if place not in self._call.deferred:
            joined, trim = self._join_parts(place, parts[: len(parts) - len(self._call.rest)]), self._call.trim
            return trim.unsort(joined, join.dim) if trim is not None and join.how == "rows" else joined
        if self._call.trim is not None:
            return self._join_padded(place, parts)
        if join.how != "rows" or is_subclass(own) or len({part.shape[: join.dim] + part.shape[join.dim + 1 :] for part in parts}) > 1:
            self._deferral.allow(set())
            raise Doubt("its outputs have changed their form", may_pass=True)
        call, sizes = self._call, [part.shape[join.dim] for part in parts[1 - self._first :]]
        if self._first:
            own = own.new_empty([0 if dim == join.dim else size for dim, size in enumerate(parts[0].shape)])
        for remote in call.remotes:
            remote.shards[place].recipe = call.recipe(functools.partial(self._repeats.output, remote, place))
        shape = [size + sum(sizes) * (dim == join.dim) for dim, size in enumerate(own.shape)]
        origin = Origin(math.prod(shape) * own.element_size(), functools.partial(self._deferral.note_read, place), call.values)
        shards, geometry = [remote.shards[place] for remote in call.remotes], (shape, _strides_for(tuple(shape), tuple(join.order)), 0)
        own = keeping_order(own) if call.sizes[0] == 1 else own
        return join_in_place(
            Values(own.detach(), shards, join.dim, sizes, frozenset([origin]), None, geometry), own, *parts[1 - self._first :]
        )

    def _whole_shape(self, place: int, own: Sequence[torch.Tensor]) -> list[int]:
        """Returns that of an output of trimmed parts. A dimension that follows the positions grows with them."""
        call, join, shape = self._call, self._rule.joins[place], list(own[place].shape)
        assert call.trim is not None
        dims = call.trim.padding.dims[place]
        for dim in dims:
            shape[dim] += call.trim.width - call.trim.widths[0]
        if join.how == "rows":
            shape[join.dim] = shape[join.dim] // call.sizes[0] * sum(call.sizes)
        return shape

    def _join_padded(self, place: int, parts: list[torch.Tensor]) -> torch.Tensor:
        call, join, own, shape = self._call, self._rule.joins[place], parts[0].detach(), list(parts[-1].shape)
        assert call.trim is not None
        trim, repeats, note_read = call.trim, self._repeats, self._note_padding_read
        dims, strides = trim.padding.dims[place], _strides_for(tuple(shape), tuple(join.order))
        has_places = join.how == "rows" and shape[join.dim] == len(trim.order) and [shape[dim] for dim in dims] == [trim.width]
        places = Places(trim, join.dim, dims[0]) if has_places else None
        shards = [(remote.shards[place], part.shape) for remote, part in zip(call.remotes, parts[1:], strict=False)]
        for remote in call.remotes:
            remote.shards[place].recipe = call.recipe(functools.partial(repeats.output, remote, place))
        size, buckets = math.prod(shape) * own.element_size(), [load.bucket for load in call.shipment.loads]
        is_wide = _WEIGHTS_PER_VALUE * size > len(trim.order) * trim.width * sum(bucket.size for bucket in buckets)
        is_large = is_wide and 2 * size > sum(bucket.size for bucket in buckets if bucket.is_trained())

        @functools.cache
        def known() -> Known | None:
            if is_large:
                note_read()
            with torch.inference_mode(False), unobserved():
                return None if places is None else places.joined([own, *(shard.get(size) for shard, size in shards)], shape, strides)

        def compute() -> torch.Tensor:
            note_read()
            whole, found = repeats.output(call.rest[0], place), known()
            return whole if found is None else torch.where(found.is_unknown, whole, found.values)

        values = PaddedValues(own, (shape, strides, 0), known, call.recipe(compute), frozenset([Origin(0, note_read, call.values)]))
        return join_padded(values, places, *parts)

    def _join_parts(self, place: int, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        return join_output(self._rule.joins[place], parts, self._call.sizes[self._first :], self._denominators)


def _placeholder(shape: Sequence[int], like: torch.Tensor) -> torch.Tensor:
    return torch.empty_strided(shape, [0] * len(shape), dtype=like.dtype, device=like.device)


@functools.lru_cache(maxsize=1024)
def _strides_for(shape: tuple[int, ...], order: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(dense_strides(shape, [len(shape) - (order.index(dim) if order else dim) for dim in range(len(shape))]))
