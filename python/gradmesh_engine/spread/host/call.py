"""The forward pass of one divided call. outputs.py joins its results, backward.py has its backward passes, and repeats.py its lost rows."""

import functools
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from ..checks.part import Part
from ..checks.rows import Layout, cut
from ..checks.steady import Recordings, Work
from ..checks.trace import Summary
from ..copies.streams import Clock
from ..doubts import Doubt
from ..messages import Computed, Forward, Freed
from .chains import Chain, Chains, routes_of
from .deferred import Values
from .models import Shipment
from .trainers import RemoteTrainer, Request

# A trainer that computes for this many times as long as the script has, and for this many seconds, has hung. A compiler takes longer.
_PATIENCE_FACTOR, _PATIENCE_SECONDS, _COMPILER_SECONDS = 50, 120.0, 1800.0


class Observer(NamedTuple):
    """Where a call reports."""

    # It gets the direction of each pass, and the timings of its parts.
    timed: Callable[[str, list[dict[str, Any]]], None]
    # It gets the reason for which later calls should stay whole.
    doubted: Callable[[Doubt], None]
    # It gets a call whose backward pass is over, but which a second one might still need.
    finished: Callable[["DividedCall"], None]


@dataclass(eq=False)
class RemotePart:
    trainer: RemoteTrainer
    # Its place among all parts, of which the script's is the first.
    index: int
    inputs: list[torch.Tensor]
    request: Request
    has_graph: bool = True

    @property
    def computed(self) -> Computed:
        assert self.request.reply is not None and isinstance(self.request.reply.result, Computed)
        return self.request.reply.result

    @property
    def summary(self) -> Summary:
        assert self.computed.summary is not None
        return self.computed.summary


class DividedCall:
    """It sends the trainers their rows when it is made. The script computes the first part, unless that has no rows.

    Once its outputs are joined, their autograd graph owns it, and it keeps what is needed to repeat a lost trainer's rows until `release`.

    Args:
        deferred: The places of the outputs that stay with the trainers.
        denominators: The places of those that the join will need.
    """

    def __init__(
        self,
        shipment: Shipment,
        layout: Layout,
        own_rows: int,
        rows: Mapping[RemoteTrainer, int],
        chains: Chains,
        deferred: list[int],
        denominators: list[int],
        observer: Observer,
    ) -> None:
        self.layout, self.sizes = layout, [own_rows, *rows.values()]
        self.chains, self.deferred, self.observer = chains, deferred, observer
        self.model, self.device = shipment.model, shipment.subject.device
        # The deferred outputs that the script still holds.
        self.values: weakref.WeakSet[Values] = weakref.WeakSet()
        self._shipment: Shipment | None = shipment
        self._denominators = denominators
        self._extra_seconds = _COMPILER_SECONDS if shipment.subject.is_compiled() else 0
        self._own_seconds = 0.0
        self.own_inputs, *inputs = cut(shipment.arguments.tensors, layout, self.sizes)
        self.remotes: list[RemotePart] = []
        self._linked = [self._start(chain, inputs) for chain in chains.arrange(list(rows), self.device)]

    @property
    def shipment(self) -> Shipment:
        if self._shipment is None:
            raise RuntimeError("Trying to backward through the graph a second time; pass retain_graph=True to the first backward pass.")
        return self._shipment

    def compute(self) -> Part:
        """Computes the script's part. Raises `Doubt`, or whatever `forward` does."""
        shipment, clock = self.shipment, Clock(self.device)
        subject, arrangement = shipment.subject, (shipment.arrangement, tuple(shipment.flags))
        own = Recordings.of(subject).compute(
            Work(subject, shipment.arguments, self.own_inputs, self.sizes[0], self._denominators, arrangement)
        )
        self._own_seconds, _ = clock.stop()
        return own

    def await_trainers(self) -> None:
        """Raises `Doubt` or `TrainerLostError`."""
        for remote in self.remotes:
            remote.request.result(Computed, self.patience_seconds())

    def end_forward(self) -> None:
        self.report("forward", self._own_seconds, [{remote: remote.request for remote in chain} for chain in self._linked])
        self.shipment.arrangement.follow(self.remotes[0].summary.used)
        self.own_inputs = []
        for remote in self.remotes:
            remote.request.tensors = []

    def abandon(self) -> None:
        """The script may now change weights that are still on their way, and a trainer may have passed on some that it has not got."""
        for chain in self._linked:
            if not all(remote.request.reply is not None and remote.request.failure() is None for remote in chain):
                for remote in chain:
                    remote.trainer.distrust(remote.request.updated)

    def fetch_outputs(self) -> None:
        """Fetches the deferred outputs that the script has kept."""
        for values in list(self.values):
            values.get()

    def drop_copies(self) -> None:
        """Frees the copies of large weights, unless the script may still read an output."""
        if self._shipment is not None and not self.values:
            self._shipment.drop_copies()

    def release(self) -> None:
        """Frees the inputs, as autograd frees what it has saved. A script may keep a loss, and so its graph, for a whole epoch."""
        self.fetch_outputs()
        self._shipment = None
        for remote in self.remotes:
            remote.inputs = []
            remote.trainer.freed.append(Freed("graph", remote.request.id))

    def patience_seconds(self) -> float:
        return _PATIENCE_SECONDS + self._extra_seconds + _PATIENCE_FACTOR * self.model.batch_seconds

    def report(self, direction: str, own_seconds: float, chains: Sequence[Mapping[RemotePart, Request]]) -> None:
        """Takes the answered requests of a pass."""
        if self.sizes[0]:
            self.model.batch_seconds = own_seconds * sum(self.sizes) / self.sizes[0]
        parts = [{"trainer": "", "rows": self.sizes[0], "seconds": own_seconds, "extraSeconds": 0}]
        for requests in chains:
            totals = {remote: request.answered_at - request.sent_at for remote, request in requests.items()}
            seconds = {remote: min(totals[remote], max(0.0, r.reply.seconds if r.reply else 0)) for remote, r in requests.items()}
            # The members of a chain wait for its slowest one, which is no cost of their links.
            extra = max(totals.values()) - max(seconds.values())
            parts += [
                {"trainer": r.trainer.id, "rows": self.sizes[r.index], "seconds": seconds[r], "extraSeconds": extra} for r in requests
            ]
        self.observer.timed(direction, parts)

    def _start(self, chain: Chain, inputs: Sequence[list[torch.Tensor]]) -> list[RemotePart]:
        shipment = self.shipment
        lacking = [member.trainer.lacking(shipment.loads) for member in chain]
        early = {load.bucket for load in shipment.loads[: shipment.arrangement.awaited]}
        routes = routes_of(chain, next(self.chains.tokens))
        for member, route, own, relayed in zip(chain, routes, lacking, [*lacking[1:], []], strict=True):
            trainer, index = member.trainer, len(self.remotes) + 1
            awaited = sum(load.bucket in early for load in own)
            task = functools.partial(
                Forward, rows=self.sizes[index], deferred=self.deferred, denominators=self._denominators, awaited=awaited
            )
            request = shipment.send(trainer, task, inputs[index - 1], index, route, relayed)
            self.remotes.append(RemotePart(trainer, index, inputs[index - 1], request))
            weakref.finalize(self, trainer.freed.extend, [Freed("graph", request.id), Freed("outputs", request.id)])
        return self.remotes[-len(chain) :]
