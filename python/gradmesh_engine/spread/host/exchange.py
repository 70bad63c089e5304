"""The requests of one divided call: which trainer gets the weights from whom, and which one keeps or passes on the gradients."""

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import torch

from ..copies.pickling import plain
from ..copies.wire import Header
from ..doubts import Doubt
from ..exchange.gradients import Sums
from .accumulation import Accumulation, Gradients, Held, add_all
from .chains import Chain, Chains, routes_of
from .models import Shipment
from .trainers import RemoteTrainer, Request, TrainerLostError, wait_for

Directions = list[torch.Tensor | None]
# The gradients of the weights by key, and those of a part's arguments by place.
PartGradients = tuple[Gradients, Gradients]


@dataclass(eq=False)
class RemotePart:
    trainer: RemoteTrainer
    index: int
    inputs: list[torch.Tensor]
    request: Request
    reply: Header = field(default_factory=dict)
    has_graph: bool = True
    # In a backward pass: the gradients of its outputs, and the request that has taken them.
    directions: Directions = field(default_factory=list)
    backward: Request | None = None


@dataclass
class Team:
    """The parts whose gradients arrive as one sum, or the single part whose trainer holds them."""

    parts: list[RemotePart]
    sums: Sums | None
    # What earlier passes have left with these trainers.
    held: list[Held]


