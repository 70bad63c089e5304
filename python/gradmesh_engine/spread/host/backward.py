"""The trainers' share of a divided call's backward passes. graph.py has the nodes from which autograd calls it."""

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from ...compat.torch_calls import adds_to_grad, after_backward_pass, current_backward_pass, is_batched, keeps_graph, renumber_node
from ...compat.torch_normalization import will_run
from ...compat.torch_tensors import has_hooks
from ..copies.pickling import plain
from ..copies.streams import Clock
from ..doubts import Doubt
from ..exchange.gradients import Gradients, sum_of
from ..messages import Backward, Differentiated, Route, key_of
from .accumulation import Accumulation, Held, add_all_to_grad
from .call import DividedCall, PartRows, RemotePart
from .chains import routes_of
from .deferred import Origin, as_sent, let_go, shard_as_tensor, shard_of
from .deliveries import Delivery
from .graph import collect, gate, start, tie
from .hub import Hub, Totals
from .repeats import Directions, Repeats
from .rules import Agreement, Group
from .shards import Shard
from .trainers import Request, TrainerLostError
from .weights import Bucket, Load


@dataclass
class Team:
    """The parts whose gradients arrive as one sum. Without requests, the script computes them itself."""

    parts: list[Any]
    requests: dict[RemotePart, Request] = field(default_factory=dict)
    # It is None if the trainer keeps the gradients.
    delivery: Delivery | None = None
    delivered: set[Bucket] = field(default_factory=set)
    # What earlier passes have left with these trainers.
    held: list[Held] = field(default_factory=list)
    is_repeated: bool = False


@dataclass
class _Pass:
    directions: dict[PartRows, Directions]
    # The tensors of each bucket that may get gradients.
    buckets: dict[Bucket, list[torch.Tensor]]
    # Whether it only adds to the weights' `grad`, which no hook sees before the pass is over. A gradient can then be added at any time.
    is_plain: bool
    keeps_graph: bool
    nodes_left: int
    holds: bool = False
    teams: list[Team] = field(default_factory=list)
    clock: Clock | None = None
    # What the script has computed for lost trainers and not yet handed on, by the id of the weight.
    repeated: dict[int, torch.Tensor] = field(default_factory=dict)
    of_inputs: dict[PartRows, dict[int, torch.Tensor]] = field(default_factory=dict)
    # The latest bucket's gradients in a plain pass. They are added in place once autograd has stored the script's own.
    waiting: tuple[list[torch.Tensor], Gradients] = field(default_factory=lambda: ([], []))
    # With batch normalization: its exchange, and the sums that it has had.
    hub: Hub | None = None
    totals: Totals = field(default_factory=dict)
    is_finished: bool = False

    def add_waiting(self) -> None:
        add_all_to_grad(*self.waiting)
        self.waiting = [], []


def _take_repeated(state: _Pass, weight: torch.Tensor, gradient: torch.Tensor) -> None:
    state.repeated[id(weight)] = gradient + state.repeated[id(weight)] if id(weight) in state.repeated else gradient


