"""Takes back what a script has added to its running losses and counters during the trials of a check."""

import contextlib
import numbers
import sys
import sysconfig
from collections import deque
from collections.abc import Callable, Iterator, MutableMapping
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from torch import nn

from ..compat.interpreter import assign_variables
from ..compat.torch import own_buffers, own_parameters, version_of

_MAX_DEPTH = 6
# Larger containers and arrays are data, and not counters.
_MAX_ITEMS, _MAX_NESTED_ITEMS, _MAX_VALUES = 1000, 32, 2**16
_PACKAGES = Path(__file__).parents[2]
_LIBRARIES = (sysconfig.get_path("stdlib"), str(_PACKAGES / "gradmesh"), "<")
# The modules of other packages whose objects only accumulate metrics.
_METRIC_MODULES = ("torchmetrics.", "timm.utils.metrics")


@contextlib.contextmanager
def restoring_counters() -> Iterator[None]:
    """Restores the numbers, small arrays and lists that the variables of the calling code lead to.

    It looks only at the script's own functions and classes, because the state of a library may have to move on.
    """
    snapshot = _Snapshot()
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if is_own(frame.f_code.co_filename):
            snapshot.add_frame(frame)
        frame = frame.f_back
    yield
    snapshot.restore()


class _Snapshot:
    def __init__(self) -> None:
        self._undo: list[Callable[[], object]] = []
        self._seen: set[int] = set()

    def restore(self) -> None:
        for undo in self._undo:
            undo()

    def add_frame(self, frame: FrameType) -> None:
        self._add_mapping(frame.f_globals, 0)
        if frame.f_locals is frame.f_globals:
            return
        before = self._counters_in(frame.f_locals, 0)
        self._undo.append(lambda: assign_variables(frame, before))

    def _add_mapping(self, mapping: MutableMapping[Any, Any], depth: int) -> None:
        before = self._counters_in(mapping, depth)
        self._undo.append(lambda: [mapping.__setitem__(key, value) for key, value in before.items()])

    def _counters_in(self, mapping: MutableMapping[Any, Any], depth: int) -> dict[Any, Any]:
        """Adds the mapping's values, and returns those that code such as `total = total + loss` would replace."""
        items = list(mapping.items())
        for _, value in items:
            self._add(value, depth + 1)
        return {key: value for key, value in items if is_counter(value)}

    def _add(self, value: Any, depth: int) -> None:
        if depth > _MAX_DEPTH or id(value) in self._seen:
            return
        self._seen.add(id(value))
        if _is_array(value):
            self._add_array(value)
        elif type(value) in (list, deque):
            self._add_sequence(value, depth)
        elif isinstance(value, dict) and type(value).__module__ in ("builtins", "collections") and len(value) <= _MAX_ITEMS:
            keys = set(value)
            self._add_mapping(value, depth)
            # A `defaultdict` gets its keys when they are first used.
            self._undo.append(lambda: [value.pop(key) for key in set(value) - keys if is_counter(value[key]) or type(value[key]) is list])
        elif has_own_class(value):
            if isinstance(value, nn.Module):
                # The step itself takes care of these.
                self._seen |= {id(own_parameters(value)), id(own_buffers(value))}
            self._add_mapping(vars(value), depth)

    def _add_array(self, array: Any) -> None:
        if isinstance(array, torch.Tensor):
            copy, version = array.clone(), version_of(array)
            self._undo.append(lambda: version_of(array) == version or array.copy_(copy))
        elif array.flags.writeable:
            values = array.copy()
            self._undo.append(lambda: array.__setitem__(..., values))

    def _add_sequence(self, sequence: Any, depth: int) -> None:
        length = len(sequence)
        if length > _MAX_ITEMS:
            self._undo.append(lambda: [sequence.pop() for _ in range(len(sequence) - length)])
            return
        items = list(sequence)
        for item in items if length <= _MAX_NESTED_ITEMS else ():
            self._add(item, depth + 1)

        def restore() -> None:
            if list(map(id, sequence)) != list(map(id, items)):
                sequence.clear()
                sequence.extend(items)

        self._undo.append(restore)


def script_variables() -> dict[str, Any]:
    """Returns the variables of the script's own functions among the callers. Inner ones hide outer ones."""
    variables: dict[str, Any] = {}
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if is_own(frame.f_code.co_filename):
            variables = {**frame.f_globals, **frame.f_locals, **variables}
        frame = frame.f_back
    return {name: value for name, value in variables.items() if not name.startswith("__")}


def is_counter(value: Any) -> bool:
    return isinstance(value, numbers.Number) or _is_array(value)


def _is_array(value: Any) -> bool:
    if type(value) is torch.Tensor:
        return not (value.requires_grad or value.is_inference()) and value.layout == torch.strided and value.numel() <= _MAX_VALUES
    numpy = sys.modules.get("numpy")
    return numpy is not None and type(value) is numpy.ndarray and value.size <= _MAX_VALUES


def has_own_class(value: Any) -> bool:
    name = type(value).__module__
    if isinstance(value, type) or not hasattr(value, "__dict__") or not isinstance(name, str):
        return False
    return name == "__main__" or name.startswith(_METRIC_MODULES) or is_own(getattr(sys.modules.get(name), "__file__", None) or "<")


def is_own(path: str) -> bool:
    return not (path.startswith(_LIBRARIES) or "site-packages" in path or "dist-packages" in path)
