"""Looks at the variables of a running script, to name its attached objects and to find the state that it has not attached."""

import itertools
from collections import deque
from collections.abc import Iterator
from typing import Any

from torch import nn

from ..script.counters import has_own_class, is_counter
from .values import Values, leaves

_MAX_DEPTH = 3
# Larger containers are data. Of a module, this many tensors are enough to see that it has changed.
_MAX_ITEMS = 32
_MAX_VALUES = 2000


def unattached_values(variables: dict[str, Any], attached: list[Any]) -> Values:
    """Returns the numbers and the small arrays that the variables lead to, apart from those of attached objects."""
    seen = {id(value) for value in attached}

    def visit(name: str, value: Any, depth: int) -> Iterator[tuple[str, Any]]:
        if is_counter(value):
            yield from leaves(name, value)
            return
        if depth > _MAX_DEPTH or id(value) in seen:
            return
        seen.add(id(value))
        children: list[tuple[str, Any]] = []
        if type(value) in (list, deque, set):
            yield f"len({name})", len(value)
            children = [] if type(value) is set or len(value) > _MAX_ITEMS else [(f"{name}[{i}]", item) for i, item in enumerate(value)]
        # A library's own mapping may compute its items, as that of transformers' model classes does.
        elif isinstance(value, dict) and type(value).__module__ in ("builtins", "collections"):
            children = [(f"{name}[{key!r}]", item) for key, item in itertools.islice(value.items(), _MAX_ITEMS)]
        elif issubclass(type(value), nn.Module):
            for key, tensor in itertools.islice(itertools.chain(value.named_parameters(), value.named_buffers()), _MAX_ITEMS):
                if id(tensor) not in seen:
                    yield from leaves(f"{name}.{key}", tensor)
        if has_own_class(value) and not _extends_framework(type(value)):
            children += [(f"{name}.{key}", item) for key, item in vars(value).items() if not key.startswith("_")]
        for child in children:
            yield from visit(*child, depth + 1)

    found = (pair for name, value in variables.items() for pair in visit(name, value, 0))
    return dict(itertools.islice(found, _MAX_VALUES))


def _extends_framework(kind: type) -> bool:
    """The attributes of a subclass of a framework's Trainer are the adapter's concern."""
    return any(base.__module__.startswith(("gradmesh.", "transformers.trainer")) for base in kind.__mro__)
