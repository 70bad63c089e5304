"""The forward pass of one divided call. outputs.py joins its results, backward.py has its backward passes, and repeats.py its lost rows."""

import contextlib
import functools
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from ..checks.normalization import Normalizer
from ..checks.part import Part
from ..checks.rows import Layout
from ..checks.steady import Recordings, Work
from ..checks.trace import Summary
from ..copies.streams import Clock
from ..doubts import Doubt
from ..messages import Call, Computed, Forward, Freed, key_of
from .chains import Chain, Chains, routes_of
from .deferred import cut_in_place, let_go
from .hub import Hub, MissingPart
from .models import Shipment
from .savings import Cargo, Savings
from .shards import Recipe, Shard
from .trainers import RemoteTrainer, Request
from .trimming import Trim
from .weights import Bucket, Load

# A trainer that computes for this many times as long as the script has, and for this many seconds, has hung. A compiler takes longer.
_PATIENCE_FACTOR, _PATIENCE_SECONDS, _COMPILER_SECONDS = 50, 120.0, 1800.0


class Observer(NamedTuple):
    """Where a call reports."""

    # It gets the direction of each pass, and the timings of its parts.
    timed: Callable[[str, list[dict[str, Any]]], None]
    # It gets the reason for which later calls should stay whole.
    doubted: Callable[[Doubt], None]
    # It gets a call whose backward pass is over, but which a second one might still need.
    finished: Callable[[DividedCall], None]


@dataclass(eq=False)
class PartRows:
    # Its place among all parts, of which the script's is the first.
    index: int
    inputs: list[torch.Tensor]


@dataclass(eq=False)
class RemotePart(PartRows):
    trainer: RemoteTrainer
    request: Request
    # Its deferred outputs by place, until they are joined.
    shards: dict[int, Shard]
    # What it has got in place of some buckets, which is None for a table's rows.
    substitutes: Mapping[Bucket, Load | None]
    has_graph: bool = True

    @property
    def computed(self) -> Computed:
        assert self.request.reply is not None and isinstance(self.request.reply.result, Computed)
        return self.request.reply.result

    @property
    def summary(self) -> Summary:
        assert self.computed.summary is not None
        return self.computed.summary


class Orders(NamedTuple):
    """What the earlier calls have shown about the next."""

    layout: Layout
    # The places of the outputs that stay with the trainers, and of the denominators that the join will need.
    deferred: list[int]
    denominators: list[int]
    # Whether the parts exchange the sums of batch normalization.
    normalizes: bool
    savings: Savings
    trim: Trim | None


