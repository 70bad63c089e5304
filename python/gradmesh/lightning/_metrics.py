"""Lets a module's torchmetrics objects see the samples of all trainers.

What a batch does to a metric is recorded and taken back, and then every trainer applies the records of all. A record has the differences
of the states if the metric declares how to combine them, and otherwise the calls with their arguments.
"""

import contextlib
import copy
from collections.abc import Callable, Iterator
from typing import Any

import torch
from lightning_utilities import apply_to_collection
from torch import nn
from torchmetrics import MeanMetric, Metric, MetricCollection
from torchmetrics.aggregation import BaseAggregator

from gradmesh_engine.compat import torchmetrics as compat
from gradmesh_engine.interface import Job, tensors_in

from .._adapters.common import can_travel, packed_size
from .._adapters.effects import Snapshot, are_same

Record = dict[str, Any]
_METHODS = ("forward", "update", "compute", "reset")
_COMBINATIONS: dict[str, Callable[[Any, Any], Any]] = {"sum": torch.add, "max": torch.maximum, "min": torch.minimum}
# The difference of a larger state travels without its zeros, if it has many.
_MAX_DENSE_VALUES = 256
# After a validation, the main trainer passes on the states up to this size, such as the best accuracy so far.
_MAX_COPIED_FLOATS = 2**12


class MetricUse:
    """The calls of a metric in one batch. They work on copies of its states, and of those of the metrics that it wraps."""

    def __init__(self, metric: Metric) -> None:
        self.metric = metric
        self.calls: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = []
        self._members = _members_of(metric)
        self._before = [compat.changing_attributes(member) for member in self._members]
        self._counts = [compat.update_count(member) for member in self._members]
        known = [value for attributes in self._before for value in attributes.values()]
        known += [value for member in self._members for value in compat.declarations(member)]
        self._snapshot = Snapshot({"metric": metric}, skipped=known)
        for member, count in zip(self._members, self._counts, strict=True):
            compat.set_states(member, {name: _copy_of(state) for name, state in _states_of(member).items()}, count)

    @property
    def depends_on_other_batches(self) -> bool:
        return self._has_called("compute") and (any(self._counts) or not self._has_called("reset"))

    @property
    def mean_value(self) -> Any:
        """The one number that the batch has added to a mean over batches, or None."""
        return self.single_value if isinstance(self.metric, MeanMetric) else None

    @property
    def single_value(self) -> Any:
        """The one number that the batch has given to a mean, a sum, an extreme or a list over batches, or None."""
        if not isinstance(self.metric, BaseAggregator) or len(self.calls) != 1:
            return None
        _method, args, kwargs = self.calls[0]
        values = [*args, *kwargs.values()]
        return values[0] if len(values) == 1 and torch.as_tensor(values[0]).dim() == 0 else None

    @torch.no_grad()
    def take_back(self) -> Record:
        """Restores the metric, and returns what the calls have done to it."""
        differences = [_differences(*pair) for pair in zip(self._members, self._before, strict=True)]
        counts = [compat.update_count(member) for member in self._members]
        for member, before in zip(self._members, self._before, strict=True):
            vars(member).update(before)
        undeclared = self._snapshot.changes()
        for change in undeclared:
            if change.undo is not None:
                change.undo()
        record = {"hasValue": self._has_called("forward")}
        has_dropped_samples = self._has_called("reset") and any([*self._counts, *counts])
        if undeclared or has_dropped_samples or None in differences:
            return record | {"calls": apply_to_collection(self.calls, torch.Tensor, torch.Tensor.detach)}
        return record | {"differences": differences, "updates": [new - old for new, old in zip(counts, self._counts, strict=True)]}

    def _has_called(self, method: str) -> bool:
        return any(call[0] == method for call in self.calls)


