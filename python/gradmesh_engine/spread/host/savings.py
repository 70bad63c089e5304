"""Sends a trainer only what its part uses of the weights. The earlier call predicts that, and each part's own trace confirms it."""

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

import torch

from ..checks.trace import Summary
from .casts import Cast
from .models import Shipment
from .trainers import RemoteTrainer
from .weights import Bucket, Load

# A smaller bucket is sent as it is, because its bytes cost less than the work.
_MIN_BYTES = 2**17
# Finding the changes of a cast pays on a slower link than this.
_SLOW_BYTES_PER_SECOND = 400e6


class Savings(NamedTuple):
    """The places of the weights that are only cast, and for each that is only looked up, the places of the arguments with its rows."""

    casts: frozenset[int] = frozenset()
    lookups: frozenset[tuple[int, ...]] = frozenset()

    @staticmethod
    def of(summaries: Sequence[Summary]) -> Savings:
        casts = frozenset.intersection(*(frozenset(summary.casts) for summary in summaries))
        return Savings(casts, frozenset.intersection(*(frozenset(map(tuple, summary.lookups)) for summary in summaries)))

    def allows(self, used: Savings) -> bool:
        return used.casts <= self.casts and used.lookups <= self.lookups

    def trained_bytes(self, weights: Sequence[torch.Tensor]) -> int:
        """Estimates what crosses a link in each direction. The gradient of a cast has 16 bits too, and that of a table has few rows."""
        tables = {place for place, *_ in self.lookups}
        trained = ((place, weight) for place, weight in enumerate(weights) if weight.requires_grad and place not in tables)
        return sum(2 * weight.numel() if place in self.casts else weight.nbytes for place, weight in trained)


class Cargo:
    """What one chain gets of the weights in a forward pass."""

    def __init__(self, shipment: Shipment, expected: Savings, trainers: Sequence[RemoteTrainer]) -> None:
        self.loads, self.used = shipment.loads, Savings()
        # The tables of which each trainer gets only its rows.
        self.tables: dict[Bucket, tuple[int, ...]] = {}
        self._shipment = shipment
        homes, arguments = shipment.arrangement.homes, shipment.arguments.tensors
        fit = {load.bucket for load in shipment.loads if load.bucket.size >= _MIN_BYTES and all(t.has_room_for(load) for t in trainers)}
        if not (fit and any(expected)):
            return
        lacking = {load.bucket for trainer in trainers for load in trainer.lacking(shipment.loads)} & fit
        for place, *sources in expected.lookups:
            is_small = 2 * sum(arguments[source].numel() for source in sources) < (len(trainers) + 1) * len(self._table(place))
            if homes[place] in lacking and len(homes[place].references) == 1 and is_small:
                self.tables[homes[place]] = place, *sources
        cast = lacking - {bucket for place, bucket in enumerate(homes) if place not in expected.casts}
        self.used = Savings(frozenset(place for place in expected.casts if homes[place] in cast), frozenset(self.tables.values()))
        self.loads = [
            self._as_cast(load, trainers) if load.bucket in cast else load for load in self.loads if load.bucket not in self.tables
        ]

    def rows_for(self, trainer: RemoteTrainer, inputs: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Returns the indices and the values of the rows of each table that a part looks up."""
        trainer.distrust([bucket.form.id for bucket in self.tables])
        tensors = []
        for place, *sources in self.tables.values():
            table = self._table(place).data
            indices = torch.cat([inputs[source].flatten().to(table.device, torch.int64) for source in sources]).unique()
            # An argument may have other values where it is not looked up.
            indices = indices[(indices >= 0) & (indices < len(table))]
            tensors += [indices, table.index_select(0, indices)]
        return tensors

    def _table(self, place: int) -> torch.Tensor:
        return self._shipment.subject.state.tensors[place]

    def _as_cast(self, load: Load, trainers: Sequence[RemoteTrainer]) -> Load:
        bucket, subject = load.bucket, self._shipment.subject
        dtype, cast = getattr(torch, str(subject.modes.autocast)), bucket.cast
        if cast is None or cast.state != (load.version, dtype):
            is_slow = trainers[0].bytes_per_second < _SLOW_BYTES_PER_SECOND and not trainers[0].connection.has_lane_on(subject.device)
            is_kept = is_slow and self._shipment.model.has_room_for_copies(subject.device)
            cast = bucket.cast = Cast(
                bucket.form, load.version, dtype, cast if is_kept and cast and cast.state[1] == dtype else None, is_kept
            )
        as_changes = cast.earlier_state is not None and all(trainer.casts.get(bucket.form.id) == cast.earlier_state for trainer in trainers)
        return dataclasses.replace(load, cast=cast, as_changes=as_changes)
