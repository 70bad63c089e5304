"""Reads and sets the state of a script's objects in place, so that the tensors and containers which the script holds stay the live ones."""

import copy
import sys
from collections import deque
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from ...data.generators import is_generator, set_state, state_of
from ...errors import UsageError
from ...introspection import refill, storage_address
from ...user_code import has_user_class

_SCALARS = (type(None), bool, int, float, str, bytes)
_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "deque": deque}
# The state of something that is the same on all trainers, or that cannot travel, such as a function or an open file.
_LEFT_ALONE = ("same", None)


def has_state_dict(value: Any) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict") and not isinstance(value, type)


def name_of(value: Any) -> str:
    return type(value.target if isinstance(value, PlainObject) else value).__name__


def load_state(target: Any, state: Any) -> None:
    """Like `load_state_dict`, with which an optimizer would replace its groups and its tensors."""
    if isinstance(target, GradScaler) and not state:
        # A disabled scaler has no state. A run may resume with an enabled one, and the comparison of trainers finds a mixture.
        return
    if not isinstance(target, Optimizer):
        target.load_state_dict(state)
        return
    groups, states = list(target.param_groups), dict(target.state)
    target.load_state_dict(state)
    _undo_casts(target, state)
    _restore_strides(target)
    target.param_groups[:] = map(_updated, groups, map(_in_order_of, groups, target.param_groups))
    for key in states.keys() & target.state.keys():
        target.state[key] = _updated(states[key], target.state[key])


def _in_order_of(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """Returns `new` with its keys in the order of `old`, because a saved group has them sorted."""
    return {key: new[key] for key in old if key in new} | new


def _undo_casts(optimizer: Optimizer, saved: Any) -> None:
    """`load_state_dict` gives each tensor the type of its parameter, which would round the float32 moments of a 16-bit one."""
    for group, saved_group in zip(optimizer.param_groups, saved.get("param_groups", []), strict=False):
        for parameter, index in zip(group["params"], saved_group["params"], strict=False):
            loaded = optimizer.state.get(parameter, {})
            for key, value in saved.get("state", {}).get(index, {}).items():
                if type(value) is type(loaded.get(key)) is torch.Tensor and value.dtype != loaded[key].dtype:
                    loaded[key] = value.to(loaded[key].device)


def _restore_strides(optimizer: Optimizer) -> None:
    """A saved tensor is contiguous, but a fused kernel expects the memory order of its parameter, such as `channels_last`."""
    fused = (parameter for group in optimizer.param_groups if group.get("fused") for parameter in group["params"])
    for parameter in fused:
        loaded = optimizer.state.get(parameter, {})
        for key, value in loaded.items():
            if type(value) is torch.Tensor and value.shape == parameter.shape and value.stride() != parameter.stride():
                loaded[key] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)


def _updated(old: Any, new: Any) -> Any:
    """Returns `old` with the values of `new`, or else `new`."""
    if old is new:
        return old
    if type(old) is dict and type(new) is dict:
        items = {key: _updated(old.get(key), value) for key, value in new.items()}
        return refill(old, items)
    if type(old) in (torch.Tensor, nn.Parameter) and type(new) is torch.Tensor and _fits(old, new) and not old.is_sparse:
        old.data.copy_(new)
        return old
    if _is_array(old) and _is_array(new) and _fits(old, new) and old.flags.writeable:
        old[...] = new
        return old
    return new


def _fits(old: Any, new: Any) -> bool:
    return bool(old.shape == new.shape and old.dtype == new.dtype)


def _is_array(value: Any) -> bool:
    return "numpy" in sys.modules and isinstance(value, sys.modules["numpy"].ndarray)


