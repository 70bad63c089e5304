"""Reads the values with which a function could count its calls."""

import contextlib
import inspect
import itertools
from collections import deque
from functools import partial
from multiprocessing.sharedctypes import Synchronized
from numbers import Number
from types import FunctionType, MethodType, ModuleType
from typing import Any

import torch

from ..introspection import Walk
from ..user_code import is_custom, is_user_file
from .generators import MAX_PARTS

_MAX_DEPTH = 6


def counts_in(function: object) -> dict[str, str]:
    """Returns the numbers, and the lengths of the containers, that a function or a callable object leads to."""
    counts: dict[str, str] = {}
    walk = Walk(_MAX_DEPTH)
    walk.add("", function, distance=0)
    for path, value in walk:
        for name, part in _parts_of(value).items():
            if issubclass(type(part), Number | itertools.count | Synchronized):
                counts[f"{path}.{name}"] = repr(part)
            else:
                walk.add(f"{path}.{name}", part)
    return counts


def _parts_of(value: Any) -> dict[Any, Any]:
    if isinstance(value, list | tuple | deque | dict) and type(value).__module__ in ("builtins", "collections"):
        items = value.values() if isinstance(value, dict) else value
        return {"length": len(value), **dict(enumerate(items if len(value) <= MAX_PARTS else ()))}
    if type(value) is torch.Tensor:
        return {"item": value.item()} if value.is_cpu and value.numel() == 1 else {}
    if isinstance(value, MethodType):
        return {"self": value.__self__, "function": value.__func__}
    if isinstance(value, partial):
        return {"function": value.func, "arguments": value.args, "keywords": value.keywords}
    if isinstance(value, FunctionType) and is_user_file(value.__code__.co_filename):
        parts = {name: value.__globals__.get(name) for name in value.__code__.co_names}
        # A cell is empty until its variable is assigned.
        with contextlib.suppress(ValueError):
            parts |= inspect.getclosurevars(value).nonlocals
        return parts | vars(value) | {"__defaults__": value.__defaults__}
    if isinstance(value, ModuleType | type) or type(value).__dictoffset__ == 0:
        return {}
    return {**(vars(type(value)) if is_custom(type(value)) else {}), **vars(value)}
