"""The private names of torchmetrics, with which the changes of a metric's state move to another trainer. Lightning depends on it."""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torchmetrics.utilities import data

_REDUCTIONS = {data.dim_zero_sum: "sum", data.dim_zero_max: "max", data.dim_zero_min: "min", data.dim_zero_cat: "cat", None: "none"}


def reductions(metric: Any) -> dict[str, str]:
    """Returns how several processes would combine each of a metric's states."""
    return {name: _REDUCTIONS.get(function, "other") for name, function in metric._reductions.items()}


def declarations(metric: Any) -> list[Any]:
    """Returns the containers that `add_state` fills."""
    return [metric._defaults, metric._reductions, metric._persistent]


def changing_attributes(metric: Any) -> dict[str, Any]:
    """Returns the states, and what else an update changes."""
    return {name: getattr(metric, name) for name in (*metric._defaults, "_update_count", "_computed", "_forward_cache")}


def update_count(metric: Any) -> int:
    return int(metric._update_count)


def set_states(metric: Any, states: Mapping[str, Any], updates: int) -> None:
    vars(metric).update(states, _update_count=updates, _computed=None)


def set_batch_value(metric: Any, value: Any) -> None:
    """Lightning logs this as the metric's value for a step."""
    metric._forward_cache = value


@contextlib.contextmanager
def intercepting(metric: Any, methods: Mapping[str, Callable[..., Any]]) -> Iterator[None]:
    """Like `replaced`, but without a module's slow `__setattr__`, since it runs for each micro-batch."""
    attributes = vars(metric)
    own = {name: attributes[name] for name in methods if name in attributes}
    attributes.update(methods)
    try:
        yield
    finally:
        for name in methods:
            del attributes[name]
        attributes.update(own)


def updating_each_member(collection: Any) -> contextlib.AbstractContextManager[None]:
    """A collection would update only one of the metrics that it has found to be equal, which another trainer may not have found yet."""
    settings: dict[str, Any] = {"_groups": {}, "_groups_checked": False, "_enable_compute_groups": False}
    return intercepting(collection, settings)
