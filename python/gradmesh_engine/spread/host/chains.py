"""Arranges a call's trainers in chains. The first of a chain exchanges with the script, and each other one with its predecessor.

Two trainers that cannot reach each other are in different chains. Neighbours on the GPUs of one machine also get a lane.
"""

import itertools
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch

from ...devices.backends import Rendezvous, reason_of
from ..copies.modes import this_machine
from ..exchange.lane import Lane
from ..messages import Invitation, Invite, OpenLane, Route
from .link import Link
from .trainers import RemoteTrainer, Request, TrainerLostError

# Two trainers that have no edge are asked for one after this long, and then ever more rarely.
_RETRY_SECONDS = 10.0
# With `--trainers`, a call waits this long for a new edge, because the chains decide the order of the sums.
_WAIT_SECONDS = 5.0


@dataclass
class Edge:
    """The connection to a trainer from its predecessor. `number` is None if that is the script."""

    number: int | None
    retry_at: float = 0.0
    attempts: int = 0
    # None until a lane has been tried.
    has_lane: bool | None = None


@dataclass
class Member:
    trainer: RemoteTrainer
    edge: Edge


Chain = list[Member]


def routes_of(chain: Chain, token: int) -> list[Route]:
    """Returns what each member must know about an exchange."""
    below = [*(member.edge for member in chain[1:]), Edge(None)]
    return [
        Route(token, up.number, down.number, bool(up.has_lane), bool(down.has_lane))
        for up, down in zip((member.edge for member in chain), below, strict=True)
    ]


class Chains:
    def __init__(self, link: Link, is_forced: bool, tell: Callable[[str], None]) -> None:
        self.tokens = itertools.count()
        self._link, self._is_forced, self._tell = link, is_forced, tell
        self._edges: dict[tuple[RemoteTrainer | None, RemoteTrainer], Edge] = {}
        self._numbers = itertools.count()

    def arrange(self, trainers: Sequence[RemoteTrainer], device: torch.device) -> list[Chain]:
        """Asks for the edges and the lanes that are missing, and returns the chains."""
        self._edges = {pair: edge for pair, edge in self._edges.items() if not any(end is not None and end.is_lost for end in pair)}
        asked = [pair for pair in itertools.pairwise(trainers) if self._ask_for_edge(*pair)]
        if asked and self._is_forced:
            self._link.wait_until(lambda: all(self._is_open(a, b) or a.is_lost or b.is_lost for a, b in asked), _WAIT_SECONDS)
        chains = self.among(trainers)
        for chain in chains:
            for above, member in zip([None, *(member.trainer for member in chain)], chain, strict=False):
                self._open_lane(above, member, device)
        return chains

    def among(self, trainers: Sequence[RemoteTrainer]) -> list[Chain]:
        """Returns the chains that the present edges allow, in the order of the trainers."""
        chains: list[Chain] = []
        for above, trainer in zip([None, *trainers], trainers, strict=False):
            if above is not None and self._is_open(above, trainer):
                chains[-1].append(Member(trainer, self._edges[above, trainer]))
            else:
                chains.append([Member(trainer, self._edges.setdefault((None, trainer), Edge(None)))])
        return chains

    def _is_open(self, above: RemoteTrainer, below: RemoteTrainer) -> bool:
        edge = self._edges.get((above, below))
        return edge is not None and all(edge.number in end.edges and not end.is_lost for end in (above, below))

    def _ask_for_edge(self, above: RemoteTrainer, below: RemoteTrainer) -> bool:
        """Returns whether it has asked."""
        edge = self._edges.setdefault((above, below), Edge(None))
        if self._is_open(above, below):
            edge.attempts, edge.retry_at = 0, 0.0
            return False
        if time.monotonic() < edge.retry_at:
            return False
        number = next(self._numbers)
        self._edges[above, below] = Edge(number, time.monotonic() + _RETRY_SECONDS * 2**edge.attempts, min(edge.attempts + 1, 6))
        self._link.send({"type": "pair", "edge": number, "above": above.id, "below": below.id})
        return True

    def _open_lane(self, above: RemoteTrainer | None, member: Member, device: torch.device) -> None:
        below, edge = member.trainer, member.edge
        ends = [end for end in (above, below) if end is not None]
        if edge.has_lane is not None or not may_have_lane(above, below, device) or not all(end.is_idle() for end in ends):
            return
        edge.has_lane = False
        problem = self._form_own_lane(below, device) if above is None else _form_lane(above, below, edge, device)
        edge.has_lane = problem is None
        if problem is not None:
            self._tell(
                f"the GPUs of {below.host} exchange through its memory, because NCCL fails ({problem}); check it with mesh doctor --gpu"
            )

    def _form_own_lane(self, below: RemoteTrainer, device: torch.device) -> str | None:
        """Returns why it has failed."""
        try:
            rendezvous = Rendezvous(spans_nodes=False)
            request = below.request(OpenLane(None, rendezvous.invitation, rank=1), device)
            below.connection.adopt(Lane(rendezvous.invitation, 0, device))
        except Exception as error:
            return reason_of(error)
        return _problem_of(request)


def may_have_lane(above: RemoteTrainer | None, below: RemoteTrainer, device: torch.device) -> bool:
    """None stands for the script, which computes on `device`."""
    has_gpu, machine = (device.type == "cuda", this_machine()) if above is None else (above.has_gpu, above.machine)
    return has_gpu and below.has_gpu and machine == below.machine


def _form_lane(above: RemoteTrainer, below: RemoteTrainer, edge: Edge, device: torch.device) -> str | None:
    """Returns why it has failed."""
    invited = above.request(Invite(), device)
    if (problem := _problem_of(invited)) is not None:
        return problem
    invitation = str(invited.result(Invitation).text)
    requests = [end.request(OpenLane(edge.number, invitation, rank), device) for rank, end in enumerate((above, below))]
    return next(filter(None, list(map(_problem_of, requests))), None)


def _problem_of(request: Request) -> str | None:
    """Raises `TrainerLostError`."""
    request.wait()
    if request.reply is None:
        raise TrainerLostError
    failure = request.failure()
    return None if failure is None else str(failure.reason or "the connection was closed")