class PlainObject:
    """Gives `state_dict()` to an object without it: its tensors, numbers, strings and generators, also inside containers and modules.

    Args:
        shared: The objects and the parameters that the job shares in other ways.
    """

    def __init__(self, target: Any, shared: Sequence[Any]) -> None:
        self.target, self._shared = target, shared
        # The tensors of all modules, of which the object may hold views, and their places in that list by their storages.
        self._owned: list[torch.Tensor] = []
        self._storages: dict[int, int] = {}
        self._written: set[int] = set()
        self._places = {id(value): place for place, value in enumerate(shared)}
        # The objects with `state_dict()` inside it, by their ids.
        self.members: dict[int, Any] = {}
        kind, _ = self.state_dict()["plain"]
        if kind == "same" or isinstance(target, _SCALARS):
            advice = "put a number or a string into a dictionary" if isinstance(target, _SCALARS) else "leave it out"
            raise UsageError(f"attach() takes objects that hold tensors or numbers and can change, unlike this {name_of(self)}; {advice}")

    def state_dict(self) -> dict[str, Any]:
        self._find_tensors()
        return {"plain": self._read(self.target, set())}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._find_tensors()
        self._written = set()
        self._write(self.target, state["plain"], name_of(self))

    def _find_tensors(self) -> None:
        self.members = {}
        self._read(self.target, set())
        modules = [value for value in (*self._shared, *self.members.values()) if isinstance(value, nn.Module)]
        self._owned = list({id(tensor): tensor for module in modules for tensor in (*module.parameters(), *module.buffers())}.values())
        self._storages = {storage_address(tensor): index for index, tensor in enumerate(self._owned) if storage_address(tensor)}

    def _read(self, value: Any, seen: set[int]) -> tuple[str, Any]:
        """Returns the kind of a value and its contents."""
        if id(value) in seen or (isinstance(value, Dataset | DataLoader) and value is not self.target):
            return _LEFT_ALONE
        if id(value) in self._places:
            return "shared", self._places[id(value)]
        if storage_address(value) in self._storages:
            return "view", (self._storages[storage_address(value)], tuple(value.shape), value.stride(), value.storage_offset())
        is_numeric = type(value).__module__ == "numpy" and hasattr(value, "dtype") and value.dtype.kind in "biufc"
        if type(value) in _SCALARS or is_numeric or isinstance(value, set):
            return "value", value
        if isinstance(value, torch.Tensor):
            return "value", value.detach()
        if has_state_dict(value):
            self.members[id(value)] = value
            return "state", value.state_dict()
        if is_generator(value):
            return "generator", state_of(value)
        seen = seen | {id(value)}
        for kind, sequence in _SEQUENCES.items():
            if isinstance(value, sequence):
                return kind, [self._read(item, seen) for item in value]
        if isinstance(value, dict):
            return "dict", {self._key(key, index): self._read(item, seen) for index, (key, item) in enumerate(value.items())}
        if value is self.target or isinstance(value, SimpleNamespace) or has_user_class(value):
            names = [*getattr(value, "__dict__", ()), *getattr(value, "__slots__", ())]
            attributes = {name: self._read(getattr(value, name), seen) for name in sorted(names) if hasattr(value, name)}
            return "object", {name: state for name, state in attributes.items() if state is not _LEFT_ALONE}
        return _LEFT_ALONE

    def _key(self, key: Any, index: int) -> Any:
        """A key such as a parameter is stored as its place among the shared objects, or else in its dictionary."""
        if type(key) in (*_SCALARS, tuple):
            return key
        return ("@shared", self._places[id(key)]) if id(key) in self._places else ("@index", index)

    def _write(self, old: Any, state: tuple[str, Any], path: str) -> Any:
        """Returns the value that takes the place of `old`, which is `old` itself wherever that can be changed."""
        kind, contents = state
        if kind == "same":
            return old
        if kind == "shared":
            return self._shared[contents]
        if kind == "view":
            view = self._owned[contents[0]].detach().as_strided(*contents[1:])
            return old if storage_address(old) and old.data_ptr() == view.data_ptr() and _fits(old, view) else view
        if kind == "value":
            return self._write_value(old, contents)
        if kind in _SEQUENCES:
            return self._write_sequence(old if isinstance(old, _SEQUENCES[kind]) else _SEQUENCES[kind](), contents, path)
        if kind == "dict":
            return self._write_dict(old if isinstance(old, dict) else {}, contents, path)
        if old is None:
            raise UsageError(f"{path} is an object that the script creates during training, so this trainer lacks it; create it before")
        if kind == "state":
            load_state(old, contents)
        elif kind == "generator":
            set_state(old, contents)
        else:
            for name, item in contents.items():
                object.__setattr__(old, name, self._write(getattr(old, name, None), item, f"{path}.{name}"))
        return old

    def _write_value(self, old: Any, new: Any) -> Any:
        if isinstance(old, set) and isinstance(new, set):
            return refill(old, new)
        # Several values may start as one tensor, or as a parameter, and have got their own since.
        if storage_address(old):
            if storage_address(old) in self._storages or old.data_ptr() in self._written:
                return new
            self._written.add(old.data_ptr())
        return _updated(old, new)

    def _write_sequence(self, old: Any, states: list[Any], path: str) -> Any:
        before = [*old, *[None] * len(states)]
        items = [self._write(before[index], state, f"{path}[{index}]") for index, state in enumerate(states)]
        if isinstance(old, tuple):
            return type(old)(*items) if hasattr(old, "_fields") else type(old)(items)
        return refill(old, items)

    def _write_dict(self, old: dict[Any, Any], states: dict[Any, Any], path: str) -> dict[Any, Any]:
        keys = {("@shared", place): value for place, value in enumerate(self._shared)}
        keys |= {("@index", index): key for index, key in enumerate(old)}
        before = copy.copy(old)
        old.clear()
        for stored, state in states.items():
            key = keys.get(stored, stored)
            old[key] = self._write(before.get(key), state, f"{path}[{stored!r}]")
        return old
