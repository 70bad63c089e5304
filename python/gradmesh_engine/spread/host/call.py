"""One divided call: its forward pass, the join of its outputs, and the trainers' share of its backward pass."""

import contextlib
import time
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import torch

from ...compat.torch_calls import adds_to_grad, is_batched, keeps_graph, next_node_number, renumber_node
from ...compat.torch_tensors import has_hooks
from ..checks.backward import Backward
from ..checks.part import Part
from ..checks.rows import Join, Layout, check_numbers, cut, join_output, rebuild_output
from ..copies.pickling import is_subclass, like, plain
from ..copies.wire import Header
from ..doubts import Doubt
from .accumulation import add_to_grad
from .deferred import Values, join_later
from .exchange import Directions, Exchange, PartGradients, RemotePart
from .graph import collect, connect_outputs, start
from .models import Shipment
from .trainers import Request, TrainerLostError, wait_for

# A trainer that computes for this many times as long as the script has, and for this many seconds, has hung.
_PATIENCE_FACTOR, _PATIENCE_SECONDS = 50, 120.0


class Rule(NamedTuple):
    """What a trial has found out about a call's outputs."""

    joins: list[Join]
    backward: Backward


class Observer(NamedTuple):
    """Where a call reports."""

    # It gets the timing of each pass.
    timed: Callable[[Header], None]
    # It gets the reason for which later calls should stay whole.
    doubted: Callable[[Doubt], None]
    warn: Callable[[str], None]
    # It gets a call whose backward pass is over, but which a second one might still need.
    finished: Callable[["DividedCall"], None]


