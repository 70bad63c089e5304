"""Looks at the variables of a running script, to name its attached objects and to find the state that it has not attached."""

import itertools
from collections import deque
from collections.abc import Iterator
from typing import Any

from torch import nn

from ..introspection import Walk
from ..script.checks.counters import is_counter
from ..user_code import has_user_class
from .values import Values, leaves

_MAX_DEPTH = 4
# Larger containers are data. Of a module, this many tensors are enough to see that it has changed.
_MAX_ITEMS = 32
_MAX_VALUES = 2000


def unattached_values(variables: dict[str, Any], attached: list[Any]) -> Values:
    """Returns the numbers and the small arrays that the variables lead to, apart from those of attached objects."""
    walk = Walk(_MAX_DEPTH, skipped=attached)
    attached_ids = set(map(id, attached))

    def reach(path: str, value: Any) -> Iterator[tuple[str, Any]]:
        if is_counter(value):
            yield from leaves(path, value)
        else:
            walk.add(path, value)

    def values_in(name: str, variable: Any) -> Iterator[tuple[str, Any]]:
        yield from reach(name, variable)
        for path, value in walk:
            if type(value) in (list, deque, set):
                yield f"len({path})", len(value)
            elif issubclass(type(value), nn.Module):
                for key, tensor in itertools.islice(itertools.chain(value.named_parameters(), value.named_buffers()), _MAX_ITEMS):
                    if id(tensor) not in attached_ids:
                        yield from leaves(f"{path}.{key}", tensor)
            for suffix, part in _parts_of(value):
                yield from reach(path + suffix, part)

    found = (pair for name, value in variables.items() for pair in values_in(name, value))
    return dict(itertools.islice(found, _MAX_VALUES))


def _parts_of(value: Any) -> list[tuple[str, Any]]:
    if type(value) in (list, deque) and len(value) <= _MAX_ITEMS:
        return [(f"[{index}]", item) for index, item in enumerate(value)]
    # A library's own mapping may compute its items, as that of transformers' model classes does.
    if isinstance(value, dict) and type(value).__module__ in ("builtins", "collections"):
        return [(f"[{key!r}]", item) for key, item in itertools.islice(value.items(), _MAX_ITEMS)]
    if has_user_class(value) and not _extends_framework(type(value)):
        return [(f".{key}", item) for key, item in vars(value).items() if not key.startswith("_")]
    return []


def _extends_framework(kind: type) -> bool:
    """The attributes of a subclass of a framework's Trainer are the adapter's concern."""
    return any(base.__module__.startswith(("gradmesh.", "transformers.trainer")) for base in kind.__mro__)