class BackwardPasses:
    """A pass begins when autograd reaches the trainers' outputs, hands on each bucket when autograd asks for it, and ends after the last.

    If a trainer is lost or fails, the script computes the rows of its whole team again, and uses only the buckets that have not arrived.
    """

    def __init__(
        self, call: DividedCall, agreement: Agreement, repeats: Repeats, accumulation: Accumulation, differentiable: list[bool]
    ) -> None:
        self._call, self._agreement, self._repeats, self._accumulation = call, agreement, repeats, accumulation
        self._differentiable = differentiable
        # The outputs that no backward pass has reached yet.
        self._unreached = {place for place, flag in enumerate(differentiable) if flag}
        self._nodes = 0
        # The gradients of the trainers' outputs that have passed a `Tie` and not yet `Start`, by the backward pass and the output's place.
        self._unsent: dict[tuple[int | None, int], Sequence[torch.Tensor | None]] = {}
        self._pass: _Pass | None = None

    def gated(self, outputs: list[torch.Tensor]) -> list[torch.Tensor]:
        """Returns the script's own outputs. With batch normalization, a repetition needs their gradients too."""
        if self._call.normalizer is None:
            return outputs
        pairs = enumerate(zip(outputs, self._differentiable, strict=True))
        return [gate(functools.partial(self._pass_own, place), plain(output)) if flag else output for place, (output, flag) in pairs]

    def _pass_own(self, place: int, direction: torch.Tensor | None) -> torch.Tensor | None:
        state = self._pass
        assert state is not None and state.hub is not None
        state.directions[self._call.own][place] = direction
        return None if state.hub.is_bypassed else direction

    def _parts(self) -> list[PartRows]:
        return [*([] if self._call.normalizer is None else [self._call.own]), *self._call.remotes, *self._call.rest]

    def attach(self, outputs: list[torch.Tensor], own_first_node: int, is_compiled: bool) -> list[torch.Tensor]:
        """Returns the trainers' outputs with their place in the autograd graph. Of the nodes that are ready, the latest runs first."""
        call, groups = self._call, self._agreement.groups
        weights = call.shipment.subject.state.tensors
        tokens = [collect(functools.partial(self._of_weights, group), *map(weights.__getitem__, group.places)) for group in groups]
        are_late = is_compiled or self._agreement.rule.graph.accumulates_twice or call.normalizer is not None
        for index, token in enumerate(tokens if call.sizes[0] else ()):
            # A bucket has the time of the one before it to arrive.
            is_last = are_late or index == 0
            renumber_node(token, own_first_node - (len(tokens) - index if is_last else 2 - groups[index - 1].nodes_before))
        inputs, tied = self._group_inputs(), {}
        self._nodes = len(groups) + len(inputs)
        for dependents, places in inputs.items():
            sources = [(part, place) for part in self._parts() for place in self._agreement.inputs[part.index] if place in places]
            token = collect(functools.partial(self._of_inputs, sources, dependents), *(plain(part.inputs[at]) for part, at in sources))
            renumber_node(token, own_first_node - len(groups) - 2)
            if dependents:
                tied[dependents] = token
            else:
                tokens.append(token)
        if tied and not tokens:
            # Autograd would otherwise leave out the node that starts the trainers of a frozen module.
            tokens.append(torch.empty(0, device=call.device, requires_grad=True))
        count, parts = len(self._differentiable), len(call.remotes + call.rest)
        if tokens:
            outputs = list(start(self._start, outputs, self._differentiable * parts, *tokens))
        for place in {place for dependents in tied for place in dependents}:
            own = [token for dependents, token in tied.items() if place in dependents]
            outputs[place::count] = tie(functools.partial(self._note_unsent, place), parts, *outputs[place::count], *own)
        return outputs

    def _group_inputs(self) -> dict[tuple[int, ...], list[int]]:
        """Returns the places of the arguments that share a node, by the outputs that depend on them if the arguments are separate."""
        facts = self._agreement.rule.graph
        are_separate = facts.separates(self._call.shipment.arguments.tensors)
        groups: dict[tuple[int, ...], list[int]] = {}
        for place in sorted({place for part in self._parts() for place in self._agreement.inputs[part.index]}):
            dependents = [output for output in facts.outputs_of_arguments[place] if self._differentiable[output]] if are_separate else []
            if dependents or not are_separate:
                groups.setdefault(tuple(dependents), []).append(place)
        return groups

    def _note_unsent(self, place: int, directions: Sequence[torch.Tensor | None]) -> None:
        self._unsent[current_backward_pass(), place] = directions
        after_backward_pass(self._unsent.clear)

    def _start(self, directions: Sequence[torch.Tensor | None]) -> None:
        """Sends the trainers the gradients of their outputs, and any weights that have changed since the forward pass."""
        call, count = self._call, len(self._differentiable)
        shipment, groups = call.shipment, self._agreement.groups
        loads = shipment.present_loads()
        versions = {load.bucket: load.version for load in loads}
        changed = [load for load in shipment.loads if versions.get(load.bucket) != load.version]
        call.model.changes_between_passes |= not all(load.bucket.is_always_copied for load in changed)
        obstacle = self._obstacle_to(directions)
        if obstacle is not None:
            call.observer.doubted(Doubt(obstacle))
        if not keeps_graph():
            reached = {place % count for place, direction in enumerate(directions) if direction is not None}
            self._unreached -= {*reached, *(first for first, second in self._agreement.rule.graph.dependencies if second in reached)}
        given: dict[PartRows, Directions] = {part: [None] * count for part in self._parts()}
        given |= {remote: list(directions[number * count : (number + 1) * count]) for number, remote in enumerate(call.remotes + call.rest)}
        needed = [part for part in call.remotes + call.rest if any(direction is not None for direction in given[part])]
        asked = [remote for remote in call.remotes if remote in needed and remote.has_graph and obstacle is None]
        weights = list(map(shipment.subject.state.tensors.__getitem__, self._agreement.trained))
        # DistributedDataParallel has hooks that Python cannot see.
        is_watched = any(map(has_hooks, weights)) or (torch.distributed.is_available() and torch.distributed.is_initialized())
        tensors = {load.bucket: load.tensors for load in shipment.loads}
        buckets = {group.bucket: tensors[group.bucket] for group in groups}
        state = self._pass = _Pass(given, buckets, obstacle is None and adds_to_grad() and not is_watched, keeps_graph(), self._nodes)
        is_last = not (keeps_graph() or self._unreached)
        if state.is_plain and asked:
            facts = self._agreement.rule.graph
            can_repeat = (
                is_last
                and len(asked) == len(call.remotes) == len(needed)
                and not facts.runs_user_code
                and buckets.keys().isdisjoint(load.bucket for load in changed)
            )
            trained = [versions.get(group.bucket, 0) for group in sorted(groups, key=lambda group: group.bucket.form.id)]
            state.holds = self._accumulation.may_hold(
                call.model.rhythm, weights, trained, self._kept_bytes() if can_repeat else float("inf")
            )
        for remote in asked:
            remote.has_graph = not is_last
        state.teams = (self._send_and_hold if state.holds else self._send_and_sum)(state, asked, loads, is_last)
        state.clock = Clock(call.device)
        if call.normalizer is not None:
            requests = [request for team in state.teams for request in team.requests.values()]
            find_totals = functools.partial(self._repeats.totals, given)
            state.hub = Hub(requests, state.clock, call.patience_seconds(), find_totals, len(requests) == len(call.remotes))
            call.normalizer.sums, state.hub.totals, state.hub.is_bypassed = state.hub, state.totals, obstacle is not None
        if state.hub is None or not state.hub.is_bypassed:
            state.teams += [Team([remote]) for remote in needed if remote not in asked]
        self._unsent.clear()
        # A pass of `torch.autograd.grad` may leave out some nodes.
        after_backward_pass(functools.partial(self._finish, state))

    def _obstacle_to(self, directions: Sequence[torch.Tensor | None]) -> str | None:
        """Returns why the trainers cannot compute this backward pass."""
        if torch.is_grad_enabled():
            return "the script takes a second derivative through it"
        if any(direction is not None and is_batched(direction) for direction in directions):
            return "the script takes a batch of gradients through it"
        changed = self._call.shipment.subject.state.find_change() if self._agreement.rule.graph.runs_user_code else None
        return changed and f"the script changes {changed} between the call and its backward pass"

    def _kept_bytes(self) -> int:
        """Returns the memory that repeating the present pass needs."""
        assert self._pass is not None
        own = [tensor for part, directions in self._pass.directions.items() for tensor in (*part.inputs, *directions)]
        return sum(t.nbytes for t in (*self._call.shipment.arguments.tensors, *own) if t is not None and shard_of(t) is None)

    def _send_and_hold(self, state: _Pass, remotes: list[RemotePart], loads: list[Load], is_last: bool) -> list[Team]:
        teams, rhythm = [], self._call.model.rhythm
        for remote in remotes:
            earlier = self._accumulation.held_by(remote.trainer, rhythm)
            held = earlier or self._accumulation.begin(remote.trainer, rhythm, self._call.device)
            # The script may overwrite a gradient that it has passed to `backward`.
            directions = [each if each is None or shard_of(each) else each.clone() for each in state.directions[remote]]
            held.buckets |= state.buckets
            held.repeats.append(functools.partial(self._repeats.gradients, {remote: directions}, is_past=True, totals=state.totals))
            held.kept_bytes += self._kept_bytes() // len(remotes)
            teams.append(Team([remote], {remote: self._request(state, remote, loads, is_last, Route(), earlier, held)}, held=[held]))
        return teams

    def _send_and_sum(self, state: _Pass, remotes: list[RemotePart], loads: list[Load], is_last: bool) -> list[Team]:
        call, teams = self._call, []
        parts = {remote.trainer: remote for remote in remotes}
        for chain in call.chains.among(list(parts)):
            team = Team([parts[member.trainer] for member in chain])
            # The last member comes first, so that an interrupt leaves none waiting for its successor.
            for remote, route in reversed(list(zip(team.parts, routes_of(chain, next(call.chains.tokens)), strict=True))):
                # A hook or `torch.autograd.grad` must get the gradients of this pass, and no others.
                held = self._accumulation.held_by(remote.trainer, call.model.rhythm) if state.is_plain else None
                if held is not None:
                    held.is_spent, held.delivered = True, team.delivered
                    team.held.append(held)
                    state.buckets |= held.buckets
                team.requests[remote] = self._request(state, remote, loads, is_last, route, held, None)
            team.delivery = Delivery(team.requests[team.parts[0]], state.buckets, team.delivered, call.patience_seconds())
            teams.append(team)
        return teams

    def _request(
        self, state: _Pass, remote: RemotePart, loads: list[Load], is_last: bool, route: Route, earlier: Held | None, hold_as: Held | None
    ) -> Request:
        given = {place: as_sent(direction) for place, direction in enumerate(state.directions[remote]) if direction is not None}
        sends_early = not self._agreement.rule.graph.accumulates_twice
        ids = [None if held is None else held.id for held in (earlier, hold_as)]
        deferred = [place for place in self._agreement.inputs[remote.index] if shard_of(remote.inputs[place])]
        normalizer, layers = self._call.normalizer, None
        if normalizer is not None and not adds_to_grad():
            layers = [layer for layer, node in normalizer.nodes.items() if node() is not None and will_run(node())]
        task = Backward(remote.request.id, list(given), state.keeps_graph, is_last, sends_early, deferred, layers, *ids)
        # What a trainer has got for the forward pass also serves the backward pass, unless the weights have changed.
        versions = {load.bucket: load.version for load in self._call.shipment.loads} if remote.substitutes else {}
        chosen = (remote.substitutes.get(load.bucket, load) if versions.get(load.bucket) == load.version else load for load in loads)
        loads = [dataclasses.replace(load, as_changes=False) if load.as_changes else load for load in chosen if load is not None]
        request = remote.trainer.request(task, self._call.device, list(given.values()), loads=loads, route=route)
        for direction in state.directions[remote]:
            let_go(direction)
        return request

    def _end_own_part(self, state: _Pass) -> None:
        """With batch normalization, no node asks for gradients before the script's part has ended."""
        hub, state.hub = state.hub, None
        if hub is not None:
            hub.close()
            if hub.is_bypassed:
                state.of_inputs = self._repeats.gradients(state.directions, functools.partial(_take_repeated, state))

    def _of_weights(self, group: Group) -> Gradients:
        state = self._pass
        assert state is not None and state.clock is not None
        self._end_own_part(state)
        state.add_waiting()
        tensors = state.buckets[group.bucket]
        total: Gradients = [None] * len(tensors)
        for index, team in enumerate([] if state.holds else state.teams):
            with state.clock.waiting():
                found = None if team.delivery is None or team.is_repeated else team.delivery.take(group.bucket, state.is_plain)
            if found is not None:
                total = sum_of(total, found) if index else found
            elif team.delivery is None or team.delivery.has_failed():
                self._repeat(state, team)
        if state.repeated:
            total = sum_of(total, [state.repeated.pop(id(tensor), None) for tensor in tensors])
        if state.is_plain:
            state.waiting = tensors, total
        self._count_node(state)
        return [None] * len(group.members) if state.is_plain else list(map(total.__getitem__, group.members))

    def _of_inputs(self, sources: Sequence[tuple[PartRows, int]], dependents: Sequence[int]) -> Gradients:
        unsent = {place: self._unsent[key] for place in dependents if (key := (current_backward_pass(), place)) in self._unsent}
        found = self._inputs_from_here(unsent) if unsent else self._inputs_from_trainers()
        return [found.get(part, {}).get(place) for part, place in sources]

    def _inputs_from_trainers(self) -> dict[PartRows, dict[int, torch.Tensor]]:
        state = self._pass
        assert state is not None
        self._end_own_part(state)
        for team in state.teams:
            self._await_inputs(state, team)
        found = dict(state.of_inputs)
        self._count_node(state)
        return found

    def _inputs_from_here(self, unsent: Mapping[int, Sequence[torch.Tensor | None]]) -> dict[PartRows, dict[int, torch.Tensor]]:
        """Serves a pass that has not started the trainers. That of `torch.autograd.grad` does not if it needs no weight's gradient."""
        self._call.observer.doubted(Doubt("its outputs depend on separate arguments, whose gradients the script takes by themselves"))
        found: dict[PartRows, dict[int, torch.Tensor]] = {}
        for number, part in enumerate(self._call.remotes + self._call.rest):
            directions = [unsent[place][number] if place in unsent else None for place in range(len(self._differentiable))]
            if any(direction is not None for direction in directions):
                found |= self._repeats.gradients({part: directions}, lambda *_: None)
        return found

    def _count_node(self, state: _Pass) -> None:
        state.nodes_left -= 1
        if state.nodes_left == 0:
            self._end(state)

    def _await_inputs(self, state: _Pass, team: Team) -> None:
        """Gets the gradients of a team's arguments. The script computes those that a trainer does not deliver."""
        for remote in team.parts:
            if remote not in state.of_inputs and (found := self._answer_of(state, team, remote)) is not None:
                state.of_inputs[remote] = found
        for remote in team.parts:
            is_lost = team.delivery.has_failed() if team.delivery is not None else not state.holds
            if remote not in state.of_inputs and is_lost:
                self._repeat(state, team)
            if remote not in state.of_inputs and self._agreement.inputs[remote.index]:
                state.of_inputs |= self._repeats.gradients({remote: state.directions[remote]}, lambda *_: None, totals=state.totals)

    def _answer_of(self, state: _Pass, team: Team, remote: RemotePart) -> dict[int, torch.Tensor] | None:
        """Waits for a trainer's pass, and returns the gradients of its arguments, or None if it has failed."""
        request = team.requests.get(remote)
        assert state.clock is not None
        try:
            if request is None:
                return None
            with state.clock.waiting():
                result = request.result(Differentiated, self._call.patience_seconds())
        except (TrainerLostError, Doubt) as error:
            if isinstance(error, Doubt):
                self._call.observer.doubted(error)
            del team.requests[remote]
            for held in team.held:
                held.is_spent = True
            return None
        gradients, request.tensors = dict(zip(map(int, result.places), request.tensors, strict=False)), []
        forms = {place: (tensor.shape, tensor.dtype, tensor.device) for place, tensor in enumerate(remote.inputs)}
        if all(forms.get(place) == (gradient.shape, gradient.dtype, gradient.device) for place, gradient in gradients.items()):
            return gradients | {place: self._deferred_gradient(state, remote, request, place) for place in result.deferred}
        remote.trainer.close()
        return None

    def _deferred_gradient(self, state: _Pass, remote: RemotePart, request: Request, place: int) -> torch.Tensor:
        """Returns the gradient of an argument that has stayed on the trainer, where the call before will need it."""
        call, repeats, given, totals = self._call, self._repeats, {remote: state.directions[remote]}, state.totals
        argument = remote.inputs[place].deferred_values  # type: ignore[attr-defined]

        def compute() -> torch.Tensor:
            with torch.no_grad():
                return repeats.gradients(given, lambda *_: None, totals=totals)[remote][place]  # type: ignore[arg-type]

        shard = Shard(remote.trainer, key_of(request.id, place), call.device, call.patience_seconds())
        shard.recipe = call.recipe(compute)
        return shard_as_tensor(shard, argument.own, argument.dim, argument.sizes[0], frozenset([Origin(0, lambda: None, call.values)]))

    def _repeat(self, state: _Pass, team: Team) -> None:
        """Computes the team's rows here, once."""
        if team.is_repeated:
            return
        team.is_repeated = True
        if team.delivery is not None:
            team.delivery.confirm()
        missing = {id(weight) for bucket, tensors in state.buckets.items() if bucket not in team.delivered for weight in tensors}

        def take(weight: torch.Tensor, gradient: torch.Tensor) -> None:
            if id(weight) in missing and state.is_plain:
                add_all_to_grad([weight], [gradient])
            elif id(weight) in missing:
                _take_repeated(state, weight, gradient)

        for remote in team.parts:
            state.of_inputs |= self._repeats.gradients({remote: state.directions[remote]}, take, totals=state.totals)

    def _finish(self, state: _Pass) -> None:
        self._end(state)
        state.add_waiting()

    def _end(self, state: _Pass) -> None:
        """Takes what no node has asked for, and makes up for the trainers that have failed."""
        if state.is_finished:
            return
        call, state.is_finished = self._call, True
        assert state.clock is not None
        if state.hub is not None:
            state.hub.close()
        with torch.no_grad():
            for team in state.teams:
                self._drain(state, team)
            own_seconds, _ = state.clock.stop()
            if all(len(team.requests) == len(team.parts) and not team.is_repeated for team in state.teams) and state.teams:
                call.report("backward", own_seconds, [{remote: team.requests[remote] for remote in team.parts} for team in state.teams])
            if state.is_plain and state.teams and not state.holds:
                self._accumulation.settle(call.model.rhythm)
        self._pass = None
        # A held pass keeps its call until the gradients have arrived.
        if not (state.keeps_graph or state.holds):
            call.observer.finished(call)

    def _drain(self, state: _Pass, team: Team) -> None:
        delivery = team.delivery
        if delivery is not None and not team.is_repeated:
            # Only earlier passes have used these weights, unless this one does not add to `grad`.
            for bucket, gradients in delivery.remaining():
                if state.is_plain:
                    add_all_to_grad(state.buckets[bucket], gradients)
            delivery.confirm()
        if state.is_plain and delivery is not None and delivery.has_failed():
            self._repeat(state, team)
        for remote in team.parts:
            if remote not in state.of_inputs:
                self._answer_of(state, team, remote)
        if delivery is not None and not delivery.has_failed():
            self._accumulation.forget(team.held)
        for request in team.requests.values():
            request.gradients.clear()