class DividedCall:
    """The script computes the first part, unless that has no rows. The autograd graph of the joined outputs owns this object."""

    def __init__(
        self, shipment: Shipment, layout: Layout, sizes: list[int], exchange: Exchange, unread: set[int], observer: Observer
    ) -> None:
        """The outputs at the places in `unread` stay with the trainers. The call removes those that the script then reads."""
        self._unread, self._deferred = unread, sorted(unread)
        # The deferred outputs that the script still holds.
        self.values: weakref.WeakSet[Values] = weakref.WeakSet()
        self.layout, self.sizes = layout, sizes
        self._shipment: Shipment | None = shipment
        self._model, self._observer = shipment.model, observer
        self._began = time.perf_counter()
        self._own_seconds = 0.0
        # A list that begins with the script's part is joined from this place on.
        self._first = 0 if sizes[0] else 1
        inputs = cut(shipment.arguments.tensors, layout, sizes)
        exchange.send_forward(shipment, {"type": "forward", "deferred": self._deferred}, sizes, inputs)
        self._exchange, self.own_inputs, self.remotes = exchange, inputs[0], exchange.parts
        for remote in self.remotes:
            weakref.finalize(self, remote.trainer.freed.append, ("graph", remote.request.id))
            if unread:
                weakref.finalize(self, remote.trainer.freed.append, ("outputs", remote.request.id))
        # Whether the latest backward pass leaves its gradients with the trainers, or brings those that earlier ones have left.
        self._holds = self._adds_held = False
        self._versions = [entry.version for entry in shipment.entries]
        self._weights: list[int] = []
        self._rule = Rule([], Backward([], [], [], False))
        # The outputs that no backward pass has reached yet.
        self._unreached: set[int] = set()
        self._denominators: list[list[float]] = []
        # The node that collects the trainers' gradients gets this number, so that it runs after those of the script's part.
        self._collect_number = max(0, next_node_number() - 1)

    def compute(self) -> Part:
        """Computes the script's part, and waits for the others. Raises `Doubt`, or whatever `forward` does."""
        shipment = self._open()
        began = time.perf_counter()
        own = shipment.subject.compute(shipment.arguments, self.own_inputs, self.sizes[0])
        self._stop_clock(began)
        self.await_trainers([(self.sizes[0], own.signature, own.numbers)])
        return own

    def await_trainers(self, own: Sequence[tuple[int, str, list[float]]] = ()) -> None:
        """Raises `Doubt` unless their parts agree with each other, and with the rows, the signature and the numbers of the script's."""
        for remote in self.remotes:
            remote.reply = wait_for(remote.request, self._patience())
        check_numbers([*own, *((self.sizes[r.index], r.reply["signature"], r.reply["numbers"]) for r in self.remotes)])

    def abandon(self) -> None:
        for remote in self.remotes:
            if not remote.request.done.is_set():
                remote.trainer.distrust(remote.request.updated)

    def join(self, own: Part, rule: Rule) -> Any:
        """Returns the output of the whole call. If the script has no rows, `own` is that of a template."""
        shipment = self._open()
        subject, count = shipment.subject, len(own.tensors)
        weights = subject.state.tensors
        # Autograd runs the nodes of all sources of the trainers' parts, even if no gradient has reached them.
        if any(has_hooks(weights[place]) for place in rule.backward.optional_weights):
            raise Doubt("a parameter that only some of its outputs depend on has a hook")
        if any(shipment.arguments.tensors[place].grad_fn is not None for place in rule.backward.separate_arguments):
            raise Doubt("its outputs depend on separate arguments that have gradients, so each may have a backward pass of its own")
        received = [self._outputs_of(remote, own.tensors) for remote in self.remotes]
        outputs = [tensor for tensors in received for tensor in tensors[:count]]
        used = dict.fromkeys(int(place) for remote in self.remotes for place in remote.reply["used"])
        shipment.model.order = [place for place in used if place < len(weights)]
        used |= dict.fromkeys(int(place) for remote in self.remotes for place in remote.reply["unseen"])
        self._weights = [place for place in used if place < len(weights) and weights[place].requires_grad]
        self._rule, self._denominators = rule, [own.denominators, *(remote.reply["denominators"] for remote in self.remotes)][self._first :]
        differentiable = [tensor.requires_grad and join.how != "same" for tensor, join in zip(own.tensors, rule.joins, strict=True)]
        self._unreached = {place for place, flag in enumerate(differentiable) if flag}
        sources = [*(weights[place] for place in self._weights), *(plain(r.inputs[p]) for r in self.remotes for p in self._used_inputs(r))]
        if torch.is_grad_enabled() and any(differentiable) and sources:
            token = collect(self, subject.device, *sources)
            renumber_node(token, self._collect_number)
            outputs = list(start(self, token, outputs, differentiable * len(self.remotes)))
        joined = [self._join_output(place, [tensor, *outputs[place::count]]) for place, tensor in enumerate(own.tensors)]
        if torch.is_grad_enabled():
            joined = connect_outputs(
                self, joined, own.tensors, [(a, b) for a, b in rule.backward.dependencies if rule.joins[a].how.endswith("rows")]
            )
        output = rebuild_output(own.output, list(zip(own.tensors, joined, strict=True)), subject.own_objects())
        statistics = [own.statistics, *(tensors[count:] for tensors in received)]
        subject.update_statistics(statistics[self._first :], self.sizes[self._first :])
        # Single random numbers have come from a copy of the generator. Unless there was other noise, it goes on as it would alone.
        if self.sizes[0] and torch.equal(torch.get_rng_state(), shipment.generators.cpu):
            torch.set_rng_state(own.trace.shared_noise)
        self._report("forward", {remote: remote.request for remote in self.remotes})
        self.own_inputs = []
        for remote in self.remotes:
            remote.request.tensors, remote.reply["numbers"] = [], []
        return output

    def _outputs_of(self, remote: RemotePart, own: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Returns a trainer's outputs, and then its running statistics. A deferred output has only its shape."""
        tensors = remote.request.tensors_on(self._open().subject.device)
        for place in self._deferred:
            tensors.insert(place, plain(own[place]).new_empty(()).expand(remote.reply["shapes"][place]))
        return tensors

    def _join_output(self, place: int, parts: list[torch.Tensor]) -> torch.Tensor:
        dim, own, parts = self._rule.joins[place].dim, parts[0].detach(), parts[self._first :]
        if place not in self._deferred:
            return self.join_parts(place, parts)
        if (
            self._rule.joins[place].how != "rows"
            or is_subclass(own)
            or len({part.shape[:dim] + part.shape[dim + 1 :] for part in parts}) > 1
        ):
            self._unread.clear()
            raise Doubt("its outputs have changed their form", may_pass=True)

        def fetch() -> torch.Tensor:
            self._unread.discard(place)
            with torch.no_grad():
                fetched = [own, *(self._fetch_output(remote, place, own.device) for remote in self.remotes)]
                return self.join_parts(place, fetched[self._first :])

        values = Values(fetch)
        self.values.add(values)
        return join_later(values, dim, *parts)

    def _fetch_output(self, remote: RemotePart, place: int, device: torch.device) -> torch.Tensor:
        if place not in remote.request.late_outputs:
            with contextlib.suppress(TrainerLostError):
                remote.trainer.request({"type": "output", "call": remote.request.id, "place": place}, device).wait(self._patience())
        tensor = remote.request.late_outputs.pop(place, None)
        if tensor is not None and list(tensor.shape) == remote.reply["shapes"][place]:
            return tensor.to(device)
        shipment = self._open()
        shipment.table.refresh(shipment.subject.state.tensors, shipment.subject.device)
        with self._repeating(remote, is_connected=False) as (outputs, _):
            repeated: torch.Tensor = outputs[place].detach()
            return repeated

    def fetch_outputs(self) -> None:
        """Fetches the deferred outputs that the script has kept."""
        for values in list(self.values):
            values.get()

    def join_parts(self, place: int, parts: Sequence[torch.Tensor]) -> torch.Tensor:
        return join_output(self._rule.joins[place], parts, self.sizes[self._first :], self._denominators)

    def start_backward(self, directions: Sequence[torch.Tensor | None]) -> None:
        """Sends the trainers the gradients of their outputs, and any weights that have changed since the forward pass."""
        shipment, count = self._open(), len(directions) // len(self.remotes)
        self._began = time.perf_counter()
        shipment.table.refresh(shipment.subject.state.tensors, shipment.subject.device)
        obstacle = self._obstacle_to(directions)
        if obstacle is not None:
            self._observer.doubted(Doubt(obstacle))
        if not keeps_graph():
            reached = {place % count for place, direction in enumerate(directions) if direction is not None}
            self._unreached -= {*reached, *(first for first, second in self._rule.backward.dependencies if second in reached)}
        for number, remote in enumerate(self.remotes):
            remote.directions, remote.backward = list(directions[number * count : (number + 1) * count]), None
        asked = [r for r in self.remotes if r.has_graph and obstacle is None and any(d is not None for d in r.directions)]
        is_last = not (keeps_graph() or self._unreached)
        for remote in asked:
            remote.has_graph = not is_last
        self._send_backward({"keepsGraph": keeps_graph(), "isLast": is_last}, asked)
        self._own_began = time.perf_counter()

    def _send_backward(self, header: Header, asked: list[RemotePart]) -> None:
        shipment, exchange, weights = self._open(), self._exchange, self._trained()
        # A hook or `torch.autograd.grad` must get the gradients of this pass, and no others.
        self._adds_held = bool(asked) and adds_to_grad() and not any(map(has_hooks, weights.values()))
        tensors = zip(shipment.subject.state.tensors, shipment.entries, strict=True)
        versions = [entry.version for tensor, entry in tensors if tensor.requires_grad]
        can_repeat = header["isLast"] and len(asked) == len(self.remotes) and not self._rule.backward.runs_user_code
        kept_bytes = exchange.kept_bytes(shipment) if can_repeat else float("inf")
        self._holds = self._adds_held and exchange.accumulation.may_hold(shipment.model.rhythm, weights, versions, kept_bytes)
        if self._holds:
            exchange.send_and_hold(shipment, header, weights, self._repeated_gradients)
        else:
            exchange.send_and_sum(shipment, header, asked, weights, self._adds_held)

    def _trained(self) -> dict[int, torch.Tensor]:
        """Returns the weights that get gradients, by key."""
        shipment = self._open()
        return {shipment.entries[place].key: shipment.subject.state.tensors[place] for place in self._weights}

    def _obstacle_to(self, directions: Sequence[torch.Tensor | None]) -> str | None:
        """Returns why the trainers cannot compute this backward pass."""
        if torch.is_grad_enabled():
            return "the script takes a second derivative through it"
        if any(direction is not None and is_batched(direction) for direction in directions):
            return "the script takes a batch of gradients through it"
        changed = self._open().subject.state.find_change() if self._rule.backward.runs_user_code else None
        return changed and f"the script changes {changed} between the call and its backward pass"

    def collect_gradients(self) -> Directions:
        """Returns the gradients of the sources that `Collect` has got. The rows of a lost trainer are computed here."""
        self._stop_clock(self._own_began)
        weights = self._trained()
        keys = list(weights)
        sums, of_inputs, is_complete = self._exchange.collect(self._patience(), self._repeated_gradients, self._observer.doubted, weights)
        if is_complete:
            self._report("backward", {remote: remote.backward for remote in self.remotes if remote.backward is not None})
        for remote in self.remotes:
            remote.backward = None
        gradients = [sums.pop(key, None) for key in keys]
        # Only earlier passes have used the remaining weights.
        add_to_grad(sums, weights)
        if self._adds_held and not self._holds:
            self._exchange.accumulation.settle(self._open().model.rhythm)
        # A held pass keeps its call until the gradients have arrived.
        if not (keeps_graph() or self._holds):
            self._observer.finished(self)
        return [*gradients, *(of_inputs.get(remote, {}).get(place) for remote in self.remotes for place in self._used_inputs(remote))]

    def gradients_between(self, own: Sequence[torch.Tensor], place: int, direction: torch.Tensor, earlier: Collection[int]) -> Directions:
        """Returns what the gradient of one output contributes to those of the `earlier` ones, from which the module has computed it."""
        self._observer.doubted(Doubt("the script looks at the gradient of an output from which the module computes another"))
        has_graph = torch.is_grad_enabled()
        parts = [list(map(plain, own))][self._first :]
        for remote in self.remotes:
            with self._repeating(remote, is_connected=True) as (outputs, _):
                parts.append(outputs)
        with torch.enable_grad():
            joined = self.join_parts(place, [part[place] for part in parts])
        sources = [part[other] for other in earlier for part in parts]
        found = torch.autograd.grad(joined, sources, direction, retain_graph=True, create_graph=has_graph, materialize_grads=True)
        return [self.join_parts(other, found[index * len(parts) : (index + 1) * len(parts)]) for index, other in enumerate(earlier)]

    def release(self) -> None:
        """Frees the inputs, as autograd frees what it has saved. A script may keep a loss, and so its graph, for a whole epoch."""
        self.fetch_outputs()
        self._shipment = None
        for remote in self.remotes:
            remote.inputs = []
            remote.trainer.freed.append(("graph", remote.request.id))

    def _open(self) -> Shipment:
        if self._shipment is None:
            raise RuntimeError("Trying to backward through the graph a second time; pass retain_graph=True to the first backward pass.")
        return self._shipment

    def _used_inputs(self, remote: RemotePart) -> list[int]:
        first, used = len(self._versions), {*remote.reply["used"], *remote.reply["unseen"]}
        return [place for place, tensor in enumerate(remote.inputs) if tensor.requires_grad and first + place in used]

    def _repeated_gradients(self, remote: RemotePart, given: Directions) -> PartGradients:
        is_second_order = torch.is_grad_enabled()
        with self._repeating(remote, is_second_order) as (outputs, sources):
            roots = [output for output, direction in zip(outputs, given, strict=True) if direction is not None]
            directions = [direction for direction in given if direction is not None]
            if is_second_order or any(map(is_batched, directions)):
                found = torch.autograd.grad(roots, list(sources.values()), directions, create_graph=is_second_order, allow_unused=True)
            else:
                torch.autograd.backward(roots, directions)
                found = tuple(source.grad for source in sources.values())
        entries = self._open().entries
        by_place = {place: gradient for place, gradient in zip(sources, found, strict=True) if gradient is not None}
        of_inputs = {place - len(entries): gradient for place, gradient in by_place.items() if place >= len(entries)}
        return {entries[place].key: gradient for place, gradient in by_place.items() if place < len(entries)}, of_inputs

    @contextlib.contextmanager
    def _repeating(self, remote: RemotePart, is_connected: bool) -> Any:
        """Yields a trainer's outputs, computed here, and stand-ins for their sources by place. Gradients end at those."""
        shipment = self._open()
        weights = shipment.subject.state.tensors
        statistics = set(map(id, shipment.subject.statistics()))
        versions = zip(weights, shipment.entries, self._versions, strict=True)
        if any(entry.version != version and tensor.requires_grad and id(tensor) not in statistics for tensor, entry, version in versions):
            self._observer.warn(f"the rows of {remote.trainer.name} are computed again with weights that have changed since their call")
        tensors = [*weights, *map(plain, remote.inputs)]
        places = [*self._weights, *(len(weights) + place for place in self._used_inputs(remote))]
        with torch.enable_grad():
            sources = {p: tensors[p].view_as(tensors[p]) if is_connected else tensors[p].detach().requires_grad_() for p in places}
        inputs = [like(tensor, sources.get(len(weights) + place, plain(tensor).detach())) for place, tensor in enumerate(remote.inputs)]
        stand_ins = {id(weights[place]): sources[place] for place in self._weights}
        with shipment.subject.repeating(shipment.arguments, inputs, shipment.seed_of(remote.index), stand_ins) as outputs:
            yield outputs, sources

    def _stop_clock(self, began: float) -> None:
        device = self._open().subject.device
        if device.type == "cuda":
            torch.cuda.current_stream(device).synchronize()
        self._own_seconds = time.perf_counter() - began
        if self.sizes[0]:
            self._model.batch_seconds = self._own_seconds * sum(self.sizes) / self.sizes[0]

    def _patience(self) -> float:
        return _PATIENCE_SECONDS + _PATIENCE_FACTOR * self._model.batch_seconds

    def _report(self, direction: str, requests: dict[RemotePart, Request]) -> None:
        parts = [{"trainer": "", "rows": self.sizes[0], "seconds": self._own_seconds, "extraSeconds": 0}]
        totals = {remote: request.answered_at - request.sent_at for remote, request in requests.items()}
        seconds = {remote: min(totals[remote], max(0.0, float((request.reply or {})["seconds"]))) for remote, request in requests.items()}
        for chain in self._exchange.linked:
            # The members of a chain wait for its slowest one, which is no cost of their links.
            extra = max(totals[remote] for remote in chain) - max(seconds[remote] for remote in chain)
            parts += [{"trainer": r.trainer.id, "rows": self.sizes[r.index], "seconds": seconds[r], "extraSeconds": extra} for r in chain]
        self._observer.timed({"direction": direction, "parts": parts})
