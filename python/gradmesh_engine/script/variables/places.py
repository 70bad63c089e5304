"""Reads and writes the values that a script's variables lead to, through dictionaries and through objects of the script's classes."""

import functools
import itertools
import operator
import sys
import time
from argparse import Namespace
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from numbers import Number
from pathlib import PurePath
from types import FrameType, SimpleNamespace
from typing import Any, Protocol

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from ...compat.torch import version_of
from ...errors import UsageError
from ...introspection import is_numpy_array, is_writable_map, refill
from ...user_code import is_user_class, is_user_file
from ..objects.packing import PackedState
from .liveness import live_names, names_read_elsewhere

# A function or a module, one of its variables, and then keys. The key of an attribute begins with a dot.
Path = tuple[Any, ...]

_MAX_PATH = 6
# A larger dictionary counts as one value, and only its length is watched.
_MAX_ENTRIES = 1024
# A change is looked for in this many of a list's last items.
_WATCHED_ITEMS = 1024
# An array of up to this size is copied, so that a change can be found and taken back.
MAX_COPIED_VALUES = 2**16
_CLOCKS = (time.time, time.monotonic)
_is_user_file = functools.cache(is_user_file)


class Variables(Protocol):
    """Some named values, of which only `names` are looked at."""

    names: set[str]

    def read(self) -> Any: ...

    def write(self, name: str, value: Any) -> None: ...


@dataclass
class Scope:
    """The local variables of a running function, or the global ones of a module. `names` are those that may still be read."""

    frame: FrameType
    is_global: bool
    names: set[str]

    def read(self) -> Any:
        return self.frame.f_globals if self.is_global else self.frame.f_locals

    def write(self, name: str, value: Any) -> None:
        if self.is_global:
            self.frame.f_globals[name] = value
        else:
            self.frame.f_locals[name] = value


def calling_scopes() -> dict[str, Scope]:
    """Returns those of the script's code that has called this, the outermost first, by labels that are the same on all trainers."""
    frames: list[FrameType] = []
    caller: FrameType | None = sys._getframe(1)
    while caller is not None and not (frames and frames[-1].f_code.co_name == "<module>"):
        frames += [caller] if _is_user_file(caller.f_code.co_filename) else []
        caller = caller.f_back
    scopes: dict[str, Scope] = {}
    for frame in reversed(frames):
        code, module = frame.f_code, str(frame.f_globals.get("__name__"))
        names = set(live_names(code, frame.f_lasti) | names_read_elsewhere(code))
        if code.co_name == "<module>":
            scopes[module] = Scope(frame, True, names)
            continue
        outer = scopes[module] = scopes.get(module) or Scope(frame, True, set())
        if outer.frame.f_code.co_name != "<module>":
            outer.names.update(code.co_names)
        scopes[f"{module}.{code.co_name}()"] = Scope(frame, False, names)
    return scopes


class Reading:
    """A value as it is now.

    Args:
        is_restorable: Whether `restored` will be called, for which tensors and sets are copied.
    """

    __slots__ = ("contents", "is_fixed", "size", "value")

    def __init__(self, value: Any, is_restorable: bool = False) -> None:
        self.value = value
        # The length of a container, or the version of a tensor.
        self.size = 0
        self.contents: Any = None
        # Whether only another object can differ from it.
        self.is_fixed = role_of(type(value)) == "value"
        if self.is_fixed:
            return
        if isinstance(value, list | deque):
            self.size, self.contents = len(value), _last_items(value, len(value))
        elif isinstance(value, set | dict):
            self.size, self.contents = len(value), value.copy() if is_restorable and len(value) <= MAX_COPIED_VALUES else None
        elif isinstance(value, torch.Tensor) and not value.is_inference():
            self.size = version_of(value)
            self.contents = value.detach().clone() if is_restorable and value.numel() <= MAX_COPIED_VALUES else None
        elif (is_numpy_array(value) or is_writable_map(value)) and value.size <= MAX_COPIED_VALUES:
            self.contents = unmapped(value).copy()

    def differs_from(self, value: Any) -> bool:
        if value is not self.value:
            return not (type(value) is type(self.value) and isinstance(value, Number | str | PurePath) and value == self.value)
        if isinstance(value, list | deque):
            return len(value) != self.size or not self.is_start_of(value)
        if isinstance(value, set | dict):
            return len(value) != self.size
        if isinstance(value, torch.Tensor):
            return not value.is_inference() and version_of(value) != self.size
        return self.contents is not None and value.tobytes() != self.contents.tobytes()

    def is_start_of(self, value: Any) -> bool:
        """Whether this list has only got further items."""
        is_same = value is self.value and isinstance(value, list | deque) and len(value) >= self.size
        return is_same and all(map(operator.is_, _last_items(value, self.size), self.contents))

    def restored(self) -> Any:
        """Returns the value, with the contents that it has had."""
        value = self.value
        if isinstance(value, list | deque):
            for _ in range(len(value) - self.size + len(self.contents)):
                value.pop()
            value.extend(self.contents)
        elif self.contents is not None and self.differs_from(value):
            overwrite(value, self.contents)
        return value


def _last_items(items: Any, end: int) -> list[Any]:
    start = max(0, end - _WATCHED_ITEMS)
    return items[start:end] if isinstance(items, list) else list(itertools.islice(items, start, end))