class Exchange:
    def __init__(self, chains: Chains, accumulation: Accumulation, trainers: Sequence[RemoteTrainer], device: torch.device) -> None:
        self._chains, self.accumulation, self._device = chains, accumulation, device
        self._forward_chains = chains.arrange(trainers, device)
        self.parts: list[RemotePart] = []
        # The parts that have waited for each other in the latest pass.
        self.linked: list[list[RemotePart]] = []
        self._teams: list[Team] = []

    def send_forward(self, shipment: Shipment, header: Header, sizes: Sequence[int], inputs: Sequence[list[torch.Tensor]]) -> None:
        """`sizes` and `inputs` begin with those of the script's own part."""
        for chain in self._forward_chains:
            lacking = [member.trainer.lacking(shipment.weights()) for member in chain]
            routes = routes_of(chain, next(self._chains.tokens))
            for member, route, own, relayed in zip(chain, routes, lacking, [*lacking[1:], []], strict=True):
                index = len(self.parts) + 1
                request = {**header, "rows": sizes[index], "route": route, "relayed": [entry.key for _, entry in relayed]}
                sent = shipment.send(member.trainer, request, inputs[index], index, weights=own)
                self.parts.append(RemotePart(member.trainer, index, inputs[index], sent))
            self.linked.append(self.parts[-len(chain) :])

    def send_and_hold(self, shipment: Shipment, header: Header, weights: Gradients, repeat: Callable[..., PartGradients]) -> None:
        """Starts a backward pass after which the trainers keep the gradients. `repeat` computes a part for its directions."""
        self._teams, self.linked = [], [[part] for part in self.parts]
        rhythm = shipment.model.rhythm
        for part in self.parts:
            earlier = self.accumulation.held_by(part.trainer, rhythm)
            held = earlier or self.accumulation.begin(part.trainer, rhythm, self._device)
            # The script may overwrite a gradient that it has passed to `backward`.
            directions = [None if direction is None else direction.clone() for direction in part.directions]
            held.weights |= weights
            held.repeats.append(functools.partial(_weights_only, repeat, part, directions))
            held.kept_bytes += self.kept_bytes(shipment) // len(self.parts)
            self._request(shipment, part, {**header, "held": earlier and earlier.id, "holdAs": held.id}, None)
            self._teams.append(Team([part], None, [held]))

    def send_and_sum(self, shipment: Shipment, header: Header, parts: Sequence[RemotePart], weights: Gradients, adds_held: bool) -> None:
        """Starts a backward pass whose gradients come up the chains."""
        by_trainer = {part.trainer: part for part in parts}
        self._teams = [self._start_team(shipment, header, c, by_trainer, weights, adds_held) for c in self._chains.among(list(by_trainer))]
        self.linked = [team.parts for team in self._teams]

    def kept_bytes(self, shipment: Shipment) -> int:
        """Returns the memory that repeating the present backward pass needs."""
        tensors = [*shipment.arguments.tensors, *(tensor for part in self.parts for tensor in (*part.inputs, *part.directions))]
        return sum(tensor.nbytes for tensor in tensors if tensor is not None)

    def collect(
        self, patience_seconds: float, repeat: Callable[..., PartGradients], doubted: Callable[[Doubt], None], weights: Gradients
    ) -> tuple[Gradients, dict[RemotePart, Gradients], bool]:
        """Returns the gradients of the weights and of each part's arguments, and whether trainers have computed them all.

        Args:
            weights: Those of the call, by key. It gets those of the earlier passes too.
        """
        sums: Gradients = {}
        of_inputs: dict[RemotePart, Gradients] = {}
        teams, self._teams = self._teams, []
        holding = {team.parts[0] for team in teams if team.sums is None}
        for team in teams:
            answers = {part: found for part in team.parts if (found := _answer_of(part, patience_seconds, doubted)) is not None}
            is_whole = len(answers) == len(team.parts)
            if team.sums is None:
                team.held[0].is_spent |= not is_whole
                of_inputs |= answers
            elif is_whole and self.accumulation.claim(team.held):
                weights |= {key: weight for held in team.held for key, weight in held.weights.items()}
                add_all(sums, team.sums.gradients, weights)
                of_inputs |= answers
        is_complete = len(of_inputs) == len(self.parts)
        for part in self.parts:
            is_needed = part not in holding or any(tensor.requires_grad for tensor in part.inputs)
            if part not in of_inputs and is_needed and any(direction is not None for direction in part.directions):
                own, of_inputs[part] = repeat(part, part.directions)
                add_all(sums, {} if part in holding else own, weights)
            part.directions = []
        return sums, of_inputs, is_complete

    def _start_team(
        self,
        shipment: Shipment,
        header: Header,
        chain: Chain,
        parts: Mapping[RemoteTrainer, RemotePart],
        weights: Gradients,
        adds_held: bool,
    ) -> Team:
        found = [self.accumulation.held_by(member.trainer, shipment.model.rhythm) if adds_held else None for member in chain]
        earlier = [held for held in found if held is not None]
        sums = Sums({**weights, **{key: weight for held in earlier for key, weight in held.weights.items()}})
        # The last member comes first, so that an interrupt leaves none waiting for its successor.
        for member, route, held in reversed(list(zip(chain, routes_of(chain, next(self._chains.tokens)), found, strict=True))):
            if held is not None:
                held.is_spent = True
            self._request(shipment, parts[member.trainer], {**header, "held": held and held.id, "route": route}, sums)
        return Team([parts[member.trainer] for member in chain], sums, earlier)

    def _request(self, shipment: Shipment, part: RemotePart, header: Header, sums: Sums | None) -> None:
        given = {place: plain(direction) for place, direction in enumerate(part.directions) if direction is not None}
        request = {**header, "type": "backward", "call": part.request.id, "places": list(given)}
        part.backward = part.trainer.request(request, self._device, list(given.values()), weights=shipment.weights(), sums=sums)


def _weights_only(repeat: Callable[..., PartGradients], part: RemotePart, directions: Directions) -> Gradients:
    with torch.inference_mode(False), torch.no_grad():
        return repeat(part, directions)[0]


def _answer_of(part: RemotePart, patience_seconds: float, doubted: Callable[[Doubt], None]) -> Gradients | None:
    """Waits for a backward pass, and returns the gradients of the part's arguments, or None if it has failed."""
    request = part.backward
    assert request is not None
    try:
        reply = wait_for(request, patience_seconds)
    except TrainerLostError:
        return None
    except Doubt as doubt:
        doubted(doubt)
        return None
    gradients = dict(zip(map(int, reply["places"]), request.tensors, strict=False))
    request.tensors = []
    forms = {place: (tensor.shape, tensor.dtype) for place, tensor in enumerate(part.inputs)}
    if all(forms.get(place) == (gradient.shape, gradient.dtype) for place, gradient in gradients.items()):
        return {place: gradient.to(part.inputs[place].device) for place, gradient in gradients.items()}
    part.trainer.close()
    return None
