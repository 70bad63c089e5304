"""Treats what a sampler carries from one pass to the next, such as indices that it shuffles in place, as one more of its generators."""

import contextlib
import copy
import itertools
import re
import sys
import weakref
from collections.abc import Iterable, Iterator
from typing import Any

import torch

from .generators import generators_in, preserving

# Two passes are compared up to this many items.
_COMPARED_ITEMS = 2**12
_found: dict[int, SamplerState | None] = {}


class SamplerState:
    """Some attributes of a sampler, with the methods through which generators.py handles a `random.Random`."""

    def __init__(self, sampler: Any, names: list[str]) -> None:
        self._attributes = vars(sampler)
        self._names = names
        self._first = self.getstate()

    def getstate(self) -> dict[str, Any]:
        return {name: _plain(self._attributes[name]) for name in self._names}

    def setstate(self, state: dict[str, Any]) -> None:
        for name, value in state.items():
            self._attributes[name] = _restored(self._attributes[name], value)

    def seed(self, _seed: int) -> None:
        self.setstate(self._first)


def sampler_state(sampler: Any) -> SamplerState | None:
    """Returns what `find_sampler_state` has found."""
    return _found.get(id(sampler))


def find_sampler_state(sampler: Any) -> None:
    """Looks whether a sampler's second pass differs from its first although its generators are the same, and through which attributes."""
    is_stock = type(sampler).__module__.startswith(("torch.", "accelerate."))
    can_start_again = isinstance(sampler, Iterable) and not isinstance(sampler, Iterator)
    if id(sampler) in _found or is_stock or not can_start_again or not hasattr(sampler, "__weakref__"):
        return
    _found[id(sampler)] = None
    weakref.finalize(sampler, _found.pop, id(sampler))
    before = _plain_attributes(sampler)
    try:
        is_repeatable = _head_of(sampler) == _head_of(sampler)
    except Exception:
        # The sampler may need `set_epoch` first. Any other error occurs again when its order is drawn.
        is_repeatable = True
    after = _plain_attributes(sampler)
    changed = [name for name in before if after.get(name, before[name]) != before[name]]
    SamplerState(sampler, changed).setstate({name: before[name] for name in changed})
    if changed and not is_repeatable:
        _found[id(sampler)] = SamplerState(sampler, changed)


def _head_of(sampler: Any) -> str:
    generators = generators_in(sampler, depth=2)
    generators |= {name: sampler_state(part) for name, part in vars(sampler).items() if sampler_state(part) is not None}
    with preserving(generators):
        return repr(list(itertools.islice(sampler, _COMPARED_ITEMS)))


def _plain_attributes(sampler: Any) -> dict[str, Any]:
    attributes = {}
    for name, value in vars(sampler).items():
        with contextlib.suppress(TypeError):
            attributes[name] = _plain(value)
    return attributes


def _plain(value: Any) -> Any:
    """Returns numbers in nested lists, and raises a TypeError for anything that holds other values."""
    if isinstance(value, int | float):
        return value
    if isinstance(value, list | dict):
        return [_plain(item) for item in (value.values() if isinstance(value, dict) else value)]
    if re.search("int|float", str(getattr(value, "dtype", ""))) and hasattr(value, "tolist") and value.ndim <= 1:
        return value.tolist()
    raise TypeError(f"a sampler's state cannot hold a {type(value).__name__}")


def _restored(current: Any, stored: Any) -> Any:
    """A container keeps its identity if it can, because the sampler's iterator may be using it."""
    if isinstance(stored, int | float) or isinstance(current, int | float):
        return copy.deepcopy(stored)
    if isinstance(current, dict):
        current.update({key: _restored(current[key], item) for key, item in zip(current, stored, strict=False)})
    elif isinstance(current, list):
        current[:] = [*map(_restored, current, stored), *copy.deepcopy(stored[len(current) :])]
    else:
        values = current.new_tensor(stored) if isinstance(current, torch.Tensor) else sys.modules["numpy"].array(stored, current.dtype)
        if values.shape != current.shape:
            return values
        current[:] = values
    return current