def overwrite(target: Any, contents: Any) -> bool:
    """Gives a container or an array other contents, because the script may hold it elsewhere too. Returns whether they fit."""
    target = unmapped(target)
    if any(isinstance(target, kind) and isinstance(contents, kind) for kind in ((list, deque), set, dict)):
        refill(target, contents)
    elif is_array(target) and type(target) is type(contents) and target.shape == contents.shape:
        (target.data if isinstance(target, torch.Tensor) else target)[...] = contents
    else:
        return False
    return True


def values_in(scopes: Mapping[str, Variables], skipped: Iterable[Any] = (), with_maps: bool = False) -> dict[Path, Any]:
    """Returns the values by their paths. A container that has several paths appears under the first.

    It runs in each step, so it calls no function of its own for a number or for an object of a library.
    """
    found: dict[Path, Any] = {}
    seen = set(map(id, skipped))
    waiting: list[tuple[Path, Any]] = []
    for label, scope in scopes.items():
        variables = scope.read()
        waiting += [((label, name), variables[name]) for name in sorted(scope.names) if name in variables and name[:2] != "__"]
    # The list grows by the parts of what it has.
    for path, value in waiting:
        role = role_of(type(value))
        if role == "value" or (role == "array" and is_array(value)) or (role == "map" and with_maps and is_writable_map(value)):
            found[path] = value
        elif role in ("container", "dictionary", "object") and id(value) not in seen:
            seen.add(id(value))
            if role == "object" and len(path) < _MAX_PATH:
                waiting += [((*path, f".{key}"), item) for key, item in getattr(value, "__dict__", {}).items()]
            elif role == "dictionary" and len(path) < _MAX_PATH and _has_plain_keys(value):
                waiting += [((*path, key), item) for key, item in value.items()]
            elif role != "object":
                found[path] = value
    return found


def _role_of(kind: Any) -> str | None:
    """Returns "value", "array", "map", "container", "dictionary" or "object". The last two are looked into, and a module is a value."""
    module = str(kind.__module__)
    if issubclass(kind, dict):
        return "dictionary" if module in ("builtins", "collections") else "container"
    if issubclass(kind, list | deque | set):
        return "container"
    if kind is torch.Tensor or (module, kind.__name__) == ("numpy", "ndarray"):
        return "array"
    if (module, kind.__name__) == ("numpy", "memmap"):
        return "map"
    if issubclass(kind, Number | str | tuple | PurePath | None) or (issubclass(kind, nn.Module) and not module.startswith("torchmetrics.")):
        return "value"
    if issubclass(kind, type | torch.Tensor | Dataset | DataLoader | Sampler | Optimizer):
        return None
    return "object" if kind in (Namespace, SimpleNamespace) or is_user_class(kind) else None


role_of: Callable[[Any], str | None] = functools.cache(_role_of)


def _has_plain_keys(entries: dict[Any, Any]) -> bool:
    if len(entries) > _MAX_ENTRIES or not set(map(type, entries)) <= {int, str}:
        return False
    return "." not in [key[:1] for key in entries if type(key) is str]


def write(scopes: Mapping[str, Variables], path: Path, value: Any = None, *, removes: bool = False) -> None:
    """Creates the dictionaries on the way. It does nothing if an object or the scope is missing."""
    label, name, *keys = path
    if label not in scopes or (removes and not keys):
        return
    if not keys:
        scopes[label].write(name, value)
        return
    holder = scopes[label].read().get(name)
    entries: Any = None
    for depth, key in enumerate(keys):
        is_attribute = isinstance(key, str) and key[:1] == "."
        if not (is_attribute or removes or isinstance(holder, dict)):
            write(scopes, path[: depth + 2], holder := {})
        entries, key = (getattr(holder, "__dict__", None), key[1:]) if is_attribute else (holder, key)
        if not isinstance(entries, dict):
            return
        # The script may rely on the class of an inner dictionary.
        makes_inner = isinstance(entries, defaultdict) and entries.default_factory is not None and depth + 1 < len(keys) and not removes
        holder = entries[key] if makes_inner else entries.get(key)
    if removes:
        entries.pop(key, None)
    else:
        entries[key] = value


def name_of(path: Path) -> str:
    """Returns a path as the script would write it."""
    return "".join([path[1], *(key if isinstance(key, str) and key[:1] == "." else f"[{key!r}]" for key in path[2:])])


def is_array(value: Any) -> bool:
    """A tensor that an optimizer may train does not count."""
    if type(value) is torch.Tensor:
        return value.layout == torch.strided and not (value.requires_grad and value.is_leaf)
    return is_numpy_array(value)


def unmapped(value: Any) -> Any:
    """Returns a plain array with the memory of a mapped one, and any other value as it is."""
    return value.__array__() if is_writable_map(value) else value


def packed_floats(value: Any) -> float:
    """Returns the size of a value on its way to another trainer, which is infinite if it cannot travel."""
    try:
        return float(PackedState(value).without_room().floats)
    except UsageError, TypeError:
        return float("inf")


def read_clocks() -> list[float]:
    return [clock() for clock in _CLOCKS]


def is_time_since(starts: list[float], value: Any) -> bool:
    """Whether a clock has shown a value since `read_clocks`. It would mean nothing on another machine."""
    return type(value) is float and any(start <= value <= clock() for start, clock in zip(starts, _CLOCKS, strict=True))