class DividedCall:
    """It sends the trainers their rows when it is made. The script computes the first part, unless that has no rows.

    Once its outputs are joined, their autograd graph owns it, and it keeps what is needed to repeat a lost trainer's rows until `release`.
    """

    def __init__(
        self, shipment: Shipment, orders: Orders, own_rows: int, rows: Mapping[RemoteTrainer, int], chains: Chains, observer: Observer
    ) -> None:
        self.layout, self.deferred, self._denominators, self.normalizes, savings, self.trim = orders
        self.sizes, self.chains, self.observer = [own_rows, *rows.values()], chains, observer
        self.model, self.device = shipment.model, shipment.subject.device
        # The deferred outputs that the script still holds.
        self.values: weakref.WeakSet[Any] = weakref.WeakSet()
        # They compute a trainer's results again, for which they need the call.
        self.recipes: weakref.WeakSet[Recipe] = weakref.WeakSet()
        self.normalizer: Normalizer | None = None
        self._shipment: Shipment | None = shipment
        self._extra_seconds = _COMPILER_SECONDS if shipment.subject.is_compiled() else 0
        self._own_seconds = 0.0
        tensors = shipment.arguments.tensors
        inputs = self.trim.cut(tensors, self.layout) if self.trim else cut_in_place(tensors, self.layout, [*self.sizes, *rows])
        self.own = PartRows(0, inputs[0])
        self.remotes: list[RemotePart] = []
        # It has all rows and positions, for the outputs whose padding the script may need.
        self.rest = [PartRows(len(inputs), [tensor.clone() for tensor in tensors])] if self.trim else []
        # What the trainers have not got of the weights.
        self.savings: list[Savings] = []
        self._linked = [self._start(chain, inputs, savings) for chain in chains.arrange(list(rows), self.device)]

    @property
    def shipment(self) -> Shipment:
        if self._shipment is None:
            raise RuntimeError("Trying to backward through the graph a second time; pass retain_graph=True to the first backward pass.")
        return self._shipment

    def compute(self) -> Part:
        """Computes the script's part. Raises `Doubt`, or whatever `forward` does."""
        shipment, clock = self.shipment, Clock(self.device)
        subject, arrangement = shipment.subject, (shipment.arrangement, tuple(shipment.flags))
        hub = Hub([remote.request for remote in self.remotes], clock, self.patience_seconds()) if self.normalizes else None
        work = Work(subject, shipment.arguments, self.own.inputs, self.sizes[0], self._denominators, arrangement, sums=hub)
        try:
            with contextlib.nullcontext() if hub is None else contextlib.closing(hub):
                own = Recordings.of(subject).compute(work)
        except MissingPart as missing:
            missing.request.result(Computed, self.patience_seconds())
            raise Doubt("its parts have not normalized together", may_pass=True) from None
        self.normalizer = own.normalizer
        self._own_seconds, _ = clock.stop()
        return own

    def await_trainers(self) -> None:
        """Raises `Doubt` or `TrainerLostError`."""
        for remote in self.remotes:
            remote.request.result(Computed, self.patience_seconds())

    def end_forward(self) -> None:
        self.report("forward", self._own_seconds, [{remote: remote.request for remote in chain} for chain in self._linked])
        self.shipment.arrangement.follow(self.remotes[0].summary.used)
        self.own.inputs = [] if self.normalizer is None else self.own.inputs
        for remote in self.remotes:
            remote.request.tensors, remote.shards = [], {}
            for tensor in remote.inputs:
                let_go(tensor)

    def abandon(self) -> None:
        """The script may now change weights that are still on their way, and a trainer may have passed on some that it has not got."""
        for chain in self._linked:
            if not all(remote.request.reply is not None and remote.request.failure() is None for remote in chain):
                for bucket in chain[0].substitutes:
                    bucket.cast = None
                for remote in chain:
                    remote.trainer.distrust(remote.request.updated)

    def fetch_outputs(self) -> None:
        """Fetches the deferred outputs that the script has kept."""
        for values in list(self.values):
            values.get()

    def is_needed(self) -> bool:
        """Whether the script may yet have to compute a result that a trainer holds."""
        return not all(recipe.is_settled() for recipe in self.recipes)

    def recipe(self, compute: Callable[[], torch.Tensor]) -> Recipe:
        self.recipes.add(recipe := Recipe(compute))
        return recipe

    def drop_copies(self) -> None:
        """Frees the copies of large weights, unless the script may still read an output."""
        if self._shipment is not None and not self.is_needed():
            self._shipment.drop_copies()

    def release(self) -> None:
        """Frees the inputs, as autograd frees what it has saved. A script may keep a loss, and so its graph, for a whole epoch."""
        self._shipment, self.own.inputs, self.rest = None, [], []
        for remote in self.remotes:
            remote.inputs, remote.substitutes = [], {}
            remote.trainer.freed.append(Freed("graph", remote.request.id))

    def patience_seconds(self) -> float:
        return _PATIENCE_SECONDS + self._extra_seconds + _PATIENCE_FACTOR * self.model.batch_seconds

    def report(self, direction: str, own_seconds: float, chains: Sequence[Mapping[RemotePart, Request]]) -> None:
        """Takes the answered requests of a pass."""
        if self.sizes[0]:
            self.model.batch_seconds = own_seconds * sum(self.sizes) / self.sizes[0]
        parts: list[dict[str, Any]] = [{"trainer": "", "rows": self.sizes[0], "seconds": own_seconds, "extraSeconds": 0}]
        for requests in chains:
            totals = {remote: request.answered_at - request.sent_at for remote, request in requests.items()}
            seconds = {remote: min(totals[remote], max(0.0, r.reply.seconds if r.reply else 0)) for remote, r in requests.items()}
            # The members of a chain wait for its slowest one, which is no cost of their links.
            moving = max(totals.values()) - max(request.held_seconds for request in requests.values())
            extra = max(0.0, moving - max(*seconds.values(), own_seconds if self.normalizes else 0))
            # With batch normalization, all parts wait for each other.
            parts[0]["extraSeconds"] = extra if self.normalizes else 0
            parts += [
                {"trainer": r.trainer.id, "rows": self.sizes[r.index], "seconds": seconds[r], "extraSeconds": extra} for r in requests
            ]
        for part, index in zip(parts, [0, *(remote.index for requests in chains for remote in requests)], strict=True):
            part |= {} if self.trim is None else {"tokens": self.sizes[index] * self.trim.widths[index]}
        self.observer.timed(direction, parts)

    def _start(self, chain: Chain, inputs: Sequence[list[torch.Tensor]], savings: Savings) -> list[RemotePart]:
        shipment = self.shipment
        cargo = Cargo(shipment, savings, [member.trainer for member in chain])
        self.savings.append(cargo.used)
        lacking = [member.trainer.lacking(cargo.loads) for member in chain]
        early = {load.bucket for load in shipment.loads[: shipment.arrangement.awaited]}
        routes = routes_of(chain, next(self.chains.tokens))
        tables = [place for place, *_ in cargo.tables.values()]
        sent = {load.bucket: load for load in cargo.loads if load.cast is not None} | dict.fromkeys(cargo.tables)
        for member, route, own, relayed in zip(chain, routes, lacking, [*lacking[1:], []], strict=True):
            trainer, index = member.trainer, len(self.remotes) + 1
            fields = (
                self.sizes[index],
                self.deferred,
                self._denominators,
                sum(load.bucket in early for load in own),
                self.normalizes,
                tables,
            )
            rows = cargo.rows_for(trainer, inputs[index])
            request = shipment.send(trainer, functools.partial(_forward, fields), inputs[index], index, route, relayed, cargo.loads, rows)
            shards = {place: Shard(trainer, key_of(request.id, place), self.device, self.patience_seconds()) for place in self.deferred}
            self.remotes.append(RemotePart(index, inputs[index], trainer, request, shards, sent))
            weakref.finalize(self, trainer.freed.append, Freed("graph", request.id))
        return self.remotes[-len(chain) :]


def _forward(fields: tuple[Any, ...], call: Call) -> Forward:
    return Forward(call, *fields)
