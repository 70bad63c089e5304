"""Looks into a script's objects: `Walk` visits what they lead to, and the functions say what kind of value it has found."""

import sys
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

import torch


class Walk:
    """Visits each object once, the nearest first. The loop over it decides what to look into, by adding the parts of the current object.

    Args:
        max_depth: Objects that are further from the start are left out.
        skipped: These are left out too.

    Example::

        walk = Walk(max_depth=3)
        walk.add("settings", settings)
        for path, value in walk:
            if isinstance(value, dict):
                for key, item in value.items():
                    walk.add(f"{path}.{key}", item)
    """

    def __init__(self, max_depth: int, skipped: Iterable[Any] = ()) -> None:
        self._max_depth = max_depth
        self._depth = 0
        # It keeps the objects alive, because a new one could get the same id.
        self._seen = {id(value): value for value in skipped}
        self._waiting: deque[tuple[str, Any, int]] = deque()

    def add(self, path: str, value: Any, distance: int = 1) -> bool:
        """Returns whether the value will be visited under this path."""
        is_wanted = self._depth + distance <= self._max_depth and self.claim(value)
        if is_wanted:
            self._waiting.append((path, value, self._depth + distance))
        return is_wanted

    def claim(self, value: Any) -> bool:
        """Keeps a value from being added later, and returns whether it is new."""
        is_new = id(value) not in self._seen
        self._seen[id(value)] = value
        return is_new

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        while self._waiting:
            path, value, self._depth = self._waiting.popleft()
            yield path, value
        self._depth = 0


def graph_nodes(losses: Iterable[torch.Tensor]) -> set[Any]:
    """Returns the nodes of the autograd graph that leads to some tensors."""
    found: set[Any] = set()
    level = {loss.grad_fn for loss in losses}
    while level:
        found |= level
        level = {following for node in level if node is not None for following, _ in node.next_functions} - found
    return found - {None}


def is_numpy_array(value: Any) -> bool:
    """A subclass does not count, because it may stand for a file. A script need not have NumPy."""
    return type(value) is getattr(sys.modules.get("numpy"), "ndarray", None)


def is_writable_map(value: Any) -> bool:
    """Whether a value is a NumPy array through which a file can be changed."""
    return type(value) is getattr(sys.modules.get("numpy"), "memmap", None) and value.flags.writeable


def storage_address(value: Any) -> int:
    """Returns the address of an ordinary tensor's storage, and 0 for any other value."""
    is_ordinary = type(value) in (torch.Tensor, torch.nn.Parameter) and value.layout == torch.strided
    try:
        return int(value.untyped_storage().data_ptr()) if is_ordinary else 0
    except RuntimeError:
        # A tensor inside `torch.vmap` has no memory of its own.
        return 0


def refill(container: Any, items: Any) -> Any:
    """Replaces the items of a container and returns it. It keeps its identity, because the script may hold it elsewhere too."""
    container.clear()
    add_all = container.update if isinstance(container, dict | set) else container.extend
    add_all(items)
    return container
