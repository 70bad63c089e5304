"""Calls a module, and takes what it has put into the dictionaries among its arguments as part of its output."""

import collections
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ...introspection import refill

_DICTIONARIES = (dict, collections.OrderedDict)


class Outcome(NamedTuple):
    returned: Any
    # For each dictionary that has changed: its place among the containers, the keys that it has lost, and its new items.
    entries: list[tuple[int, list[Any], dict[Any, Any]]]

    def deliver(self, containers: Sequence[Any]) -> Any:
        """Writes to the script's own dictionaries, and returns what the module has."""
        for place, removed, items in self.entries:
            for key in removed:
                del containers[place][key]
            containers[place].update(items)
        return self.returned


def containers_in(args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Any]:
    """Returns the dictionaries among a call's arguments. A `UserDict`, such as a tokenizer's result, comes before its own."""
    return list(_containers_in([*args, *kwargs.values()], set()))


def _containers_in(values: Any, seen: set[int]) -> Iterator[Any]:
    for value in values:
        kind: Any = type(value)
        if (kind in _DICTIONARIES or kind in (tuple, list) or issubclass(kind, collections.UserDict)) and id(value) not in seen:
            seen.add(id(value))
            is_sequence = kind in (tuple, list)
            yield from () if is_sequence else [value]
            yield from _containers_in(value if is_sequence else value.values() if kind in _DICTIONARIES else [value.data], seen)


def invoke(function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> tuple[Outcome, list[Any]]:
    """Returns the outcome, and the containers as they were before."""
    containers = containers_in(args, kwargs)
    copies = {place: dict(container) for place, container in enumerate(containers) if type(container) in _DICTIONARIES}
    try:
        returned = function(*args, **kwargs)
    except BaseException as error:
        # `checkpoint()` keeps its hooks for saved tensors in a generator among these variables. They would stay active in later calls.
        traceback.clear_frames(error.__traceback__)
        raise
    entries = []
    for place, before in copies.items():
        removed = [key for key in before if key not in containers[place]]
        items = {key: value for key, value in containers[place].items() if key not in before or before[key] is not value}
        if removed or items:
            entries.append((place, removed, items))
            refill(containers[place], before)
    return Outcome(returned, entries), containers
