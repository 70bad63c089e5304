"""Joins the outputs of a divided call's parts, and fetches those that have stayed with the trainers."""

from collections.abc import Collection, Sequence
from typing import Any

import torch

from ...compat.torch_tensors import has_hooks
from ..checks.part import Part
from ..checks.rows import join_output, rebuild_output
from ..copies.pickling import is_subclass, plain
from ..copies.streams import wait_for_mark
from ..doubts import Doubt
from ..messages import FetchOutput
from .accumulation import Accumulation
from .backward import BackwardPasses
from .call import DividedCall, RemotePart
from .deferred import Values, join_later
from .graph import connect_outputs
from .repeats import Repeats
from .rules import Agreement


class Outputs:
    """
    Args:
        unread: The places of the outputs that the script has never read. Those that it reads now are removed.
    """

    def __init__(self, call: DividedCall, agreement: Agreement, unread: set[int]) -> None:
        self._call, self._agreement, self._rule, self._unread = call, agreement, agreement.rule, unread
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
        if any(arguments[place].grad_fn is not None for place in facts.separate_arguments):
            raise Doubt("its outputs depend on separate arguments that have gradients, so each may have a backward pass of its own")
        self._denominators = [own.denominators, *(remote.computed.denominators for remote in call.remotes)][self._first :]
        received = [self._received_from(remote, own.tensors) for remote in call.remotes]
        remote_outputs = [tensor for tensors in received for tensor in tensors[:count]]
        differentiable = [t.requires_grad and join.how not in ("same", "argument") for t, join in zip(own.tensors, joins, strict=True)]
        if torch.is_grad_enabled() and any(differentiable):
            passes = BackwardPasses(call, self._agreement, self._repeats, accumulation, differentiable)
            remote_outputs = passes.attach(remote_outputs, own_first_node, own.is_compiled)
        joined = [
            arguments[join.dim] if join.how == "argument" else self._join(place, [own.tensors[place], *remote_outputs[place::count]])
            for place, join in enumerate(joins)
        ]
        if torch.is_grad_enabled():
            joined = connect_outputs(self, joined, own.tensors, self._rule.earlier_outputs)
        output = rebuild_output(own.output, list(zip(own.tensors, joined, strict=True)), subject.own_objects())
        statistics = [own.statistics, *(tensors[count:] for tensors in received)]
        subject.statistics().average(statistics[self._first :], call.sizes[self._first :])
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
        parts = [list(map(plain, own)), *map(self._repeats.connected_outputs, self._call.remotes)][self._first :]
        with torch.enable_grad():
            joined = self._join_parts(place, [part[place] for part in parts])
        sources = [part[other] for other in earlier for part in parts]
        found = torch.autograd.grad(joined, sources, direction, retain_graph=True, create_graph=has_graph, materialize_grads=True)
        return [self._join_parts(other, found[index * len(parts) : (index + 1) * len(parts)]) for index, other in enumerate(earlier)]

    def _received_from(self, remote: RemotePart, own: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Returns a trainer's outputs, and then its running statistics. A deferred output has only its shape."""
        tensors = list(remote.request.tensors)
        for place in self._call.deferred:
            shape = remote.computed.shapes[place]
            tensors.insert(place, torch.empty_strided(shape, [0] * len(shape), dtype=own[place].dtype, device=own[place].device))
        return tensors

    def _join(self, place: int, parts: list[torch.Tensor]) -> torch.Tensor:
        join, own, parts = self._rule.joins[place], parts[0], parts[self._first :]
        if place not in self._call.deferred:
            return self._join_parts(place, parts)
        if join.how != "rows" or is_subclass(own) or len({part.shape[: join.dim] + part.shape[join.dim + 1 :] for part in parts}) > 1:
            self._unread.clear()
            raise Doubt("its outputs have changed their form", may_pass=True)
        own = own.detach()

        def fetch() -> torch.Tensor:
            self._unread.discard(place)
            with torch.no_grad():
                return self._join_parts(place, [own, *(self._fetch(remote, place) for remote in self._call.remotes)][self._first :])

        values = Values(fetch)
        self._call.values.add(values)
        return join_later(values, join.dim, *parts)

    def _join_parts(self, place: int, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        return join_output(self._rule.joins[place], parts, self._call.sizes[self._first :], self._denominators)

    def _fetch(self, remote: RemotePart, place: int) -> torch.Tensor:
        call = self._call
        if place not in remote.request.late_outputs:
            remote.trainer.request(FetchOutput(remote.request.id, place), call.device).wait(call.patience_seconds())
        tensor = remote.request.late_outputs.pop(place, None)
        if tensor is None or list(tensor.shape) != remote.computed.shapes[place]:
            return self._repeats.outputs(remote)[place]
        wait_for_mark(None, call.device, [tensor])
        return tensor