class Metrics:
    """The metrics among a module's layers, by their paths."""

    def __init__(self, module: nn.Module) -> None:
        self.by_path = {path: layer for path, layer in module.named_modules() if isinstance(layer, Metric)}
        self.paths = {id(metric): path for path, metric in self.by_path.items()}
        self.collections = [layer for layer in module.modules() if isinstance(layer, MetricCollection)]
        self._interceptors = {path: {name: self._interceptor(path, name) for name in _METHODS} for path in self.by_path}
        self._uses: dict[str, MetricUse] = {}
        self._is_in_call = False
        # The number of updates with which each metric was last known to be the same on all trainers.
        self._agreed: dict[str, int] = {}

    def _interceptor(self, path: str, name: str) -> Any:
        metric = self.by_path[path]
        method = getattr(metric, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            if self._is_in_call:
                return method(*args, **kwargs)
            if path not in self._uses:
                self._uses[path] = MetricUse(metric)
            self._uses[path].calls.append((name, args, kwargs))
            self._is_in_call = True
            try:
                return method(*args, **kwargs)
            finally:
                self._is_in_call = False

        return torch.compiler.disable(call)

    @contextlib.contextmanager
    def recording(self, records: list[tuple[MetricUse, Record]]) -> Iterator[None]:
        """Adds what the block does to the metrics to `records`, and leaves them as they were."""
        with contextlib.ExitStack() as patches:
            for path, metric in self.by_path.items():
                patches.enter_context(compat.intercepting(metric, self._interceptors[path]))
            for collection in self.collections:
                patches.enter_context(compat.updating_each_member(collection))
            try:
                yield
            finally:
                # Two wrappers may share a metric, so the latest copy goes first.
                while self._uses:
                    _, use = self._uses.popitem()
                    records.insert(0, (use, use.take_back()))

    @torch.no_grad()
    def apply(self, path: str, records: list[Record], needs_value: bool) -> None:
        """Applies the records of the parts of one batch. With `needs_value`, the metric also gets its value for that batch."""
        metric = self.by_path[path]
        _apply(metric, records)
        if needs_value and any(record["hasValue"] for record in records):
            use = MetricUse(metric)
            metric.reset()
            _apply(metric, records)
            value = metric.compute()
            use.take_back()
            compat.set_batch_value(metric, value)

    def note_agreement(self, path: str) -> None:
        """Says that all trainers have applied the same records."""
        for member in _members_of(self.by_path[path]):
            self._agreed[self.paths[id(member)]] = compat.update_count(member)

    def take_from_main(self, job: Job) -> None:
        """Makes the small metrics equal that each trainer has updated by itself. All trainers must call it."""
        if not self.by_path:
            return
        states = {path: _stored(metric) for path, metric in self.by_path.items() if compat.update_count(metric) > 0}
        self._agreed = {path: count for path, count in self._agreed.items() if path in states}
        self.load_state_dict(job.from_main({path: state for path, state in states.items() if packed_size(state) <= _MAX_COPIED_FLOATS}))

    def state_dict(self) -> dict[str, Any]:
        """It must be the same on all trainers, so it lacks a metric that a hook has updated since they have agreed on it."""
        agreed = [path for path, metric in self.by_path.items() if 0 < compat.update_count(metric) == self._agreed.get(path)]
        states = {path: _stored(self.by_path[path]) for path in agreed}
        return {path: state for path, state in states.items() if can_travel(state)}

    def comparable_state(self) -> dict[str, Any]:
        """Each part of a batch counts as an update, and adds an item to a list, in which sorted samples have another order."""

        def as_one(state: Any) -> Any:
            if not isinstance(state, list):
                return state
            values = [tensor.flatten().cpu().double() for tensor in tensors_in(state)]
            return torch.cat(values).sort().values if values else None

        return {path: {name: as_one(state) for name, state in states.items()} for path, (states, _) in self.state_dict().items()}

    def load_state_dict(self, stored: dict[str, Any]) -> None:
        for path in stored.keys() & self.by_path.keys():
            metric = self.by_path[path]
            states, self._agreed[path] = stored[path]
            compat.set_states(metric, {name: _moved(state, metric) for name, state in states.items()}, self._agreed[path])


def _members_of(metric: Metric) -> list[Metric]:
    return [layer for layer in metric.modules() if isinstance(layer, Metric)]


def _states_of(metric: Metric) -> dict[str, Any]:
    return {name: getattr(metric, name) for name in compat.reductions(metric)}


def _stored(metric: Metric) -> tuple[dict[str, Any], int]:
    return _states_of(metric), compat.update_count(metric)


def _copy_of(state: Any) -> Any:
    return state.detach().clone() if isinstance(state, torch.Tensor) else copy.copy(state)


def _moved(value: Any, metric: Metric) -> Any:
    device = "cpu" if isinstance(value, list) and metric.compute_on_cpu else metric.device
    return apply_to_collection(value, torch.Tensor, lambda tensor: tensor.detach().to(device, copy=True))


def _differences(metric: Metric, before: dict[str, Any]) -> dict[str, Any] | None:
    """Returns None if a state has changed whose differences cannot be combined."""
    differences: dict[str, Any] = {}
    for name, reduction in compat.reductions(metric).items():
        old, new = before[name], getattr(metric, name)
        are_tensors = isinstance(old, torch.Tensor) and isinstance(new, torch.Tensor)
        if isinstance(old, list) and isinstance(new, list) and reduction in ("cat", "none"):
            differences[name] = apply_to_collection(new[len(old) :], torch.Tensor, torch.Tensor.detach)
        elif are_tensors and reduction == "sum" and new.dtype != torch.bool:
            differences[name] = _compact(new - old)
        elif are_tensors and reduction in _COMBINATIONS:
            differences[name] = new.detach()
        elif not are_same(old, new):
            return None
    return differences


def _compact(difference: torch.Tensor) -> torch.Tensor:
    is_mostly_zero = difference.numel() > _MAX_DENSE_VALUES and difference.count_nonzero() < difference.numel() // 4
    return difference.to_sparse() if is_mostly_zero else difference


def _apply(metric: Metric, records: list[Record]) -> None:
    if len(records) > 1 and all("mean" in record for record in records):
        # The batch counts once, however many parts it has.
        counted = [record for record in records if record["weight"] > 0] or [records[0] | {"weight": 1}]
        total = sum(record["mean"] * record["weight"] for record in counted)
        metric.update(total / sum(record["weight"] for record in counted))
        return
    for record in records:
        if "calls" in record:
            for method, args, kwargs in record["calls"]:
                getattr(metric, method)(*_moved(args, metric), **_moved(kwargs, metric))
        else:
            for member, differences, updates in zip(_members_of(metric), record["differences"], record["updates"], strict=True):
                _add_differences(member, differences, updates)


def _add_differences(metric: Metric, differences: dict[str, Any], updates: int) -> None:
    """It makes new states, because the metrics of a collection may share theirs."""
    reductions = compat.reductions(metric)
    states = {}
    for name, difference in differences.items():
        state = getattr(metric, name)
        if isinstance(difference, list):
            states[name] = state + _moved(difference, metric)
        else:
            states[name] = _COMBINATIONS[reductions[name]](state, difference.to_dense().to(state.device))
    compat.set_states(metric, states, compat.update_count(metric) + updates)
